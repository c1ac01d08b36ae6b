//! Selects the files of an upload and checks them against the limits.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use proto::v1::UploadLimits;

use super::credentials::is_credential;
use super::ignore_rules::{UpwardSearch, Verdict};
use super::{git, paths, unreadable};
use crate::exit::Failure;
use crate::output::humanize::counted;

const ALWAYS_EXCLUDED: [&str; 2] = [".git", "__pycache__"];
/// A directory that contains one of these is a virtual environment.
const ENVIRONMENT_MARKERS: [&str; 2] = ["pyvenv.cfg", "conda-meta"];
/// A tracked `.env.example` holds no secrets.
const TEMPLATE_SUFFIXES: [&str; 3] = [".example", ".sample", ".template"];
pub const MAX_NAMES_SHOWN: usize = 4;

#[derive(Default)]
pub struct Listing {
    pub root: PathBuf,
    /// The top of the git repository that contains it.
    pub repository: Option<PathBuf>,
    /// By relative path.
    pub entries: BTreeMap<PathBuf, Entry>,
    /// What is left out although the user did not ask for that, by relative path.
    pub omitted: BTreeSet<PathBuf>,
    /// Those of `omitted` that only their being a key or a login keeps out.
    pub credentials: BTreeSet<PathBuf>,
    /// Repositories whose tracked files git could not list.
    pub unreadable_repositories: Vec<PathBuf>,
    /// Absolute paths.
    tracked: BTreeSet<PathBuf>,
}

pub struct Entry {
    pub kind: Kind,
    pub size: u64,
}

pub enum Kind {
    Directory,
    File { modified: SystemTime },
    Link { target: PathBuf },
    Generated { content: String },
}

impl Kind {
    fn is_dir(&self) -> bool {
        matches!(self, Self::Directory)
    }
}

impl Entry {
    fn read(entry: &fs::DirEntry) -> std::io::Result<Self> {
        let meta = entry.metadata()?;
        Ok(if meta.is_dir() {
            Self { kind: Kind::Directory, size: 0 }
        } else if meta.is_symlink() {
            Self { kind: Kind::Link { target: entry.path().read_link()? }, size: 0 }
        } else {
            Self { kind: Kind::File { modified: meta.modified()? }, size: meta.len() }
        })
    }
}

/// Whether no line in `.aresignore` can include it.
pub fn is_always_excluded(path: &Path, is_dir: bool) -> bool {
    ALWAYS_EXCLUDED.iter().any(|name| path.ends_with(name))
        || is_dir && ENVIRONMENT_MARKERS.iter().any(|name| path.join(name).exists())
}

/// Whether this is an absolute link to a directory, such as `data -> /datasets/x`. Sent as a link, it works on the nodes.
pub fn is_data_link(path: &Path) -> bool {
    path.read_link().is_ok_and(|target| target.is_absolute()) && path.is_dir() && !is_always_excluded(path, true)
}

pub fn is_dotenv(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    (name == ".env" || name.starts_with(".env.")) && path.is_file()
}

impl Listing {
    /// `root` and `env_files` are canonical paths.
    pub fn new(root: PathBuf, env_files: &[PathBuf], limits: UploadLimits) -> Result<Self, Failure> {
        let mut listing = Self { root, ..Self::default() };
        listing.walk(env_files, limits.max_files)?;
        listing.relocate_links();
        listing.add_version_files();
        if listing.entries.len() as u64 > limits.max_files {
            let what = format!("the upload exceeds the limit of {} files", limits.max_files);
            let advice = listing.advice("--upload-files", |_| 1, |count| counted(count as u32, "file"));
            return Err(Failure::usage(what).advise(advice));
        }
        if listing.bytes() > limits.max_mib << 20 {
            let what = format!("the upload has {}, the limit is {} MiB", size(listing.bytes()), limits.max_mib);
            return Err(Failure::usage(what).advise(listing.size_advice("--upload-size")));
        }
        Ok(listing)
    }

    /// Stops once there are more than `max_files` entries.
    fn walk(&mut self, env_files: &[PathBuf], max_files: u64) -> Result<(), Failure> {
        let mut search = UpwardSearch::new([nix::unistd::geteuid().as_raw(), self.root.metadata()?.uid()]);
        let mut dirs = vec![(self.root.clone(), search.rules(&self.root)?, false)];
        for path in search.skipped {
            eprintln!("Ignoring {}: neither you nor the uploaded directory's owner owns it.", name(path.as_os_str()));
        }
        search.repository.iter().for_each(|top| self.read_index(top));
        self.repository = search.repository;
        while let Some((dir, mut rules, mut is_dir_ignored)) = dirs.pop() {
            let failed = |error: std::io::Error| unreadable(format!("{}: {error}", name(dir.as_os_str())));
            rules.enter(&dir)?;
            if dir != self.root && dir.join(".git").exists() {
                self.read_index(&dir);
                is_dir_ignored = false;
            }
            for entry in fs::read_dir(&dir).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                let (path, kind) = (entry.path(), entry.file_type().map_err(failed)?);
                let verdict = rules.aresignore(&path, kind.is_dir());
                let verdict = verdict.or(env_files.contains(&path).then_some(Verdict::Exclude));
                if verdict == Some(Verdict::Exclude) || !(kind.is_file() || kind.is_symlink() || kind.is_dir()) {
                    continue;
                }
                let relative = path.strip_prefix(&self.root).map_err(unreadable)?.to_owned();
                let is_ignored = verdict.is_none() && (is_dir_ignored || rules.git_ignores(&path, kind.is_dir()));
                if is_ignored && !self.is_tracked(&path)
                    || verdict.is_none() && self.is_secret_dotenv(&path)
                    || is_always_excluded(&path, kind.is_dir())
                {
                    self.omitted.insert(relative);
                    continue;
                }
                if verdict.is_none() && is_credential(&path) {
                    self.credentials.insert(relative.clone());
                    self.omitted.insert(relative);
                    continue;
                }
                if kind.is_dir() {
                    dirs.push((path, rules.clone(), is_ignored));
                }
                self.entries.insert(relative, Entry::read(&entry).map_err(failed)?);
                if self.entries.len() as u64 > max_files {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn read_index(&mut self, top: &Path) {
        match git::tracked_files(top) {
            Some(files) => self.tracked.extend(files.into_iter().filter(|file| file.starts_with(&self.root))),
            None => self.unreadable_repositories.push(top.to_owned()),
        }
    }

    /// Whether git tracks this absolute path, or a file below it.
    pub fn is_tracked(&self, path: &Path) -> bool {
        self.tracked.range(path.to_owned()..).next().is_some_and(|file| file.starts_with(path))
    }

    fn is_secret_dotenv(&self, path: &Path) -> bool {
        if !is_dotenv(path) {
            return false;
        }
        let is_template = TEMPLATE_SUFFIXES.iter().any(|suffix| path.to_string_lossy().ends_with(suffix));
        !(is_template && self.is_tracked(path))
    }

    /// Where the archive has its copy of what an absolute path leads to.
    pub fn locate(&self, path: &Path) -> Option<PathBuf> {
        let relative = path.canonicalize().ok()?.strip_prefix(&self.root).ok()?.to_owned();
        (relative.as_os_str().is_empty() || self.entries.contains_key(&relative)).then_some(relative)
    }

    /// A link that reaches an uploaded file by way of this machine's directories must lead to the copy.
    fn relocate_links(&mut self) {
        let relocate = |(path, entry): (&PathBuf, &Entry)| {
            let (Kind::Link { target }, Some(dir)) = (&entry.kind, path.parent()) else { return None };
            let copy = self.locate(&self.root.join(path)).filter(|_| paths::escapes(&dir.join(target)))?;
            Some((path.clone(), Entry { kind: Kind::Link { target: paths::relative(&copy, dir) }, size: 0 }))
        };
        let links: Vec<_> = self.entries.iter().filter_map(relocate).collect();
        self.entries.extend(links);
    }

    /// For each uploaded repository with a package that takes its version from git.
    fn add_version_files(&mut self) {
        let files = self.entries.keys().filter(|path| git::uses_version_plugin(&self.root.join(path)));
        let tops = files.filter_map(|file| file.ancestors().find(|dir| self.root.join(dir).join(".git").exists()));
        for top in tops.map(Path::to_owned).collect::<BTreeSet<_>>() {
            if let Some(content) = git::archival(&self.root.join(&top)) {
                let entry = Entry { size: content.len() as u64, kind: Kind::Generated { content } };
                self.entries.insert(top.join(git::ARCHIVAL_FILE), entry);
            }
        }
    }

    pub fn bytes(&self) -> u64 {
        self.entries.values().map(|entry| entry.size).sum()
    }

    /// `12 files (3.4 MiB), without .git, data`.
    pub fn summary(&self, max_names: usize) -> String {
        let files = self.entries.values().filter(|entry| !entry.kind.is_dir()).count();
        let mut text = format!("{} ({})", counted(files as u32, "file"), size(self.bytes()));
        let excluded = self.excluded();
        if !excluded.is_empty() {
            text += &format!(", without {}", names(&excluded, max_names));
        }
        text
    }

    /// Those nearest the top come first.
    fn excluded(&self) -> Vec<PathBuf> {
        let dirs = self.entries.iter().filter(|(_, entry)| entry.kind.is_dir()).map(|(path, _)| path.as_path());
        let mut excluded = Vec::new();
        for dir in dirs.chain([Path::new("")]) {
            let children = fs::read_dir(self.root.join(dir)).into_iter().flatten().flatten();
            excluded.extend(
                children.map(|child| dir.join(child.file_name())).filter(|path| !self.entries.contains_key(path)),
            );
        }
        excluded.sort_by_cached_key(|path| (path.iter().count(), path.clone()));
        excluded
    }

    /// `flag` raises the limit that was exceeded.
    pub fn size_advice(&self, flag: &str) -> String {
        self.advice(flag, |entry| entry.size, size)
    }

    fn advice(&self, flag: &str, weight: fn(&Entry) -> u64, format: fn(u64) -> String) -> String {
        // For each entry at the top: its total, and the deepest path that has all of that.
        let mut totals = BTreeMap::<Option<&OsStr>, (u64, &Path)>::new();
        for (path, entry) in self.entries.iter().filter(|(_, entry)| weight(entry) > 0) {
            let (total, common) = totals.entry(path.iter().next()).or_insert((0, path));
            *total += weight(entry);
            *common = common.ancestors().find(|dir| path.starts_with(dir)).unwrap_or(path);
        }
        let mut totals: Vec<_> = totals.into_values().collect();
        totals.sort_by_key(|(total, _)| Reverse(*total));
        let largest = totals
            .iter()
            .take(MAX_NAMES_SHOWN)
            .map(|(total, path)| format!("{} ({})", name(path.as_os_str()), format(*total)));
        let largest = largest.collect::<Vec<_>>().join(", ");
        format!(
            "the largest entries are {largest}: exclude some in .aresignore, or ask an operator for ares policy set {flag}"
        )
    }
}

/// `a, b and 3 more`.
pub fn names(paths: &[PathBuf], max_names: usize) -> String {
    let shown = paths.iter().take(max_names).map(|path| name(path.as_os_str())).collect::<Vec<_>>().join(", ");
    if paths.len() > max_names { format!("{shown} and {} more", paths.len() - max_names) } else { shown }
}

fn name(path: &OsStr) -> String {
    path.to_string_lossy().into_owned()
}

fn size(bytes: u64) -> String {
    match [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use rand::prelude::*;

    use super::*;

    const PARTS: &str =
        r"a b c * ** *** ? *.x a* [ab] [!a] [a-c]b \c a\ {a a} {a,c} [c-a] [a [\]a] [\!c] [a\-c] [[:lower:]]";

    #[test]
    fn random_patterns_select_what_git_lists() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        let git = |line: &str| Command::new("git").args(line.split(' ')).current_dir(&root).output();
        if git("init").is_err() {
            return eprintln!("SKIPPED: random_patterns_select_what_git_lists: needs git");
        }
        for dir in ["", "a", "b", "a/a", "a/b", "b/a"].map(|name| root.join(name)) {
            fs::create_dir_all(&dir).unwrap();
            ["ab", "c", "c.x", "{a", "[a"].iter().for_each(|name| fs::write(dir.join(name), "").unwrap());
        }
        assert!(git("add c a/b/c.x").unwrap().status.success());
        let (mut rng, parts) = (StdRng::seed_from_u64(1), PARTS.split(' ').collect::<Vec<_>>());
        let mut pick = |choices: &[&str]| choices[rng.random_range(0..choices.len())].to_owned();
        let mut pattern = || {
            let (prefix, parent) = (pick(&["", "", "/", "!"]), pick(&parts) + "/");
            [prefix, pick(&["", &parent]), pick(&parts), pick(&["\n", "\n", "/\n", " \n"])].concat()
        };
        for _ in 0..60 {
            let texts = [".gitignore", "a/.gitignore"].map(|name| (name, [pattern(), pattern(), pattern()].concat()));
            texts.iter().for_each(|(name, text)| fs::write(root.join(name), text).unwrap());
            let limits = UploadLimits { max_mib: 1, max_files: 100, ..Default::default() };
            let entries = Listing::new(root.clone(), &[], limits).unwrap().entries;
            let selected: BTreeSet<PathBuf> = entries.into_keys().filter(|path| root.join(path).is_file()).collect();
            let listed = String::from_utf8(git("ls-files -co --exclude-standard").unwrap().stdout).unwrap();
            assert_eq!(selected, listed.lines().map(PathBuf::from).collect::<BTreeSet<_>>(), "{texts:?}");
        }
    }
}
