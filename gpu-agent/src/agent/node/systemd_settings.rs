//! Support for systemd, whose defaults suit no service with jobs that outlive it: a restart ends every process of the
//! unit, and a process that the kernel kills for lack of memory ends the unit. The agent can't prevent that, but warns
//! before it happens.

use std::path::Path;
use std::time::Duration;

use rustix::fs::statvfs;
use rustix::process::{Resource, getrlimit};

use crate::sys::{cpu_time, kernel_text};

/// The variable that systemd sets for the processes of a unit.
const INVOCATION: &str = "INVOCATION_ID";
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(5);
/// Fewer processes and threads than this are soon used up by the loaders of a node's jobs.
const MIN_TASKS: u64 = 16_384;
/// The shared memory mount, which in containers has only 64 MiB by default.
const SHM_DIR: &str = "/dev/shm";
pub const MIN_SHM_BYTES: u64 = 1 << 30;
const RDMA: &str = "/sys/class/infiniband";

/// A setting of a service that can harm the node's jobs.
pub struct Setting {
    pub name: &'static str,
    is_bad: fn(&str) -> bool,
    /// What systemd then does.
    pub harm: &'static str,
    pub right: &'static str,
}

static SETTINGS: [Setting; 6] = [
    Setting {
        name: "KillMode",
        is_bad: |value| matches!(value, "control-group" | "mixed"),
        harm: "ends this machine's jobs whenever it restarts this service",
        right: "process",
    },
    Setting {
        name: "PrivatePIDs",
        is_bad: |value| value == "yes",
        harm: "ends this machine's jobs whenever it restarts this service",
        right: "no",
    },
    Setting {
        name: "OOMPolicy",
        is_bad: |value| matches!(value, "stop" | "kill"),
        harm: "stops this agent whenever a job runs out of memory",
        right: "continue",
    },
    Setting {
        name: "PrivateTmp",
        is_bad: |value| value == "yes",
        harm: "deletes the jobs' files in /tmp whenever it restarts this service",
        right: "no",
    },
    Setting {
        name: "TasksMax",
        is_bad: |value| value.parse::<u64>().is_ok_and(|tasks| tasks < MIN_TASKS),
        harm: "limits all jobs on this node to a few thousand processes and threads in total",
        right: "infinity",
    },
    Setting {
        name: "Delegate",
        is_bad: |value| value == "no",
        harm: "may reset the jobs' resource limits at every daemon-reload",
        right: "yes",
    },
];

/// Warns of limits and settings that harm the node's jobs. `cpu_seconds`: the CPU time that each of their processes may
/// use, where it is limited.
pub async fn warn_about_settings(cpu_seconds: Option<u64>) {
    if let Some(seconds) = cpu_seconds {
        tracing::warn!(
            "the system kills this agent, and each process of its jobs, after {seconds} s of CPU time: {}",
            cpu_time::ADVICE
        );
    }
    if let Some(bytes) = getrlimit(Resource::Memlock).current.filter(|_| has_devices(Path::new(RDMA))) {
        tracing::warn!(
            "jobs may lock only {} KiB of memory, and InfiniBand and RoCE need more: start this agent with ulimit -l unlimited, or put \
             LimitMEMLOCK=infinity into the [Service] section of its service",
            bytes >> 10
        );
    }
    let shared = statvfs(SHM_DIR).map(|found| found.f_blocks.saturating_mul(found.f_frsize));
    if let Some(bytes) = shared.ok().filter(|bytes| *bytes < MIN_SHM_BYTES) {
        tracing::warn!(
            "jobs have only {} MiB of shared memory in {SHM_DIR}, and the workers of a PyTorch DataLoader may need more: start this \
             agent's container with --ipc=host, or with a larger --shm-size",
            bytes >> 20
        );
    }
    if std::env::var_os(INVOCATION).is_none() {
        return;
    }
    let groups = kernel_text::read("/proc/self/cgroup").unwrap_or_default();
    let Some(unit) = unit(&groups) else { return };
    let mut show = tokio::process::Command::new("systemctl");
    let names = SETTINGS.each_ref().map(|setting| setting.name).join(",");
    show.args(["show", "--property", &names, unit]).kill_on_drop(true);
    if let Ok(Ok(shown)) = tokio::time::timeout(SYSTEMCTL_TIMEOUT, show.output()).await {
        for Setting { name, harm, right, .. } in bad(&String::from_utf8_lossy(&shown.stdout)) {
            tracing::warn!(
                unit,
                "systemd {harm}: put {name}={right} into its [Service] section (systemctl edit {unit})"
            );
        }
    }
}

fn has_devices(class: &Path) -> bool {
    std::fs::read_dir(class).is_ok_and(|mut devices| devices.next().is_some())
}

/// The service to which a process with these control groups belongs.
fn unit(groups: &str) -> Option<&str> {
    groups.lines().filter_map(|line| line.rsplit('/').find(|part| part.ends_with(".service"))).next()
}

/// The settings to change, from lines `NAME=VALUE`.
pub fn bad(shown: &str) -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter().filter(move |setting| {
        let value = shown.lines().find_map(|line| line.strip_prefix(setting.name)?.strip_prefix('='));
        value.is_some_and(|value| (setting.is_bad)(value.trim()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unit_settings_that_harm_jobs_are_detected() {
        assert_eq!(unit("0::/system.slice/ares-agent.service\n"), Some("ares-agent.service"));
        assert_eq!(unit("0::/system.slice/ares-agent.service/ranks\n"), Some("ares-agent.service"));
        assert_eq!(unit("0::/user.slice/user-0.slice/session-1.scope\n"), None);
        let names = |shown| bad(shown).map(|setting| setting.name).collect::<Vec<_>>();
        let defaults = "TasksMax=4915\nPrivateTmp=no\nKillMode=control-group\nOOMPolicy=stop\n";
        assert_eq!(names(defaults), ["KillMode", "OOMPolicy", "TasksMax"]);
        assert_eq!(
            names("KillMode=mixed\nPrivateTmp=yes\nPrivatePIDs=yes\nTasksMax=18446744073709551615\n"),
            ["KillMode", "PrivatePIDs", "PrivateTmp"]
        );
        let right = SETTINGS.each_ref().map(|setting| format!("{}={}\n", setting.name, setting.right)).concat();
        assert!(names(&right).is_empty() && names("").is_empty(), "{right}");
    }
}
