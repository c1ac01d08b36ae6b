//! The files of a job on several nodes, as one directory.
//!
//! Each node that wrote a path has a version of it, and only equal versions are merged. Every node starts with the files
//! of a restored checkpoint, so those count only on the first node, and only if no node has written the file since.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use proto::v1;
use xxhash_rust::xxh3::Xxh3;

/// Receiving and dropping a file up to this size is quicker than requesting its neighbours one by one.
const MAX_DROPPED_BYTES: u64 = 1 << 20;
static ZEROS: [u8; 64 << 10] = [0; _];

/// The first rank on each node of the attempt, by default the latest. Always begins with rank 0.
pub fn first_ranks(job: &v1::Job, attempt: Option<u32>) -> Vec<u32> {
    if job.token != 0 && !job.parts.is_empty() && attempt.is_none_or(|number| number == job.attempt) {
        return job.parts.iter().map(|part| part.first_rank).collect();
    }
    let past = job.attempts.iter().rfind(|past| attempt.is_none_or(|number| number == past.attempt));
    let nodes = past.map_or(1, |past| past.nodes.len().max(1) as u32);
    let per_node = job.spec.as_ref().and_then(|spec| spec.shape.as_ref()).map_or(1, |it| it.ranks_per_node.max(1));
    (0..nodes).map(|node| node * per_node).collect()
}

pub fn path_of(file: &v1::LeftFile) -> &Path {
    Path::new(OsStr::from_bytes(&file.path))
}

#[derive(Clone, Debug)]
pub struct NodeFile {
    /// The first rank on its node.
    pub rank: u32,
    pub file: v1::LeftFile,
}

#[derive(Default)]
pub struct FileUnion {
    /// The versions of each path, in the order of their ranks. Never empty.
    versions: BTreeMap<PathBuf, Vec<NodeFile>>,
    len: usize,
    /// By rank, the directories above its files that are not in the union.
    mixed_dirs: BTreeMap<u32, BTreeSet<PathBuf>>,
}

impl FileUnion {
    /// Call it in the order of the ranks.
    pub fn add(&mut self, rank: u32, file: v1::LeftFile) {
        let path = path_of(&file).to_owned();
        if file.restored && rank > 0 {
            return self.hide(rank, &path);
        }
        for rival in self.rivals(&path) {
            // A restored file is the only version of its path.
            if self.versions[&rival][0].file.restored {
                self.versions.remove(&rival);
                self.len -= 1;
                self.hide(0, &rival);
            }
        }
        self.len += 1;
        self.versions.entry(path).or_default().push(NodeFile { rank, file });
    }

    /// The paths that cannot exist beside this one: a name may be a file on one node, and a directory on another.
    fn rivals(&self, path: &Path) -> Vec<PathBuf> {
        let above = path.ancestors().skip(1).filter(|dir| self.versions.contains_key(*dir));
        above.chain(self.paths_from(path)).map(Path::to_owned).collect()
    }

    /// `path` itself, and those below it.
    fn paths_from<'a>(&'a self, path: &'a Path) -> impl Iterator<Item = &'a Path> {
        let following = self.versions.range(path.to_owned()..).map(|(other, _)| other.as_path());
        following.take_while(move |other| other.starts_with(path))
    }

    fn hide(&mut self, rank: u32, path: &Path) {
        self.mixed_dirs.entry(rank).or_default().extend(parents(path));
    }

    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// The number of versions.
    pub fn len(&self) -> usize {
        self.len
    }

    /// All versions, in the order of their paths.
    pub fn files(&self) -> impl Iterator<Item = &NodeFile> {
        self.versions.values().flatten()
    }

    pub fn versions(&self, path: &Path) -> &[NodeFile] {
        self.versions.get(path).map_or(&[], Vec::as_slice)
    }

    /// Whether there is a file or a directory at this path.
    pub fn contains(&self, path: &Path) -> bool {
        self.paths_from(path).next().is_some()
    }

    /// Whether nodes have different things at the path of this file. Until [`Self::merge_equal`], all versions differ.
    pub fn is_ambiguous(&self, path: &Path) -> bool {
        self.versions(path).len() > 1 || self.paths_from(path).nth(1).is_some()
    }

    /// The path of the file that was listed, if `requested` is not a directory. It may be an absolute path.
    pub fn named(&self, requested: &Path) -> Option<&Path> {
        self.versions.keys().next().map(PathBuf::as_path).filter(|path| requested.ends_with(path))
    }

    /// Such as "0, 8": the ranks that have a file or a directory at this path.
    pub fn ranks_at(&self, path: &Path) -> String {
        let ranks: BTreeSet<u32> = self.paths_from(path).flat_map(|it| self.versions(it)).map(|it| it.rank).collect();
        ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(", ")
    }

    /// Whether only the contents can tell if the versions of this path are equal.
    fn needs_comparison(&self, path: &Path) -> bool {
        let versions = self.versions(path);
        versions.len() > 1 && versions.iter().all(|it| it.file.size == versions[0].file.size)
    }

    pub fn bytes_to_compare(&self) -> u64 {
        let compared = self.files().filter(|it| self.needs_comparison(path_of(&it.file)));
        compared.fold(0, |sum, it| sum.saturating_add(it.file.size))
    }

    /// Leaves only the first version of each path whose versions are all equal.
    pub fn merge_equal(&mut self, digests: &Digests) {
        let mut merged = Vec::new();
        for (path, versions) in &mut self.versions {
            let first = digests.get(versions[0].rank, path);
            if first.is_some() && versions.iter().all(|it| digests.get(it.rank, path) == first) {
                merged.extend(versions.drain(1..));
            }
        }
        self.len -= merged.len();
        for version in merged {
            self.hide(version.rank, path_of(&version.file));
        }
    }

    /// The paths to read from this rank's node for [`Digests`], out of the listing of `requested`.
    pub fn requests_to_compare(&self, rank: u32, requested: &Path) -> BTreeSet<PathBuf> {
        let mut mixed = self.mixed_dirs.get(&rank).cloned().unwrap_or_default();
        let mut compared = Vec::new();
        for NodeFile { file, .. } in self.files().filter(|it| it.rank == rank) {
            if self.needs_comparison(path_of(file)) {
                compared.push(path_of(file));
            } else if file.size > MAX_DROPPED_BYTES {
                mixed.extend(parents(path_of(file)));
            }
        }
        compared.into_iter().map(|path| highest_request(path, &mixed, requested)).collect()
    }

    /// The fewest paths that cover this rank's part of the listing of `requested`, and none of its node's other files.
    pub fn requests(&self, rank: u32, requested: &Path) -> BTreeSet<PathBuf> {
        let mixed = self.mixed_dirs.get(&rank).cloned().unwrap_or_default();
        let own = self.files().filter(|it| it.rank == rank);
        own.map(|it| highest_request(path_of(&it.file), &mixed, requested)).collect()
    }
}

fn parents(path: &Path) -> impl Iterator<Item = PathBuf> {
    path.ancestors().skip(1).map(Path::to_owned)
}

/// What to request for the file at `path`, without reading any of the `mixed` directories whole.
fn highest_request(path: &Path, mixed: &BTreeSet<PathBuf>, requested: &Path) -> PathBuf {
    if mixed.is_empty() {
        return requested.to_owned();
    }
    path.ancestors().take_while(|dir| !mixed.contains(*dir)).last().unwrap_or(path).to_owned()
}

/// The digests of the files that nodes have sent completely.
#[derive(Default)]
pub struct Digests {
    complete: BTreeMap<(u32, PathBuf), u128>,
    incoming: Option<(PathBuf, Xxh3)>,
}

impl Digests {
    /// Call it with the pieces of one response after the other.
    pub fn add(&mut self, rank: u32, piece: &v1::FilePiece) {
        if let Some(file) = &piece.file {
            self.incoming = Some((path_of(file).to_owned(), Xxh3::new()));
        }
        let Some((path, hasher)) = &mut self.incoming else { return };
        // One node may have a hole where another has zeros.
        let mut hole_bytes = piece.hole_bytes;
        while hole_bytes > 0 {
            let length = hole_bytes.min(ZEROS.len() as u64);
            hasher.update(&ZEROS[..length as usize]);
            hole_bytes -= length;
        }
        hasher.update(&piece.data);
        if piece.end {
            self.complete.insert((rank, std::mem::take(path)), hasher.digest128());
            self.incoming = None;
        }
    }

    fn get(&self, rank: u32, path: &Path) -> Option<u128> {
        self.complete.get(&(rank, path.to_owned())).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each file is NAME or NAME=CONTENT. A `*` marks a restored one.
    fn union_of(nodes: &[&str]) -> FileUnion {
        let mut union = FileUnion::default();
        let mut digests = Digests::default();
        for (rank, files) in (0..).zip(nodes) {
            for text in files.split_whitespace() {
                let (name, content) = text.split_once('=').unwrap_or((text, ""));
                let path = name.trim_end_matches('*').to_owned().into();
                let size = content.len() as u64;
                let file = v1::LeftFile { path, size, restored: name.ends_with('*'), ..Default::default() };
                union.add(rank, file.clone());
                let data = content.to_owned().into();
                digests.add(rank, &v1::FilePiece { file: Some(file), data, end: true, ..Default::default() });
            }
        }
        union.merge_equal(&digests);
        union
    }

    /// A `!` marks an ambiguous path.
    #[test]
    fn only_equal_and_restored_versions_are_dropped() {
        for (nodes, expected) in [
            (["a b", "b c", "c d"], "a:0 b:0 c:1 d:2"),
            (["a=x b=x", "a=y b=xx", "a=x"], "a:0! a:1! a:2! b:0! b:1!"),
            (["a*=x b*=x", "a*=x b=y", "a*=x b=y"], "a:0 b:1"),
            (["a*=x", "a=y", "a=z"], "a:1! a:2!"),
            (["a=y", "a*=x old*", "a*=x old*"], "a:0"),
            (["a b/c", "a/x b", "a.b"], "a:0! a/x:1 a.b:2 b:1! b/c:0"),
            (["a* b/c* b/d*", "a/x b", ""], "a/x:1 b:1"),
        ] {
            let union = union_of(&nodes);
            let files = union.files().map(|it| {
                let path = path_of(&it.file);
                format!("{}:{}{}", path.display(), it.rank, if union.is_ambiguous(path) { "!" } else { "" })
            });
            assert_eq!(files.collect::<Vec<_>>().join(" "), expected, "{nodes:?}");
        }
    }

    #[test]
    fn a_node_is_asked_only_for_the_files_that_it_provides() {
        let union = union_of(&["o/log o/a/1", "o/log o/a/2 o/b/1 o/b/2 o/c/1* o/c/2", "o/log"]);
        let requests = |rank| Vec::from_iter(union.requests(rank, Path::new("o")));
        assert_eq!(requests(0), ["o"].map(PathBuf::from));
        assert_eq!(requests(1), ["o/a", "o/b", "o/c/2"].map(PathBuf::from));
        assert!(requests(2).is_empty());
    }

    #[test]
    fn a_large_file_is_read_for_a_comparison_only_if_another_version_has_its_size() {
        let mut union = FileUnion::default();
        for (rank, path, size) in [(0, "a/x", 5), (0, "a/y", 7), (0, "b", 9 << 20), (1, "a/x", 5), (1, "b", 8 << 20)] {
            union.add(rank, v1::LeftFile { path: path.into(), size, ..Default::default() });
        }
        assert_eq!(Vec::from_iter(union.requests_to_compare(0, Path::new(""))), [PathBuf::from("a")]);
        assert_eq!(union.bytes_to_compare(), 10);
        union.merge_equal(&Digests::default());
        assert!(union.is_ambiguous(Path::new("a/x")), "what could not be read may differ");
    }
}
