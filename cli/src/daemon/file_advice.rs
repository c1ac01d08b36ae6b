//! Advice for file errors. The usual cause is a change of user: one start as root leaves files that the service cannot
//! open, sudo drops variables, or the parent directory is root's. Other causes are immutable attributes, file size
//! limits and unmounted disks.

use std::error::Error;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
use rustix::io::Errno;
use rustix::process::geteuid;

/// The deepest path is `DIR/attempts/TOKEN/...`.
const MAX_DEPTH: usize = 6;

/// The advice for a file that reached the largest size that the program may write.
pub const TOO_LARGE: &str = "raise the file size limit: run ulimit -f unlimited before starting it, or set LimitFSIZE=infinity in the \
     [Service] section of its unit";

/// The error of the operating system behind `error`, if there is one.
fn io_source<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a io::Error> {
    std::iter::successors(Some(error), |error| (*error).source()).find_map(|error| error.downcast_ref())
}

pub fn is_too_large(error: &(dyn Error + 'static)) -> bool {
    io_source(error).is_some_and(|source| source.kind() == ErrorKind::FileTooLarge)
}

/// Whether ownership or mode bits forbid the access.
pub fn is_denied(error: &(dyn Error + 'static)) -> bool {
    io_source(error).is_some_and(|source| source.kind() == ErrorKind::PermissionDenied) && !is_forbidden_to_all(error)
}

/// EPERM has the same kind as EACCES, but suggests an attribute that binds even root.
fn is_forbidden_to_all(error: &(dyn Error + 'static)) -> bool {
    io_source(error).and_then(Errno::from_io_error) == Some(Errno::PERM)
}

/// The advice if `error` is due to a limit or an attribute of files, or names a link to nothing; or if permission was
/// denied, and `dir` is missing, or it or a file in it belongs to another user.
pub fn advice(dir: &Path, error: &(dyn Error + 'static)) -> Option<String> {
    if is_too_large(error) {
        return Some(TOO_LARGE.to_owned());
    }
    if is_forbidden_to_all(error) {
        return unlock(dir);
    }
    advice_to(geteuid().as_raw(), dir, error).or_else(|| loose_link(dir, &error.to_string()))
}

/// Advice for a dangling symlink above or in `dir`, if the error names it.
fn loose_link(dir: &Path, error: &str) -> Option<String> {
    let inside = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_loose = |path: &PathBuf| path.is_symlink() && !path.exists();
    let is_named = |path: &PathBuf| path.file_name().is_some_and(|name| error.contains(&*name.to_string_lossy()));
    let link = dir.ancestors().map(Path::to_owned).chain(inside).find(|path| is_loose(path) && is_named(path))?;
    let target = fs::read_link(&link).ok()?;
    Some(format!(
        "{} is a link to {}, which is missing: if that is on a separate disk, mount it and try again",
        link.display(),
        target.display()
    ))
}

/// How to clear an immutable or append-only attribute; `None` if there is none.
fn unlock(dir: &Path) -> Option<String> {
    let (path, of) =
        match find(dir, MAX_DEPTH, &|path: &Path, _: &fs::Metadata| is_locked(path).then(|| path.to_owned())) {
            Some(path) => (path, format!("-R -a -i {}", dir.display())),
            None => {
                let above = dir.ancestors().skip(1).find(|path| is_locked(path))?;
                (above.to_owned(), format!("-a -i {}", above.display()))
            }
        };
    Some(format!(
        "{0} is immutable or append-only (lsattr -d {0} shows i or a). Remove the attribute: sudo chattr {of}",
        path.display()
    ))
}

/// Whether the file may not be changed, or only be appended to.
fn is_locked(path: &Path) -> bool {
    let attributes = StatxAttributes::IMMUTABLE | StatxAttributes::APPEND;
    let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::TYPE);
    found.is_ok_and(|found| found.stx_attributes.intersects(attributes))
}

fn advice_to(own: u32, dir: &Path, error: &(dyn Error + 'static)) -> Option<String> {
    if own == 0 || !is_denied(error) {
        return None;
    }
    if matches!(fs::symlink_metadata(dir), Err(error) if error.kind() == ErrorKind::NotFound) {
        let dir = dir.display();
        return Some(format!("create the directory first, owned by this user: sudo install -d -m 700 -o {own} {dir}"));
    }
    let (path, owner) = foreign(dir, own, MAX_DEPTH)?;
    let owner = if owner == 0 { "root".to_owned() } else { format!("the user with id {owner}") };
    if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_none()) {
        return Some(format!(
            "{0} is empty and belongs to {owner}. If it was used before, its disk is not mounted: mount it. A new one needs: sudo chown {own} {0}",
            dir.display()
        ));
    }
    Some(format!(
        "{} belongs to {owner}, but this process runs with uid {own}. Change the owner: sudo chown -R {own} {}",
        path.display(),
        dir.display()
    ))
}

/// The first entry that belongs to another user than `own`.
fn foreign(path: &Path, own: u32, depth: usize) -> Option<(PathBuf, u32)> {
    find(path, depth, &|path: &Path, meta: &fs::Metadata| (meta.uid() != own).then(|| (path.to_owned(), meta.uid())))
}

/// What `look` finds first, at `path` or below it.
fn find<T>(path: &Path, depth: usize, look: &impl Fn(&Path, &fs::Metadata) -> Option<T>) -> Option<T> {
    let meta = fs::symlink_metadata(path).ok()?;
    if let Some(found) = look(path, &meta) {
        return Some(found);
    }
    if !meta.is_dir() || depth == 0 {
        return None;
    }
    fs::read_dir(path).ok()?.flatten().find_map(|entry| find(&entry.path(), depth - 1, look))
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn errors_caused_by_a_size_limit_or_file_attribute_suggest_a_fix() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(advice(dir.path(), &io::Error::from(Errno::FBIG)).expect("advice").contains("LimitFSIZE"));
        let log = dir.path().join("1.log");
        let refused = &io::Error::from(Errno::PERM);
        assert_eq!(advice(dir.path(), &io::Error::other("File too large: Permission denied")), None);
        fs::write(&log, "").expect("written");
        assert_eq!(advice(dir.path(), refused), None);
        let chattr = |change: &str| Command::new("chattr").arg(change).arg(&log).stderr(Stdio::null()).status();
        if !chattr("+a").is_ok_and(|status| status.success()) {
            return eprintln!("SKIPPED: only root sets attributes, and not on each file system");
        }
        let hint = advice(dir.path(), refused);
        assert!(chattr("-a").is_ok());
        let hint = hint.unwrap_or_default();
        assert!(hint.contains(&format!("lsattr -d {} ", log.display())), "{hint}");
        assert!(hint.ends_with(&format!("sudo chattr -R -a -i {}", dir.path().display())), "{hint}");
    }

    #[test]
    fn a_link_to_an_unmounted_disk_gets_advice() {
        let root = tempfile::tempdir().expect("a directory");
        let (dir, disk) = (root.path().join("ares"), root.path().join("disk"));
        fs::create_dir(&dir).expect("made");
        for name in ["log", "other"] {
            std::os::unix::fs::symlink(&disk, dir.join(name)).expect("linked");
        }
        let refused = io::Error::other(format!("{}/log: cannot create: File exists (os error 17)", dir.display()));
        let hint = advice(&dir, &refused).unwrap_or_default();
        assert!(hint.starts_with(&format!("{}/log is a link to {}, which", dir.display(), disk.display())), "{hint}");
        let linked = root.path().join("linked");
        std::os::unix::fs::symlink(&disk, &linked).expect("linked");
        assert!(
            advice(&linked, &io::Error::other("linked: File exists"))
                .is_some_and(|hint| hint.contains("linked is a link to"))
        );
        fs::create_dir(&disk).expect("mounted");
        assert_eq!(advice(&dir, &refused), None);
    }

    #[test]
    fn permission_advice_finds_the_first_file_of_another_user() {
        let dir = tempfile::tempdir().expect("a directory");
        let inner = dir.path().join("log");
        fs::create_dir(&inner).expect("made");
        fs::write(inner.join("1.log"), "").expect("written");
        let own = geteuid().as_raw();
        let refused = &io::Error::from(Errno::ACCESS);
        let hint = |dir: &Path| advice_to(own + 1, dir, refused).unwrap_or_default();
        assert!(hint(&dir.path().join("missing")).contains(&format!("sudo install -d -m 700 -o {}", own + 1)));
        let empty = tempfile::tempdir().expect("a directory");
        assert!(hint(empty.path()).contains("its disk is not mounted"));
        assert!(hint(dir.path()).contains(&format!("sudo chown -R {}", own + 1)));
        assert_eq!(foreign(dir.path(), own, MAX_DEPTH), None);
        assert_eq!(foreign(dir.path(), own + 1, MAX_DEPTH), Some((dir.path().to_owned(), own)));
        if own != 0 {
            return eprintln!("SKIPPED: only root gives a file away");
        }
        std::os::unix::fs::chown(inner.join("1.log"), Some(12), None).expect("given away");
        assert_eq!(foreign(dir.path(), own, MAX_DEPTH), Some((inner.join("1.log"), 12)));
    }
}
