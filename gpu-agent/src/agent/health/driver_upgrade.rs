//! Detects an upgrade of the NVIDIA packages while the old kernel module is loaded. Until a reboot no new process can
//! use a GPU, so the node would attract and fail one job after another. Running processes are unaffected.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;

use crate::discovery::nvml::NOT_STARTED;
use crate::sys::kernel_text;

/// The version of the loaded kernel module.
const MODULE: &str = "sys/module/nvidia/version";
/// The loaded library's mapping reveals the driver's library directory.
const MAPS: &str = "proc/self/maps";
const LIBRARY: &str = "libnvidia-ml.so.";
/// The link by which programs find the installed library, whose name ends in its version.
const LINK: &str = "libnvidia-ml.so.1";
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Clones share the state.
#[derive(Clone, Default)]
pub struct DriverMonitor {
    upgraded: Arc<Mutex<Option<String>>>,
    /// Why GPUs were left out at the agent's start.
    omissions: Vec<String>,
}

impl DriverMonitor {
    pub fn new(omissions: &[String]) -> Self {
        Self { omissions: omissions.to_vec(), ..Self::default() }
    }

    /// Why the node lacks GPUs although it has a driver, as a clause without a full stop.
    pub fn warning(&self) -> Option<String> {
        let why = self.omissions.first()?;
        Some(match why.starts_with(NOT_STARTED) {
            true => format!("it has no GPUs, since {why} (reboot it if the driver or kernel was upgraded)"),
            false => format!("it offers only the GPUs that respond ({why}); ares doctor on the node lists the others"),
        })
    }

    /// Describes the version mismatch, if one was detected.
    pub fn upgraded(&self) -> Option<String> {
        self.upgraded.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Runs for as long as the agent lives.
    pub async fn watch(self, changed: Arc<Notify>) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Ok(now) = tokio::task::spawn_blocking(|| upgraded(Path::new("/"))).await else { return };
            let is_news = now != self.upgraded();
            *self.upgraded.lock().unwrap_or_else(PoisonError::into_inner) = now;
            if is_news {
                changed.notify_one();
            }
        }
    }
}

/// `root`: the directory that holds /sys, /proc and /usr.
fn upgraded(root: &Path) -> Option<String> {
    let loaded = fs::read_to_string(root.join(MODULE)).ok()?;
    let loaded = loaded.trim();
    let link = directory(&kernel_text::read(root.join(MAPS)).ok()?)?.join(LINK);
    let library = fs::canonicalize(root.join(link.strip_prefix("/").ok()?)).ok()?;
    // Some systems, such as WSL, have one file without a version.
    let installed = library.file_name()?.to_str()?.strip_prefix(LIBRARY).filter(|version| version.contains('.'))?;
    (installed != loaded).then(|| {
        format!(
            "the NVIDIA driver was upgraded to {installed} while {loaded} is loaded, so no new program can use a \
             GPU: reboot this machine"
        )
    })
}

/// The directory of the driver's library in a process's list of mapped files.
fn directory(maps: &str) -> Option<PathBuf> {
    let path = maps.lines().find(|line| line.contains(LIBRARY)).and_then(|line| line.get(line.find('/')?..))?;
    Path::new(path).parent().map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_driver_that_fails_to_start_causes_a_warning() {
        let warning = |note: &str| DriverMonitor::new(&[note.to_owned()]).warning();
        assert!(warning(&format!("{NOT_STARTED}: version mismatch")).unwrap().contains("version mismatch (reboot"));
        assert!(warning("GPU at index 2: lost").unwrap().contains("(GPU at index 2: lost)"));
        assert_eq!(DriverMonitor::new(&[]).warning(), None);
    }

    #[test]
    fn an_upgrade_under_a_running_driver_is_reported_until_the_reboot() {
        let root = tempfile::tempdir().unwrap();
        let write = |path: &str, text: &str| {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        assert_eq!(upgraded(root.path()), None, "no driver");
        write(MODULE, "535.104.05\n");
        write(MAPS, "7f00-7f01 r-xp 00000000 08:01 77   /usr/lib/libnvidia-ml.so.535.104.05 (deleted)\n");
        assert_eq!(upgraded(root.path()), None, "its libraries were removed");
        for (version, is_new) in [("535.104.05", false), ("550.54.14", true), ("1", false)] {
            let link = root.path().join("usr/lib").join(LINK);
            let _ = fs::remove_file(&link);
            write(&format!("usr/lib/{LIBRARY}{version}"), "");
            if version != "1" {
                symlink(format!("{LIBRARY}{version}"), &link).unwrap();
            }
            let warning = upgraded(root.path());
            assert_eq!(warning.is_some_and(|why| why.contains(version) && why.contains("reboot")), is_new, "{version}");
        }
    }
}
