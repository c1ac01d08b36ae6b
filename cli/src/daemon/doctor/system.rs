//! Checks of the kernel, systemd, the container engine and the clock.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use gpu_agent::agent::containers::EngineStatus;
use gpu_agent::agent::health::warnings::MAX_CLOCK_SKEW_MS;
use gpu_agent::agent::node::{privileges, systemd_settings};
use job_runtime::own_binary::SELF_EXE;
use job_runtime::user_namespaces;

use super::{Finding, Host};

/// A PyTorch data loader holds a descriptor for each tensor in flight.
const MIN_OPEN_FILES: u64 = 16_384;

fn edit_unit(settings: &str) -> String {
    format!("set {settings} under [Service] with sudo systemctl edit ares-agent, and restart it")
}

pub(super) fn cgroups(host: &Host) -> Finding {
    let v2 = host.read("sys/fs/cgroup/cgroup.controllers");
    let is_enabled = |name: &str| {
        v2.split(' ').any(|enabled| enabled == name) || host.root.join(format!("sys/fs/cgroup/{name}/tasks")).exists()
    };
    match ["memory", "cpuset"].into_iter().find(|name| !is_enabled(name)) {
        Some(name) => Finding::warning(
            format!("the {name} controller is missing, so the kernel cannot enforce job limits"),
            format!("boot with systemd.unified_cgroup_hierarchy=1 and without cgroup_disable={name}"),
        ),
        None => Finding::ok(format!("v{} with memory and cpuset", if v2.is_empty() { 1 } else { 2 })),
    }
}

/// Creates a job's namespaces, as an agent under this account would.
pub(super) fn probe_namespaces() -> Result<(), String> {
    let kind = privileges::probe_argument(!rustix::process::geteuid().is_root());
    privileges::probe(&[SELF_EXE.into(), "shim".into()], kind, None)
}

/// An agent that runs as root creates the directory itself. One without namespaces must be able to move jobs' files there.
pub(super) fn persistent_path(host: &Host, has_namespaces: bool, is_root: bool) -> Finding {
    const RUNS: &str = job_runtime::work_mount::RUNS;
    let harm = "the path of a job's directory differs between agents with different --dir";
    let runs = host.root.join(RUNS.trim_start_matches('/'));
    let is_closed = |dir: &&Path| dir.metadata().is_ok_and(|meta| meta.mode() & 0o001 == 0);
    if is_root && let Some(closed) = runs.ancestors().take_while(|dir| *dir != host.root).find(is_closed) {
        Finding::warning(
            format!("users cannot enter {}, so {harm}", closed.display()),
            format!("sudo chmod o+x {}, then restart the agent", closed.display()),
        )
    } else if !is_root && !runs.is_dir() {
        Finding::warning(
            format!("{RUNS} is missing, so with an agent that is not root, {harm}"),
            format!("sudo install -d -m 755 -o AGENT_ACCOUNT {RUNS}, then restart the agent"),
        )
    } else if has_namespaces {
        Finding::ok(format!("jobs' own directories are in {RUNS}"))
    } else {
        Finding::warning(
            format!("without namespaces, {harm}, unless they can move files to {RUNS}"),
            "apply the fix of the namespaces check, or use the agent's default --dir",
        )
    }
}

pub(super) fn namespaces(host: &Host, probe: Result<(), String>) -> Finding {
    let Err(why) = probe else { return Finding::ok("PID namespaces work") };
    let fix = match host.read("proc/sys/user/max_pid_namespaces").as_str() {
        "0" => Some("sudo sysctl user.max_pid_namespaces=65536".to_owned()),
        _ => user_namespaces::remedy(host.root),
    };
    Finding::warning(
        format!("this account cannot create a job's namespaces: {why}"),
        fix.as_deref().unwrap_or("run the agent as root; in a container, add CAP_SYS_ADMIN"),
    )
}

pub(super) fn remove_ipc(host: &Host) -> Finding {
    let query =
        "busctl get-property org.freedesktop.login1 /org/freedesktop/login1 org.freedesktop.login1.Manager RemoveIPC";
    match host.systemd(query).as_deref() {
        None => Finding::skipped("systemd-logind is not running"),
        Some("b false") => Finding::ok("a logout leaves shared memory alone"),
        Some(_) => Finding::failed(
            "a user's logout deletes their jobs' files in /dev/shm",
            "set RemoveIPC=no under [Login] in /etc/systemd/logind.conf.d/zz-ares.conf, then sudo systemctl kill -s HUP systemd-logind",
        ),
    }
}

pub(super) fn service(host: &Host) -> Finding {
    let unit = host.systemd("systemctl show ares-agent").unwrap_or_default();
    let has = |property: &str| unit.lines().any(|line| line == property);
    let (harms, settings): (Vec<_>, Vec<_>) =
        systemd_settings::bad(&unit).map(|bad| (bad.harm, format!("{}={}", bad.name, bad.right))).unzip();
    if !has("LoadState=loaded") {
        Finding::skipped("ares-agent.service is not installed")
    } else if !harms.is_empty() {
        Finding::failed(format!("systemd {}", harms.join(", and ")), edit_unit(&settings.join(" and ")))
    } else if has("UnitFileState=disabled") {
        Finding::warning("ares-agent.service is not enabled", "run sudo ares setup, if this machine should run jobs")
    } else if !has("ActiveState=active") {
        Finding::failed(
            "ares-agent.service is not running",
            "see journalctl -u ares-agent, then sudo systemctl start ares-agent",
        )
    } else {
        Finding::ok("ares-agent.service is running")
    }
}

/// The limits that jobs inherit: the service's, or else those of an agent started from this shell.
pub(super) fn limits(host: &Host) -> Finding {
    let unit = host.systemd("systemctl show ares-agent").filter(|unit| unit.contains("LoadState=loaded"));
    let is_service = unit.is_some();
    let limits = unit.unwrap_or_else(|| host.read("proc/self/limits"));
    // `None` = unlimited.
    let limit = |prefixes: [&str; 2]| {
        let value = limits.lines().find_map(|line| prefixes.iter().find_map(|prefix| line.strip_prefix(prefix)))?;
        value.split_whitespace().next()?.parse::<u64>().ok()
    };
    let fix =
        |setting, flag| if is_service { edit_unit(setting) } else { format!("run ulimit {flag} before the agent") };
    let mut problems = Vec::new();
    if let Some(files) = limit(["LimitNOFILESoft=", "Max open files"]).filter(|files| *files < MIN_OPEN_FILES) {
        problems.push((format!("jobs can open only {files} files"), fix("LimitNOFILE=131072:524288", "-n 131072")));
    }
    if limit(["LimitMEMLOCKSoft=", "Max locked memory"]).is_some() && !host.list("sys/class/infiniband").is_empty() {
        problems.push(("RDMA needs unlimited locked memory".to_owned(), fix("LimitMEMLOCK=infinity", "-l unlimited")));
    }
    let shared = rustix::fs::statvfs(host.root.join("dev/shm")).map(|shm| shm.f_blocks.saturating_mul(shm.f_frsize));
    if let Some(bytes) = shared.ok().filter(|bytes| *bytes < systemd_settings::MIN_SHM_BYTES) {
        let fix = "sudo mount -o remount,size=50% /dev/shm".to_owned();
        problems.push((format!("/dev/shm has only {} MiB", bytes >> 20), fix));
    }
    Finding::of_problems(problems, "enough open files, locked memory and shared memory")
}

pub(super) fn containers(status: EngineStatus) -> Finding {
    match status {
        EngineStatus::Unknown => Finding::skipped("the agent has not probed an engine yet, or its result needs sudo"),
        EngineStatus::Working(kind) => Finding::ok(format!("{} passed the agent's last probe", kind.as_str())),
        EngineStatus::Missing => {
            Finding::warning("no engine, so --image does not work", "install and start Docker, or podman 4.1 or later")
        }
        EngineStatus::Failed(why) => {
            Finding::failed(&why, format!("{}; then sudo systemctl restart ares-agent", engine_fix(&why)))
        }
    }
}

/// The engines have no error codes.
fn engine_fix(error: &str) -> &'static str {
    if error.contains("could not select device driver") {
        "install nvidia-container-toolkit and restart Docker"
    } else if error.contains("stat nvidia.com/gpu") {
        "podman before 4.1, as on Ubuntu 22.04, cannot use GPUs: install Docker and nvidia-container-toolkit"
    } else if error.contains("unresolvable CDI devices") {
        "run sudo nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml. With podman 4, as on Ubuntu 24.04, and toolkit \
         1.19 or later, add --feature-flag no-additional-gids-for-device-nodes, or use Docker"
    } else {
        "start or repair the engine (NVIDIA GPUs need nvidia-container-toolkit)"
    }
}

/// `skew_ms`: the difference from a replica's clock.
pub(super) fn clock(host: &Host, skew_ms: Option<u64>) -> Finding {
    const FIX: &str = "install chrony, or run sudo timedatectl set-ntp true";
    match (skew_ms, host.systemd("timedatectl show --value --property=NTPSynchronized").as_deref()) {
        (Some(skew), _) if skew > MAX_CLOCK_SKEW_MS => {
            Finding::failed(format!("{} s off a replica's clock", skew / 1_000), FIX)
        }
        (_, Some("no")) => Finding::warning("not synchronised by NTP", FIX),
        (Some(skew), _) => Finding::ok(format!("within {} s of the replicas", skew / 1_000 + 1)),
        (None, Some(_)) => Finding::ok("synchronised by NTP"),
        (None, None) => Finding::skipped("no replica to compare with"),
    }
}
