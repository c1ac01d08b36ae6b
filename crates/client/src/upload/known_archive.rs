//! Remembers the archive that a directory gave, so that an unchanged directory is not read again.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use job_runtime::atomic_file::{self, Durability};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::listing::{Kind, Listing};
use crate::connect::cache_dir;

/// A file that has changed within this long may change again and keep its time: clocks are coarse, and writes to mapped
/// memory count only once Linux has saved the earlier ones, after half a minute.
const SETTLING_TIME: Duration = Duration::from_secs(60);

#[derive(Serialize, Deserialize)]
pub struct KnownArchive {
    pub fingerprint: String,
    pub digest: String,
    pub size: u64,
}

impl KnownArchive {
    pub fn find(root: &Path, fingerprint: &str) -> Option<Self> {
        let known: Self = serde_json::from_slice(&fs::read(place(root)?).ok()?).ok()?;
        if known.fingerprint == fingerprint { Some(known) } else { None }
    }

    pub fn save(&self, root: &Path) -> io::Result<()> {
        let Some(path) = place(root) else { return Ok(()) };
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        atomic_file::write_private(&path, &serde_json::to_vec(self)?, Durability::Unsynced)
    }
}

fn place(root: &Path) -> Option<PathBuf> {
    Some(cache_dir()?.join("uploads").join(hex::encode(Sha256::digest(root.as_os_str().as_bytes()))))
}

/// Differs whenever the archive would. Take it before the files are read. `None` if a file cannot be examined.
pub fn fingerprint(listing: &Listing, now: SystemTime) -> Option<String> {
    let mut hash = Sha256::new();
    let mut add = |bytes: &[u8]| {
        hash.update(bytes.len().to_le_bytes());
        hash.update(bytes);
    };
    let since_epoch = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH).ok();
    let settled = since_epoch(now - SETTLING_TIME)?;
    let root = fs::File::open(&listing.root).ok()?;
    for (path, entry) in &listing.entries {
        add(path.as_os_str().as_bytes());
        match &entry.kind {
            Kind::Directory => add(b"directory"),
            Kind::Link { target } => [b"link", target.as_os_str().as_bytes()].into_iter().for_each(&mut add),
            Kind::Generated { content } => [b"text", content.as_bytes()].into_iter().for_each(&mut add),
            Kind::File { modified } => {
                let (inode, changed) = inode_and_change_time(&root, path)?;
                if changed > settled {
                    add(&fs::read(listing.root.join(path)).ok()?);
                }
                add(b"file");
                let numbers = [inode.into(), entry.size.into(), since_epoch(*modified)?.as_nanos(), changed.as_nanos()];
                add(numbers.map(u128::to_le_bytes).as_flattened());
            }
        }
    }
    Some(hex::encode(hash.finalize()))
}

/// No program can set the change time back, as `cp -p` does with the modification time.
#[cfg(target_os = "linux")]
fn inode_and_change_time(root: &fs::File, path: &Path) -> Option<(u64, Duration)> {
    use rustix::fs::{AtFlags, StatxFlags, statx};

    let wanted = StatxFlags::INO | StatxFlags::CTIME;
    // NFS would otherwise answer from its cache, for up to a minute after an edit on another machine.
    let stat = statx(root, path, AtFlags::STATX_FORCE_SYNC, wanted).ok()?;
    if !StatxFlags::from_bits_retain(stat.stx_mask).contains(wanted) {
        return None;
    }
    Some((stat.stx_ino, Duration::new(u64::try_from(stat.stx_ctime.tv_sec).ok()?, stat.stx_ctime.tv_nsec)))
}

/// Other systems cannot be made to ask a file server.
#[cfg(not(target_os = "linux"))]
fn inode_and_change_time(_: &fs::File, _: &Path) -> Option<(u64, Duration)> {
    None
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

    use proto::v1::UploadLimits;

    use super::*;

    fn listing(root: &Path) -> Listing {
        let limits = UploadLimits { max_files: 100, max_mib: 1, ..Default::default() };
        Listing::new(root.canonicalize().unwrap(), &[], limits).ok().unwrap()
    }

    #[test]
    fn every_change_of_the_archive_changes_the_fingerprint() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let changed = |name: &str| path(name).metadata().map(|meta| (meta.ctime(), meta.ctime_nsec())).unwrap();
        let later = || fingerprint(&listing(dir.path()), SystemTime::now() + 2 * SETTLING_TIME).unwrap();
        fs::write(path("train.py"), "lr = 1").unwrap();
        let modified = path("train.py").metadata().unwrap().modified().unwrap();
        let changes: [&dyn Fn() -> io::Result<()>; 7] = [
            &|| {
                fs::write(path("train.py"), "lr = 2")?;
                fs::File::open(path("train.py"))?.set_modified(modified)
            },
            &|| fs::set_permissions(path("train.py"), fs::Permissions::from_mode(0o755)),
            &|| fs::create_dir(path("out")),
            &|| symlink("train.py", path("link")),
            &|| fs::remove_file(path("link")).and_then(|()| symlink("out", path("link"))),
            &|| fs::write(path("other.py"), ""),
            &|| fs::rename(path("other.py"), path("out/other.py")),
        ];
        let clock = tempfile::NamedTempFile::new().unwrap();
        for (nth, change) in changes.into_iter().enumerate() {
            let before = later();
            assert_eq!(later(), before);
            // In real use, the clock has moved on by SETTLING_TIME.
            while changed(clock.path().to_str().unwrap()) <= changed("train.py") {
                fs::write(&clock, "tick").unwrap();
            }
            change().unwrap();
            assert_ne!(later(), before, "change {nth}");
        }
    }

    #[test]
    fn a_fingerprint_of_a_file_that_has_just_changed_does_not_outlast_that_time() {
        let dir = tempfile::tempdir().unwrap();
        let now = SystemTime::now();
        fs::write(dir.path().join("train.py"), "lr = 1").unwrap();
        let at = |time| fingerprint(&listing(dir.path()), time).unwrap();
        assert_eq!(at(now), at(now));
        assert_ne!(at(now), at(now + 2 * SETTLING_TIME));
    }
}
