//! Puts `ares` on the PATH of jobs, for commands such as `ares checkpoint done`. The last PATH entry is a directory
//! with only links to the agent's binary, so it neither shadows nor exposes other programs.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use job_runtime::{own_binary, slurm_env};

const DIR: &str = "bin";
pub(super) const NAME: &str = "ares";
/// Below the directory, with Slurm's commands. `ares submit` puts it on the PATH of a script with `#SBATCH` lines.
const SLURM_DIR: &str = "slurm";

/// The directory that holds the link, next to `attempts`.
pub fn bin_dir(attempts: &Path) -> PathBuf {
    attempts.with_file_name(DIR)
}

/// Makes the directory with a link to this program. Jobs that run meanwhile never miss the link.
pub fn link(dir: &Path) -> io::Result<()> {
    let program = own_binary::installed_path()?;
    let called = std::env::args_os().next().and_then(|word| as_called(word.as_ref(), &program));
    let (program, link, new) = (called.unwrap_or(program), dir.join(NAME), dir.join(".new"));
    let slurm_dir = dir.join(SLURM_DIR);
    if fs::read_link(&link).is_ok_and(|target| target == program) && slurm_dir.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(&slurm_dir)?;
    fs::set_permissions(dir, Permissions::from_mode(0o711))?;
    fs::set_permissions(&slurm_dir, Permissions::from_mode(0o711))?;
    for name in slurm_env::PROGRAMS.into_iter().filter(|name| !slurm_dir.join(name).is_symlink()) {
        symlink(Path::new("..").join(NAME), slurm_dir.join(name))?;
    }
    let _ = fs::remove_file(&new);
    symlink(program, &new)?;
    fs::rename(new, link)
}

/// The path by which the program was invoked, if all users can traverse it. It stays unresolved, because an upgrade may
/// repoint a symlink in it and delete this version.
fn as_called(word: &Path, program: &Path) -> Option<PathBuf> {
    let leads_here = |path: &PathBuf| path.canonicalize().is_ok_and(|real| real == program);
    let is_open = |dir: &Path| fs::metadata(dir).is_ok_and(|meta| meta.permissions().mode() & 0o001 != 0);
    let called = match word.components().count() {
        1 => std::env::split_paths(&std::env::var_os("PATH")?).map(|dir| dir.join(word)).find(leads_here)?,
        _ => word.to_owned(),
    };
    let lasts = |path: &PathBuf| !path.starts_with("/proc") && !path.starts_with("/dev");
    std::path::absolute(called)
        .ok()
        .filter(|path| leads_here(path) && lasts(path) && path.ancestors().skip(1).all(is_open))
}

/// Appends `dir` to a PATH value, if it is a valid absolute entry.
pub fn append(path: &mut String, dir: &Path) {
    let Some(dir) = dir.to_str().filter(|dir| dir.starts_with('/') && !dir.contains(':')) else { return };
    if !path.split(':').any(|known| known == dir) {
        // An empty part would be the current directory.
        path.push_str(if path.is_empty() { "" } else { ":" });
        path.push_str(dir);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bin_directory_is_appended_to_path_once() {
        for (before, dir, wanted) in [
            ("/bin", "/d/bin", "/bin:/d/bin"),
            ("/d/bin:/bin", "/d/bin", "/d/bin:/bin"),
            ("", "/d/bin", "/d/bin"),
            ("/bin", "/a:b/bin", "/bin"),
        ] {
            let mut path = before.to_owned();
            append(&mut path, Path::new(dir));
            assert_eq!(path, wanted);
        }
    }

    #[test]
    fn the_link_of_an_earlier_agent_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        symlink("/gone/ares", dir.path().join(NAME)).unwrap();
        link(dir.path()).unwrap();
        assert_eq!(dir.path().join(NAME).canonicalize().unwrap(), std::env::current_exe().unwrap());
    }

    #[test]
    fn the_invoked_symlink_path_is_kept_if_others_can_reach_it() {
        let dir = tempfile::tempdir_in("/tmp").unwrap();
        let program = std::env::current_exe().unwrap();
        symlink(program.parent().unwrap(), dir.path().join("current")).unwrap();
        let called = dir.path().join("current").join(program.file_name().unwrap());
        for (mode, wanted) in [(0o711, Some(called.clone())), (0o700, None)] {
            fs::set_permissions(dir.path(), Permissions::from_mode(mode)).unwrap();
            assert_eq!(as_called(&called, &program), wanted);
        }
        for other in ["/proc/self/exe", "/bin/sh", "sh"] {
            assert_eq!(as_called(Path::new(other), &program), None, "{other}");
        }
    }
}
