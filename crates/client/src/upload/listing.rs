//! Selects the files of an upload and checks them against the limits, without reading them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, FileType};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use proto::v1::UploadLimits;

use super::ignore_rules::{Rules, UpwardSearch};
use super::unreadable;
use crate::exit::Failure;
use crate::output::humanize::counted;
use crate::output::visible;

const ALWAYS_EXCLUDED: [&str; 2] = [".git", "__pycache__"];
/// A directory that contains one of these is a virtual environment.
const ENVIRONMENT_MARKERS: [&str; 2] = ["pyvenv.cfg", "conda-meta"];
pub const MAX_NAMES_SHOWN: usize = 4;

pub struct Listing {
    pub root: PathBuf,
    /// The top of the git repository that contains it.
    pub repository: Option<PathBuf>,
    /// By relative path.
    pub entries: BTreeMap<PathBuf, Entry>,
}

pub struct Entry {
    pub kind: FileType,
    pub size: u64,
}

/// Whether no line in `.aresignore` can include it.
pub fn is_always_excluded(path: &Path, is_dir: bool) -> bool {
    ALWAYS_EXCLUDED.iter().any(|name| path.ends_with(name))
        || is_dir && ENVIRONMENT_MARKERS.iter().any(|name| path.join(name).exists())
}

fn is_included(path: &Path, kind: FileType, rules: &Rules, env_files: &[PathBuf]) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_secret =
        (name == ".env" || name.starts_with(".env.") || env_files.iter().any(|file| file == path)) && path.is_file();
    (kind.is_file() || kind.is_symlink() || kind.is_dir())
        && !rules.excludes(path, kind.is_dir())
        && !is_always_excluded(path, kind.is_dir())
        && (!is_secret || rules.includes_explicitly(path))
}

impl Listing {
    /// `root` and `env_files` are canonical paths.
    pub fn new(root: PathBuf, env_files: &[PathBuf], limits: UploadLimits) -> Result<Self, Failure> {
        let mut search = UpwardSearch::new([nix::unistd::geteuid().as_raw(), root.metadata()?.uid()]);
        let mut dirs = vec![(root.clone(), search.rules(&root)?)];
        for path in search.skipped {
            eprintln!("Ignoring {}: neither you nor the uploaded directory's owner owns it.", name(path.as_os_str()));
        }
        let mut listing = Self { root, repository: search.repository, entries: BTreeMap::new() };
        while let Some((dir, mut rules)) = dirs.pop() {
            let failed = |error: std::io::Error| unreadable(format!("{}: {error}", name(dir.as_os_str())));
            rules.enter(&dir)?;
            for entry in fs::read_dir(&dir).map_err(failed)? {
                let entry = entry.map_err(failed)?;
                let path = entry.path();
                if !is_included(&path, entry.file_type().map_err(failed)?, &rules, env_files) {
                    continue;
                }
                let meta = entry.metadata().map_err(failed)?;
                if meta.is_dir() {
                    dirs.push((path.clone(), rules.clone()));
                }
                let path = path.strip_prefix(&listing.root).map_err(unreadable)?.to_owned();
                listing
                    .entries
                    .insert(path, Entry { kind: meta.file_type(), size: if meta.is_file() { meta.len() } else { 0 } });
                if listing.entries.len() as u64 > limits.max_files {
                    let what = format!("the upload exceeds the limit of {} files", limits.max_files);
                    return Err(Failure::usage(what).advise(listing.advice(
                        "--upload-files",
                        |_| 1,
                        |count| counted(count as u32, "file"),
                    )));
                }
            }
        }
        if listing.bytes() > limits.max_mib << 20 {
            let what = format!("the upload has {}, the limit is {} MiB", size(listing.bytes()), limits.max_mib);
            return Err(Failure::usage(what).advise(listing.size_advice("--upload-size")));
        }
        Ok(listing)
    }

    pub fn bytes(&self) -> u64 {
        self.entries.values().map(|entry| entry.size).sum()
    }

    /// `12 files (3.4 MiB), without .git, data`.
    pub fn summary(&self, max_names: usize) -> String {
        let files = self.entries.values().filter(|entry| !entry.kind.is_dir()).count();
        let mut text = format!("{} ({})", counted(files as u32, "file"), size(self.bytes()));
        let excluded = self.excluded();
        for (nth, path) in excluded.iter().take(max_names).enumerate() {
            text += if nth == 0 { ", without " } else { ", " };
            text += &name(path.as_os_str());
        }
        if excluded.len() > max_names {
            text += &format!(" and {} more", excluded.len() - max_names);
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

fn name(path: &OsStr) -> String {
    visible(&path.to_string_lossy()).replace('\n', "\\n")
}

fn size(bytes: u64) -> String {
    match [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter().find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}
