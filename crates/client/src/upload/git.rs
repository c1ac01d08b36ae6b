//! What an upload needs from git, since the repository itself stays behind.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Where setuptools-scm and hatch-vcs find the version of a tree without `.git`.
pub const ARCHIVAL_FILE: &str = ".git_archival.txt";
const PACKAGING_FILES: [&str; 3] = ["pyproject.toml", "setup.py", "setup.cfg"];
const VERSION_PLUGINS: [&str; 4] = ["setuptools_scm", "setuptools-scm", "use_scm_version", "hatch-vcs"];

/// Runs git on the repository at `top` and no other, even from a hook. `None` if it fails.
fn run(top: &Path, args: &[&str]) -> Option<Vec<u8>> {
    let mut git = Command::new("git");
    git.args(["-c", "core.fsmonitor="]).args(args).current_dir(top).stdin(Stdio::null());
    git.env("GIT_CEILING_DIRECTORIES", top.parent().unwrap_or(top));
    git.env_remove("GIT_DIR").env_remove("GIT_WORK_TREE").env_remove("GIT_INDEX_FILE");
    git.output().ok().filter(|output| output.status.success()).map(|output| output.stdout)
}

fn text(top: &Path, args: &[&str]) -> Option<String> {
    Some(String::from_utf8(run(top, args)?).ok()?.trim().to_owned())
}

pub fn commit(top: &Path) -> Option<String> {
    text(top, &["describe", "--always", "--dirty", "--abbrev=64", "--exclude=*"])
}

pub fn excludes_file(top: &Path) -> Option<PathBuf> {
    let configured = text(top, &["config", "--path", "core.excludesFile"]).map(|path| top.join(path));
    configured.or_else(ignore::gitignore::gitconfig_excludes_path)
}

/// Absolute paths. A submodule counts as one file.
pub fn tracked_files(top: &Path) -> Option<Vec<PathBuf>> {
    let names = run(top, &["ls-files", "-z"])?;
    Some(
        names
            .split(|byte| *byte == 0)
            .filter(|name| !name.is_empty())
            .map(|name| top.join(OsStr::from_bytes(name)))
            .collect(),
    )
}

/// Whether this file configures a package to take its version from git.
pub fn uses_version_plugin(file: &Path) -> bool {
    PACKAGING_FILES.iter().any(|name| file.ends_with(name))
        && file.is_file()
        && fs::read_to_string(file).is_ok_and(|text| VERSION_PLUGINS.iter().any(|name| text.contains(name)))
}

/// The content of [`ARCHIVAL_FILE`].
pub fn archival(top: &Path) -> Option<String> {
    let head = text(top, &["log", "-1", "--no-show-signature", "--format=node: %H%nnode-date: %cI"])?;
    // Without a tag, setuptools-scm counts the commits from version 0.0.
    let untagged = || {
        Some(format!("0.0-{}-g{}", text(top, &["rev-list", "--count", "HEAD"])?, text(top, &["rev-parse", "HEAD"])?))
    };
    let name = text(top, &["describe", "--tags", "--long", "--abbrev=40", "--match=*[0-9]*"]).or_else(untagged)?;
    Some(format!("{head}\ndescribe-name: {name}\n"))
}
