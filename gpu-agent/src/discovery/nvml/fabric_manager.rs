//! Watches the fabric manager's process. NVML says nothing of it once a GPU has registered: the state stays Completed
//! after the manager exits, while NCCL fails on three or more GPUs until they are reset.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::sys::credentials::FIRST_USER_UID;
use crate::sys::kernel_text;

/// The PIDs of the fabric manager. `None` = the host's processes are hidden, by a container or by `hidepid`.
pub(super) fn find_processes(root: &Path) -> Option<Vec<u32>> {
    let is_named = |dir: &Path, name| kernel_text::read(dir.join("comm")).is_ok_and(|comm| comm.trim_end() == name);
    let proc = root.join("proc");
    if !is_named(&proc.join("2"), "kthreadd") {
        return None;
    }
    // The kernel truncates names to 15 bytes.
    let managers = std::fs::read_dir(&proc).ok()?.flatten().filter(|entry| is_named(&entry.path(), "nv-fabricmanage"));
    // Any user can give a process that name.
    let root_uid = proc.join("2").metadata().ok()?.uid();
    let is_of_system = |uid: u32| uid == root_uid || uid < FIRST_USER_UID;
    let managers = managers.filter(|entry| entry.metadata().is_ok_and(|meta| is_of_system(meta.uid())));
    Some(managers.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ManagerState {
    /// It runs, or this node needs none.
    Fine,
    Stopped,
    /// The one that runs does not know the GPU.
    Restarted,
}

/// The processes of the manager that each GPU registered with, by UUID.
#[derive(Default)]
pub(super) struct Registrations(BTreeMap<String, Vec<u32>>);

impl Registrations {
    /// Judges a GPU that says that it is registered. Without `has_switch` the manager may run on another machine, so
    /// only one that was seen here is missed.
    pub fn observe(&mut self, gpu: &str, running: &[u32], has_switch: bool) -> ManagerState {
        if !has_switch && running.is_empty() && !self.0.contains_key(gpu) {
            return ManagerState::Fine;
        }
        let known = self.0.entry(gpu.to_owned()).or_insert_with(|| running.to_vec());
        if running.is_empty() {
            ManagerState::Stopped
        } else if known.iter().any(|pid| running.contains(pid)) {
            ManagerState::Fine
        } else {
            ManagerState::Restarted
        }
    }

    /// The GPU is registering anew.
    pub fn forget(&mut self, gpu: &str) {
        self.0.remove(gpu);
    }
}
