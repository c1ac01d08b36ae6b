//! Reads the ignore files of an upload. Those above the uploaded directory count only within its repository, and only if
//! the user or the directory's owner owns them: anyone can create files in a parent such as /tmp.

use std::fs::{self, File, Metadata};
use std::io::{self, Read};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::{git, git_pattern};
use crate::exit::Failure;
use crate::user_text::excerpt::with_line_feeds;
use crate::user_text::file::decode_lossy;

const MAX_FILE_BYTES: u64 = 1 << 20;

/// The rules that apply in one directory. Later ones take precedence.
#[derive(Clone)]
pub struct Rules {
    /// Starts with the user's global excludes.
    git: Vec<Rc<Gitignore>>,
    ares: Vec<Rc<Gitignore>>,
    is_in_repository: bool,
}

/// The search above the uploaded directory.
pub struct UpwardSearch {
    owners: [u32; 2],
    pub repository: Option<PathBuf>,
    /// Files of other owners.
    pub skipped: Vec<PathBuf>,
}

impl UpwardSearch {
    /// `owners`: the users whose files count.
    pub fn new(owners: [u32; 2]) -> Self {
        Self { owners, repository: None, skipped: Vec::new() }
    }

    /// The rules that `root` inherits.
    pub fn rules(&mut self, root: &Path) -> Result<Rules, Failure> {
        let repository = root.ancestors().find(|dir| {
            let git = dir.join(".git");
            git.metadata().is_ok_and(|meta| *dir == root || self.trusts(&git, &meta))
        });
        self.repository = repository.map(Path::to_owned);
        let top = repository.unwrap_or(root);
        let global = git::excludes_file(top).map(|file| load(top, &file, &mut |_, _| true)).transpose()?;
        let global = global.flatten().unwrap_or_else(|| Gitignore::empty().into());
        let mut rules = Rules { git: vec![global], ares: Vec::new(), is_in_repository: repository.is_some() };
        let parents: Vec<&Path> = root.ancestors().skip(1).take_while(|dir| dir.starts_with(top)).collect();
        for dir in parents.into_iter().rev() {
            rules.add(dir, dir == top, &mut |path, meta| self.trusts(path, meta))?;
        }
        Ok(rules)
    }

    /// For a symbolic link, both it and its target must have a trusted owner.
    fn trusts(&mut self, path: &Path, target: &Metadata) -> bool {
        let is_owned = |meta: &Metadata| self.owners.contains(&meta.uid());
        let is_trusted = is_owned(target) && path.symlink_metadata().is_ok_and(|link| is_owned(&link));
        if !is_trusted {
            self.skipped.push(path.to_owned());
        }
        is_trusted
    }
}

type Trusts<'a> = &'a mut dyn FnMut(&Path, &Metadata) -> bool;

impl Rules {
    /// Adds the rules of a directory within the upload.
    pub fn enter(&mut self, dir: &Path) -> Result<(), Failure> {
        self.add(dir, dir.join(".git").exists(), &mut |_, _| true)
    }

    fn add(&mut self, dir: &Path, is_repository: bool, trusts: Trusts<'_>) -> Result<(), Failure> {
        let mut load = |file: PathBuf| load(dir, &file, trusts);
        if is_repository {
            if self.is_in_repository {
                // A submodule does not inherit git's rules.
                self.git.truncate(1);
            }
            self.git.extend(load(common_git_dir(dir).join("info/exclude"))?);
        }
        self.git.extend(load(dir.join(".gitignore"))?);
        self.ares.extend(load(dir.join(".aresignore"))?);
        Ok(())
    }

    pub fn git_ignores(&self, path: &Path, is_dir: bool) -> bool {
        last_match(&self.git, path, is_dir) == Some(Verdict::Exclude)
    }

    pub fn aresignore(&self, path: &Path, is_dir: bool) -> Option<Verdict> {
        last_match(&self.ares, path, is_dir)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Include,
    Exclude,
}

fn last_match(files: &[Rc<Gitignore>], path: &Path, is_dir: bool) -> Option<Verdict> {
    let found = files.iter().rev().map(|rules| rules.matched(path, is_dir)).find(|found| !found.is_none())?;
    Some(if found.is_ignore() { Verdict::Exclude } else { Verdict::Include })
}

/// Fails rather than skip a pattern, which could let a secret through.
fn load(dir: &Path, file: &Path, trusts: Trusts<'_>) -> Result<Option<Rc<Gitignore>>, Failure> {
    parse(dir, file, trusts)
        .map_err(|error| Failure::usage(format!("cannot use the ignore file {}: {error}", file.display())))
}

/// In a worktree or a submodule, `.git` is a file that points to the real directory.
fn common_git_dir(dir: &Path) -> PathBuf {
    let read = |file: PathBuf| file.is_file().then(|| fs::read_to_string(&file).ok()).flatten().unwrap_or_default();
    let git = dir.join(read(dir.join(".git")).trim_end().strip_prefix("gitdir: ").unwrap_or(".git"));
    git.join(read(git.join("commondir")).trim_end())
}

/// `None` if the file is missing or not trusted.
fn parse(dir: &Path, path: &Path, trusts: Trusts<'_>) -> io::Result<Option<Rc<Gitignore>>> {
    let mut accepts = |meta: Metadata| meta.is_file() && trusts(path, &meta);
    if !path.metadata().is_ok_and(&mut accepts) {
        return Ok(None);
    }
    // Check the open file as well: it may have been replaced.
    let file = File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(path)?;
    if !accepts(file.metadata()?) {
        return Ok(None);
    }
    let (mut bytes, mut builder) = (Vec::new(), GitignoreBuilder::new(dir));
    if file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_FILE_BYTES {
        return Err(io::Error::other(format!("it is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    let is_aresignore = path.ends_with(".aresignore");
    for (number, line) in (1..).zip(with_line_feeds(decode_lossy(&bytes)).lines()) {
        // Concatenated files have a byte order mark each.
        let line = line.trim_start_matches('\u{feff}');
        if is_aresignore
            && (line.contains('\0') || !line.starts_with('#') && line.contains(char::REPLACEMENT_CHARACTER))
        {
            return Err(io::Error::other(format!("line {number} is not UTF-8")));
        }
        let glob = if is_aresignore { line.to_owned() } else { git_pattern::translate(line).unwrap_or_default() };
        builder.add_line(None, &glob).map_err(|error| io::Error::other(format!("line {number}: {error}")))?;
    }
    Ok(Some(builder.build().map_err(io::Error::other)?.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        dir
    }

    /// Whether `root/key` is excluded, and the skipped files.
    fn search(root: &Path, is_owner: bool) -> (bool, Vec<PathBuf>) {
        let mut search = UpwardSearch::new([root.metadata().unwrap().uid() + u32::from(!is_owner); 2]);
        let mut rules = search.rules(root).unwrap();
        rules.enter(root).unwrap();
        let key = root.join("key");
        (rules.git_ignores(&key, false) && rules.aresignore(&key, false).is_none(), search.skipped)
    }

    #[test]
    fn ignore_files_in_parent_directories_apply_only_with_a_trusted_owner() {
        let dir = tree(&[(".git/HEAD", ""), (".aresignore", "!key"), ("code/.gitignore", "key")]);
        let root = dir.path().join("code");
        assert_eq!(search(&root, true), (false, Vec::new()));
        let (is_excluded, skipped) = search(&root, false);
        assert!(is_excluded && skipped.contains(&dir.path().join(".git")), "{skipped:?}");
    }

    #[test]
    fn a_worktree_uses_its_repositorys_excludes_and_no_parent_ignore_files() {
        let dir = tree(&[
            (".aresignore", "!key"),
            ("main/info/exclude", "key"),
            ("main/worktrees/code/commondir", "../..\n"),
            ("code/.git", "gitdir: ../main/worktrees/code\n"),
        ]);
        assert_eq!(search(&dir.path().join("code"), true), (true, Vec::new()));
    }
}
