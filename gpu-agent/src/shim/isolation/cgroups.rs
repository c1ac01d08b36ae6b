//! Finds, creates and removes cgroups, in v1 and v2 hierarchies.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use job_runtime::mountinfo::{self, MountEntry};

use crate::sys::kernel_text;

/// Removal is retried because a reaped process may still be leaving its cgroup.
const MAX_REMOVE_ATTEMPTS: usize = 10;
const REMOVE_RETRY_DELAY: Duration = Duration::from_millis(1);

/// A process's own groups, as directories.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcessCgroups {
    pub v2: Option<PathBuf>,
    v1: BTreeMap<String, PathBuf>,
}

impl ProcessCgroups {
    pub fn find() -> Self {
        Self::for_process(Path::new("/proc/self"))
    }

    /// The cgroups of the process with this /proc directory, as paths in the caller's mount namespace.
    pub fn for_process(process: &Path) -> Self {
        let read = |path: &Path| kernel_text::read(path).unwrap_or_default();
        Self::from_proc_text(&read(&process.join("cgroup")), &read(Path::new("/proc/self/mountinfo")))
    }

    /// Parses the contents of /proc/PID/cgroup and /proc/self/mountinfo.
    fn from_proc_text(groups: &str, mounts: &str) -> Self {
        let mounts: Vec<MountEntry> = mountinfo::parse(mounts.as_bytes()).collect();
        let mut own = Self::default();
        for (trees, group) in groups.lines().filter_map(|line| line.split_once(':')?.1.split_once(':')) {
            for tree in trees.split(',') {
                let Some(dir) = mounts.iter().find_map(|mount| directory(mount, tree, group)) else { continue };
                match tree {
                    "" => own.v2 = Some(dir),
                    controller => drop(own.v1.insert(controller.to_owned(), dir)),
                }
            }
        }
        own
    }

    pub fn v1(&self, controller: &str) -> Option<&Path> {
        self.v1.get(controller).map(PathBuf::as_path)
    }
}

/// The directory of a group, if this mount shows it; in a container, a mount's root is often the container's own group.
/// `tree` is the hierarchy's controller, or empty for v2.
fn directory(mount: &MountEntry, tree: &str, group: &str) -> Option<PathBuf> {
    let is_of_tree = match tree {
        "" => mount.file_system == b"cgroup2",
        controller => mount.file_system == b"cgroup" && mount.has_file_system_option(controller),
    };
    let below = Path::new(group).strip_prefix(&mount.root).ok().filter(|_| is_of_tree)?;
    Some(mount.point.join(below))
}

/// Creates a cgroup unless it exists.
pub fn create(path: &Path) -> io::Result<()> {
    fs::create_dir(path).or_else(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => Ok(()),
        _ => Err(error),
    })
}

/// Removes a group without processes, and the groups that a job made below it.
pub fn remove(path: &Path) {
    if fs::remove_dir(path).is_ok() {
        return;
    }
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            remove(&entry.path());
        }
    }
    for _ in 0..MAX_REMOVE_ATTEMPTS {
        match fs::remove_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy => std::thread::sleep(REMOVE_RETRY_DELAY),
            _ => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own(v2: Option<&str>, v1: &[(&str, &str)]) -> ProcessCgroups {
        ProcessCgroups {
            v2: v2.map(PathBuf::from),
            v1: v1.iter().map(|(name, dir)| ((*name).to_owned(), dir.into())).collect(),
        }
    }

    #[test]
    fn cgroup_paths_are_found_in_unified_and_hybrid_hierarchies() {
        let unified = "29 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
        let service = "0::/system.slice/ares-agent.service\n";
        let dir = "/sys/fs/cgroup/system.slice/ares-agent.service";
        assert_eq!(ProcessCgroups::from_proc_text(service, unified), own(Some(dir), &[]));

        let hybrid = "30 25 0:26 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n\
                      33 25 0:30 / /sys/fs/cgroup/cpu,cpuacct rw shared:15 - cgroup cgroup rw,cpu,cpuacct\n\
                      34 25 0:31 / /sys/fs/cgroup/memory rw shared:16 - cgroup cgroup rw,memory\n\
                      35 25 0:32 / /proc rw - proc proc rw\n";
        let groups = "5:memory:/jobs/7\n4:cpu,cpuacct:/\n3:pids:/\n1:name=systemd:/\n0::/\n";
        let v1 = [
            ("cpu", "/sys/fs/cgroup/cpu,cpuacct"),
            ("cpuacct", "/sys/fs/cgroup/cpu,cpuacct"),
            ("memory", "/sys/fs/cgroup/memory/jobs/7"),
        ];
        assert_eq!(ProcessCgroups::from_proc_text(groups, hybrid), own(Some("/sys/fs/cgroup/unified"), &v1));
    }

    #[test]
    fn a_cgroup_path_is_resolved_relative_to_the_containers_mount_root() {
        let mount =
            |root: &str| format!("36 35 0:31 {root} /sys/fs/cgroup/memory ro master:11 - cgroup cgroup rw,memory");
        let found = |root: &str| {
            ProcessCgroups::from_proc_text("4:memory:/docker/1f0c\n", &mount(root)).v1("memory").map(Path::to_owned)
        };
        assert_eq!(found("/docker/1f0c"), Some("/sys/fs/cgroup/memory".into()));
        assert_eq!(found("/docker/77aa"), None, "that of another container");
        assert_eq!(found("/../.."), None);
        assert_eq!(ProcessCgroups::from_proc_text("", "no mounts"), ProcessCgroups::default());
    }
}
