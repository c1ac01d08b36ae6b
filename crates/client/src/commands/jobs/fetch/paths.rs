//! The paths that `ares fetch` takes: names, and patterns such as `out/*.pt` and `**/metrics.json`.

use std::path::{Component, Path, PathBuf};

use globset::{GlobBuilder, GlobMatcher};

/// A file or directory to copy. The copy's path is `path` without `above`.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    pub path: PathBuf,
    pub above: PathBuf,
    /// A pattern has selected it. Otherwise the user has named it.
    pub is_match: bool,
    /// Those of the directories from `above` down to the parent of a match. A request for the match lacks them.
    pub modes_above: Vec<u32>,
}

#[derive(Clone, Debug)]
pub(super) struct Wanted {
    path: PathBuf,
    /// With the directory above its first wildcard.
    pattern: Option<(GlobMatcher, PathBuf)>,
}

impl Wanted {
    /// Text that is no valid pattern is a name.
    pub fn new(path: &Path) -> Self {
        let path: PathBuf = path.components().filter(|part| *part != Component::CurDir).collect();
        let is_plain = |part: &Component<'_>| !part.as_os_str().to_string_lossy().contains(['*', '?', '[', '{']);
        let base: PathBuf = path.components().take_while(is_plain).collect();
        let text = path.to_str().filter(|_| base != path);
        let glob = text.and_then(|text| GlobBuilder::new(text).literal_separator(true).build().ok());
        Self { pattern: glob.map(|glob| (glob.compile_matcher(), base)), path }
    }

    /// The directory to list, if this is a pattern.
    pub fn base(&self) -> Option<&Path> {
        self.pattern.as_ref().map(|(_, base)| base.as_path())
    }

    /// Whether this may select files outside `directory`. Only the agent can resolve an absolute path.
    pub fn may_be_outside(&self, directory: &Path) -> bool {
        self.path.is_relative() && !self.path.starts_with(directory)
    }

    /// `ckpt/model.pt` is copied to `model.pt`, and `out/ckpt` to the directory `ckpt`.
    pub fn literal(&self) -> Transfer {
        let above = self.path.parent().unwrap_or(Path::new("")).to_owned();
        Transfer { path: self.path.clone(), above, is_match: false, modes_above: Vec::new() }
    }

    /// The files and directories that match, given the files below [`Self::base`]. Copies keep their paths below it, so
    /// that `*/best.pt` overwrites nothing. A file whose name looks like the pattern is preferred.
    pub fn select(&self, files: &[&Path]) -> Vec<Transfer> {
        let Some((pattern, base)) =
            self.pattern.as_ref().filter(|_| !files.iter().any(|it| it.starts_with(&self.path)))
        else {
            return vec![self.literal()];
        };
        let highest_match = |file: &&Path| {
            let matches = file.ancestors().take_while(|path| path != base).filter(|path| pattern.is_match(path));
            matches.last().map(Path::to_owned)
        };
        let mut paths: Vec<PathBuf> = files.iter().filter_map(highest_match).collect();
        paths.sort();
        paths.dedup();
        paths
            .into_iter()
            .map(|path| Transfer { path, above: base.clone(), is_match: true, modes_above: Vec::new() })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn globs_select_files_and_directories_but_an_exact_name_wins() {
        let files = ["a.pt", "a1.txt", "a[1].txt", "out/b.pt", "out/run1/best.pt", "out/run2/best.pt", "out/run2/log"];
        let copies = |text: &str| {
            let wanted = Wanted::new(Path::new(text));
            let below = |file: &&Path| wanted.base().is_none_or(|base| file.starts_with(base));
            let transfers = wanted.select(&files.iter().map(Path::new).filter(below).collect::<Vec<_>>());
            let copy = |it: &Transfer| it.path.strip_prefix(&it.above).unwrap().display().to_string();
            transfers.iter().map(copy).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(copies("*.pt"), "a.pt");
        assert_eq!(copies("./out/*.pt"), "b.pt");
        assert_eq!(copies("out/*/best.pt"), "run1/best.pt run2/best.pt");
        assert_eq!(copies("out/run?"), "run1 run2");
        assert_eq!(copies("**/{log,b.pt}"), "out/b.pt out/run2/log");
        assert_eq!(copies("a[1].txt"), "a[1].txt");
        assert_eq!(copies("a[.txt"), "a[.txt");
        assert_eq!(copies("*.bin"), "");
    }
}
