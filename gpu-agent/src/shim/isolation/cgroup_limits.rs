//! Applies a rank's resource limits to its cgroups. If a cgroup cannot be created, the rank runs without that limit.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::{cgroups, device_filter};
use crate::ipc::record::{Group, Limits, Resource};

/// The cgroups that a rank needs.
fn needed<'a>(limits: &'a Limits, cpus: &'a [u32]) -> impl Iterator<Item = &'a Group> {
    limits.groups.iter().filter(|group| match group.of {
        // Even without a limit, the memory cgroup measures usage.
        Resource::Memory => true,
        Resource::Cores => !cpus.is_empty(),
        Resource::Devices => !limits.devices.is_empty(),
        Resource::Processes => limits.processes > 0,
    })
}

/// Creates a rank's cgroups, and returns those that were set up successfully.
pub fn set_up(limits: &Limits, cpus: &[u32]) -> Vec<Group> {
    needed(limits, cpus).filter(|group| apply_limit(group, limits, cpus).is_ok()).cloned().collect()
}

/// The directories of a rank's groups, each once.
pub fn paths(limits: &Limits, cpus: &[u32]) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = Vec::new();
    for path in needed(limits, cpus).map(|group| &group.path).chain(&limits.freezer) {
        if !paths.contains(path) {
            paths.push(path.clone());
        }
    }
    paths
}

/// Removes a rank's groups, which have no processes any more.
pub fn remove_cgroups(paths: &[PathBuf]) {
    paths.iter().for_each(|path| cgroups::remove(path));
}

/// A single-threaded process joins the cgroups by writing 0 to each of these files. Its children inherit them.
pub fn files_to_enter(held: &[Group]) -> Vec<File> {
    // Moving a whole process blocks all forks on the node for milliseconds. Only v1 can move a single thread.
    let file = |group: &Group| group.path.join(if group.is_v2 { "cgroup.procs" } else { "tasks" });
    let paths: BTreeSet<PathBuf> = held.iter().map(file).collect();
    paths.into_iter().filter_map(|path| File::options().write(true).open(path).ok()).collect()
}

/// Creates the cgroup if necessary, and sets its limit.
pub fn apply_limit(group: &Group, limits: &Limits, cpus: &[u32]) -> io::Result<()> {
    let path = &group.path;
    cgroups::create(path)?;
    match (group.of, group.is_v2) {
        (Resource::Memory, _) if limits.mem_mib == 0 => fs::metadata(path.join("memory.stat")).map(drop),
        (Resource::Memory, is_v2) => limit_memory(path, is_v2, limits.mem_mib.saturating_mul(1 << 20)),
        (Resource::Cores, is_v2) => bind(path, is_v2, cpus),
        (Resource::Devices, true) => device_filter::filter(path, &limits.devices),
        (Resource::Devices, false) => device_filter::deny(path, &limits.devices),
        (Resource::Processes, _) => fs::write(path.join("pids.max"), limits.processes.to_string()),
    }
}

/// Sets or changes the limit.
pub fn limit_memory(group: &Path, is_v2: bool, bytes: u64) -> io::Result<()> {
    let write = |file: &str, value: u64| fs::write(group.join(file), value.to_string());
    if is_v2 {
        write("memory.max", bytes)?;
        // Swap must not circumvent the limit. Some kernels lack this file.
        let _ = write("memory.swap.max", 0);
    } else {
        // The limit with swap must never be the lower one, so it rises first and falls last.
        let _ = write("memory.memsw.limit_in_bytes", bytes);
        write("memory.limit_in_bytes", bytes)?;
        let _ = write("memory.memsw.limit_in_bytes", bytes);
    }
    Ok(())
}

fn bind(group: &Path, is_v2: bool, cpus: &[u32]) -> io::Result<()> {
    if !is_v2 {
        // No process can enter a group of v1 that has no memory nodes yet.
        let above = group.parent().unwrap_or(group);
        let read = |file: &str| fs::read_to_string(above.join(file));
        let nodes = read("cpuset.effective_mems").or_else(|_| read("cpuset.mems"))?;
        fs::write(group.join("cpuset.mems"), nodes.trim())?;
    }
    let list: Vec<String> = cpus.iter().map(u32::to_string).collect();
    fs::write(group.join("cpuset.cpus"), list.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroups_that_cannot_be_created_are_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let group = |of| Group { of, is_v2: false, path: dir.path().join("none/group") };
        let limits = Limits { mem_mib: 64, groups: vec![group(Resource::Memory)], ..Limits::default() };
        assert!(set_up(&limits, &[]).is_empty());
        let unbound = Limits { groups: vec![group(Resource::Cores), group(Resource::Devices)], ..Limits::default() };
        assert!(paths(&unbound, &[]).is_empty(), "none is needed");
    }
}
