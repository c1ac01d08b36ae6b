//! The user's cache of pulled images on this node. An attempt works on hard links to the cached files, so the agent may
//! evict an image that is in use. Any failure of the cache only causes a pull.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use job_runtime::file_lock::FileLock;
use job_runtime::steps::IMAGE_CACHE_DIR;
use job_runtime::variables::ATTEMPT_DIR;

use super::manifest::Manifest;

/// `None` under an agent that provides no cache.
pub fn user_dir() -> Option<PathBuf> {
    let agent = PathBuf::from(std::env::var_os(ATTEMPT_DIR)?).ancestors().nth(2)?.to_owned();
    Some(agent.join(IMAGE_CACHE_DIR).join(nix::unistd::geteuid().to_string())).filter(|dir| dir.is_dir())
}

/// Fills the empty directory `target` from the cache entry, or else with `pull`. Of concurrent jobs, only one pulls.
pub fn get_or_pull(entry: &Path, target: &Path, pull: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let Ok(_lock) = lock(entry) else { return pull() };
    if link_image(entry, target).is_ok() {
        return Ok(());
    }
    clear(target)?;
    pull()?;
    let _ = clear(entry).and_then(|()| link_image(target, entry));
    Ok(())
}

fn lock(entry: &Path) -> io::Result<FileLock> {
    fs::create_dir_all(entry)?;
    let lock = FileLock(File::open(entry)?);
    lock.0.lock()?;
    lock.0.set_modified(SystemTime::now())?;
    Ok(lock)
}

/// Fails if the image is incomplete.
fn link_image(from: &Path, to: &Path) -> io::Result<()> {
    for name in Manifest::read(from)?.files().filter(|name| !to.join(name).exists()) {
        // A power cut must not leave a truncated layer in the cache.
        File::open(from.join(name))?.sync_all()?;
        fs::hard_link(from.join(name), to.join(name))?;
    }
    Ok(())
}

fn clear(dir: &Path) -> io::Result<()> {
    fs::read_dir(dir)?.try_for_each(|file| fs::remove_file(file?.path()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::manifest;

    /// Whether an attempt had to pull the image.
    fn pulls(entry: &Path) -> bool {
        let (attempt, mut has_pulled) = (tempfile::tempdir().unwrap(), false);
        let json = r#"{"config": {"digest": "x:config"}, "layers": [{"digest": "x:layer"}, {"digest": "x:layer"}]}"#;
        let files = [manifest::FILE, "config", "layer"].map(|name| attempt.path().join(name));
        let pull = || {
            has_pulled = true;
            assert!(!files.iter().any(|file| file.exists()));
            files.iter().try_for_each(|file| fs::write(file, json))
        };
        get_or_pull(entry, attempt.path(), pull).unwrap();
        assert!(files.iter().all(|file| file.exists()));
        has_pulled
    }

    #[test]
    fn an_image_is_pulled_once_unless_its_entry_is_incomplete_or_unusable() {
        let cache = tempfile::tempdir().unwrap();
        let entry = cache.path().join("digest");
        let jobs =
            std::thread::scope(|scope| [(); 4].map(|()| scope.spawn(|| pulls(&entry))).map(|job| job.join().unwrap()));
        assert_eq!(jobs.into_iter().filter(|has_pulled| *has_pulled).count(), 1);
        fs::remove_file(entry.join("config")).unwrap();
        assert_eq!([pulls(&entry), pulls(&entry), pulls(&entry.join("layer/below-a-file"))], [true, false, true]);
    }
}
