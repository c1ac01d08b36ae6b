//! Decides which of the processes that the driver lists on a GPU keep jobs off it, and names them.

use std::sync::Arc;

use nix::unistd::{Uid, User};

use crate::discovery::telemetry::Occupancy;
use crate::sys::credentials::FIRST_USER_UID;
use crate::sys::kernel_text;

/// A video encoder or a monitor holds little more than its CUDA context, which takes up to about 600 MiB.
const MAX_SMALL_PROCESS_MIB: u64 = 1_024;
/// The kernel shortens the name of a process to this many bytes.
const MAX_NAME_BYTES: usize = 15;
/// `nvidia-cuda-mps-server`, so shortened. It runs under the account of its last client, and outlives it. The driver
/// lists its clients separately.
const MPS_SERVER: &str = "nvidia-cuda-mps";

/// The processes that may use a GPU beside jobs.
#[derive(Clone, Debug, Default)]
pub enum IgnoredProcesses {
    /// Small ones that belong to the system or to a desktop on that GPU, such as monitors and remote desktops.
    #[default]
    Small,
    /// Those whose names begin with one of these, whatever their size.
    Named(Arc<[String]>),
}

struct Process {
    name: String,
    uid: u32,
}

impl Process {
    /// `None` if /proc hides it.
    fn read(pid: u32) -> Option<Self> {
        let status = kernel_text::read(format!("/proc/{pid}/status")).ok()?;
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
        let uid = field("Uid:")?.split_whitespace().next()?.parse().ok()?;
        Some(Self { name: field("Name:")?.trim().to_owned(), uid })
    }
}

impl IgnoredProcesses {
    /// `4711 (python) of user ann`, or just the PID if /proc hides it; `None` = it is ignored. May block on a user
    /// lookup.
    pub(super) fn describe(&self, pid: u32, gpu: &Occupancy) -> Option<String> {
        let process = Process::read(pid);
        if self.includes(process.as_ref(), gpu.process_mib.get(&pid).copied(), gpu.has_desktop) {
            return None;
        }
        let Some(Process { name, uid }) = process else { return Some(pid.to_string()) };
        let user = User::from_uid(Uid::from_raw(uid)).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name);
        Some(format!("{pid} ({}) of user {user}", name.escape_debug()))
    }

    /// Describes a process that keeps jobs off the GPU. The memory of ignored ones leaves the GPU's total, so that it
    /// is not taken for a job's leftover.
    pub(super) fn first_user(&self, gpu: &mut Occupancy) -> Option<String> {
        let described: Vec<(u32, Option<String>)> =
            gpu.pids.iter().map(|pid| (*pid, self.describe(*pid, gpu))).collect();
        let ignored = described.iter().filter(|(_, description)| description.is_none());
        let ignored_mib: u64 = ignored.filter_map(|(pid, _)| gpu.process_mib.get(pid)).sum();
        gpu.used_mib = gpu.used_mib.map(|used| used.saturating_sub(ignored_mib));
        described.into_iter().find_map(|(_, description)| description)
    }

    fn includes(&self, process: Option<&Process>, memory_mib: Option<u64>, has_desktop: bool) -> bool {
        match self {
            Self::Small => {
                let is_of_system =
                    process.is_some_and(|process| process.uid < FIRST_USER_UID || process.name == MPS_SERVER);
                memory_mib.is_some_and(|mib| mib <= MAX_SMALL_PROCESS_MIB) && (has_desktop || is_of_system)
            }
            Self::Named(prefixes) => process.is_some_and(|process| {
                let mut shortened = prefixes.iter().map(|prefix| &prefix[..prefix.floor_char_boundary(MAX_NAME_BYTES)]);
                shortened.any(|prefix| process.name.starts_with(prefix))
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_processes_of_the_system_or_a_desktop_are_ignored_unless_names_are_given() {
        let named = IgnoredProcesses::Named(["gnome-remote-desktop-daemon".to_owned()].into());
        for (name, uid, memory_mib, has_desktop, by_rule, by_name) in [
            ("rustdesk", 1_000, Some(495), true, true, false),
            ("nv-hostengine", 0, Some(300), false, true, false),
            ("nvidia-cuda-mps", 1_000, Some(30), false, true, false),
            ("nvidia-cuda-mps", 1_000, Some(9_000), false, false, false),
            ("python", 1_000, Some(495), false, false, false),
            ("python", 1_000, Some(9_000), true, false, false),
            ("python", 0, None, true, false, false),
            ("gnome-remote-de", 1_000, Some(9_000), false, false, true),
        ] {
            let process = Process { name: name.into(), uid };
            let is_ignored = |ignored: &IgnoredProcesses| ignored.includes(Some(&process), memory_mib, has_desktop);
            assert_eq!((is_ignored(&IgnoredProcesses::Small), is_ignored(&named)), (by_rule, by_name), "{name}");
        }
    }

    #[test]
    fn the_memory_of_an_ignored_process_is_no_leftover() {
        let (own, hidden) = (std::process::id(), u32::MAX);
        let process_mib = [(own, 900), (hidden, 2_000)].into();
        let pids = vec![own, hidden];
        let mut gpu = Occupancy { used_mib: Some(2_900), pids, process_mib, has_desktop: true, ..Default::default() };
        assert_eq!(IgnoredProcesses::Small.first_user(&mut gpu), Some(hidden.to_string()));
        assert_eq!(gpu.used_mib, Some(2_000));
        let description = IgnoredProcesses::Named([].into()).describe(own, &gpu);
        assert!(description.is_some_and(|description| description.contains(" of user ")));
    }
}
