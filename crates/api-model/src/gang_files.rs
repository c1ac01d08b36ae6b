//! The files of a job on several nodes, as one directory.
//!
//! The lowest rank that wrote a file wins. Every node starts with the files of a restored checkpoint, so those count
//! only on the first node, and only if no node has written the file since.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use proto::v1;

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

#[derive(Debug)]
pub struct NodeFile {
    /// The position of its node in the gang.
    pub node: usize,
    pub file: v1::LeftFile,
}

#[derive(Default)]
pub struct FileUnion {
    files: BTreeMap<PathBuf, NodeFile>,
    /// By node, the directories above its files that are not in the union.
    mixed_dirs: BTreeMap<usize, BTreeSet<PathBuf>>,
}

impl FileUnion {
    /// Call it in the order of the nodes.
    pub fn add(&mut self, node: usize, file: v1::LeftFile) {
        let path = path_of(&file).to_owned();
        let rivals = self.rivals(&path);
        if file.restored && node > 0 || rivals.iter().any(|rival| !self.files[rival].file.restored) {
            return self.hide(node, &path);
        }
        for rival in rivals {
            if let Some(replaced) = self.files.remove(&rival) {
                self.hide(replaced.node, &rival);
            }
        }
        self.files.insert(path, NodeFile { node, file });
    }

    /// The files that cannot exist beside one with this path: a name may be a file on one node, and a directory on another.
    fn rivals(&self, path: &Path) -> Vec<PathBuf> {
        let above = path.ancestors().skip(1).filter(|dir| self.files.contains_key(*dir));
        let from_here = self.files.range(path.to_owned()..).map(|(other, _)| other.as_path());
        above.chain(from_here.take_while(|other| other.starts_with(path))).map(Path::to_owned).collect()
    }

    fn hide(&mut self, node: usize, path: &Path) {
        self.mixed_dirs.entry(node).or_default().extend(path.ancestors().skip(1).map(Path::to_owned));
    }

    /// In the order of their paths.
    pub fn files(&self) -> impl ExactSizeIterator<Item = &NodeFile> {
        self.files.values()
    }

    pub fn get(&self, path: &Path) -> Option<&NodeFile> {
        self.files.get(path)
    }

    /// The file that was listed, if `requested` is not a directory. It may be an absolute path.
    pub fn named(&self, requested: &Path) -> Option<&NodeFile> {
        self.files.first_key_value().filter(|(path, _)| requested.ends_with(path)).map(|(_, file)| file)
    }

    /// Whether further nodes can change nothing about `requested`.
    pub fn is_settled(&self, requested: &Path) -> bool {
        self.named(requested).is_some_and(|named| !named.file.restored)
    }

    /// The fewest paths that cover the node's part of the listing of `requested`, and none of its other files.
    pub fn requests(&self, node: usize, requested: &Path) -> BTreeSet<PathBuf> {
        let own = self.files.iter().filter(|(_, file)| file.node == node);
        let highest_dir = |path: &Path| match self.mixed_dirs.get(&node) {
            Some(mixed) => path.ancestors().take_while(|dir| !mixed.contains(*dir)).last().unwrap_or(path).to_owned(),
            None => requested.to_owned(),
        };
        own.map(|(path, _)| highest_dir(path)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A `*` marks a restored file.
    fn union_of(nodes: &[&str]) -> FileUnion {
        let mut union = FileUnion::default();
        for (node, names) in nodes.iter().enumerate() {
            for name in names.split_whitespace() {
                let path = name.trim_end_matches('*').to_owned().into();
                union.add(node, v1::LeftFile { path, restored: name.ends_with('*'), ..Default::default() });
            }
        }
        union
    }

    #[test]
    fn the_lowest_rank_that_wrote_a_file_wins() {
        for (nodes, expected) in [
            (["a b", "b c", "c d"], "a:0 b:0 c:1 d:2"),
            (["a* b*", "a* b", "a* b"], "a:0 b:1"),
            (["new", "old*", "old*"], "new:0"),
            (["a b/c", "a/x b", "a.b"], "a:0 a.b:2 b/c:0"),
            (["a* b/c* b/d*", "a/x b", ""], "a/x:1 b:1"),
        ] {
            let union = union_of(&nodes);
            let files = union.files().map(|it| format!("{}:{}", path_of(&it.file).display(), it.node));
            assert_eq!(files.collect::<Vec<_>>().join(" "), expected, "{nodes:?}");
        }
    }

    #[test]
    fn a_node_is_asked_only_for_the_files_that_it_provides() {
        let union = union_of(&["o/log o/a/1", "o/log o/a/2 o/b/1 o/b/2 o/c/1* o/c/2", "o/log"]);
        let requests = |node| Vec::from_iter(union.requests(node, Path::new("o")));
        assert_eq!(requests(0), ["o"].map(PathBuf::from));
        assert_eq!(requests(1), ["o/a", "o/b", "o/c/2"].map(PathBuf::from));
        assert!(requests(2).is_empty());
    }

    #[test]
    fn only_a_written_file_settles_a_request() {
        let is_settled = |names, requested| union_of(&[names]).is_settled(Path::new(requested));
        assert!(is_settled("o/a", "o/a") && is_settled("o/a", "/run/ares/work/o/a"));
        assert!(!is_settled("o/a*", "o/a") && !is_settled("o/a", "o") && !is_settled("", "o"));
    }
}
