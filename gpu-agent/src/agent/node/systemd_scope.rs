//! Finds a v2 cgroup whose children can have memory limits, which requires that it has no processes itself. The agent's
//! service cgroup does not qualify: systemd starts the agent in it, and could not restart it while jobs are limited
//! below. Jobs therefore run in a sibling scope, which a sleeping process keeps alive until reboot.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use nix::unistd::geteuid;

use crate::shim::isolation::cgroups;

const PROCS: &str = "cgroup.procs";
/// Below the scope: the group of the process that holds it open.
const HOLDER_GROUP: &str = "keeper";
/// How long systemd may take to make the scope.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// systemd leaves the groups below the scope to the agent, and the jobs in it alone: at a shutdown they end with their shims.
const PROPERTIES: [&str; 3] = ["Delegate=yes", "KillMode=process", "TasksMax=infinity"];

/// `own`: the agent's own group; `name`: unique among the agents of a machine.
pub fn find(own: &Path, name: &str) -> Option<PathBuf> {
    let controllers = fs::read_to_string(own.join("cgroup.controllers")).ok()?;
    if !controllers.split_ascii_whitespace().any(|name| name == "memory") {
        return None;
    }
    let base = match Path::new("/run/systemd/system").exists() {
        true => beside(own, name)?,
        // The root of all groups may have processes; any other refuses the controller.
        false => own.to_owned(),
    };
    let control = |controller: &str| fs::write(base.join("cgroup.subtree_control"), controller).is_ok();
    // A group with processes accepts the other two, and no process could then enter a group below it.
    if !control("+memory") {
        return None;
    }
    control("+cpuset");
    control("+pids");
    Some(base)
}

/// The service's sibling scope, if the agent may create one. If the service has a limit, that is meant to cover its
/// jobs, so they stay in it.
fn beside(service: &Path, name: &str) -> Option<PathBuf> {
    let (slice, slice_name) = slice_of(service)?;
    let is_free = fs::read_to_string(service.join("memory.max")).is_ok_and(|most| most.trim() == "max");
    if !is_free || !geteuid().is_root() {
        return None;
    }
    let scope = slice.join(format!("{name}.scope"));
    if processes(&scope.join(HOLDER_GROUP)).is_empty() {
        open(&scope, name, slice_name)?;
    }
    Some(scope)
}

/// The slice that a service is in, with its name.
fn slice_of(service: &Path) -> Option<(&Path, &str)> {
    let is_kind = |path: &Path, kind: &str| path.extension().is_some_and(|extension| extension == kind);
    let slice = service.parent().filter(|slice| is_kind(service, "service") && is_kind(slice, "slice"))?;
    Some((slice, slice.file_name()?.to_str()?))
}

fn open(scope: &Path, name: &str, slice: &str) -> Option<()> {
    let mut command = Command::new("systemd-run");
    command.args(["--scope", "--quiet", "--collect", "--no-ask-password"]);
    command.args([format!("--unit={name}.scope"), format!("--slice={slice}")]);
    command.args(PROPERTIES.map(|property| format!("--property={property}")));
    // The agent's variables may be secrets, and the process stays.
    command.args(["sleep", "infinity"]).env_clear().envs(std::env::vars_os().filter(|(name, _)| name == "PATH"));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let mut holder = command.spawn().ok()?;
    let made = enters(&mut holder, scope) && keep(scope, &holder);
    if !made {
        tracing::warn!("failed to create a systemd scope for job cgroups; enforcing memory limits by polling");
        let _ = holder.kill();
    }
    // Reaps it, whenever it ends.
    std::thread::Builder::new().name("scope".into()).spawn(move || holder.wait()).ok()?;
    made.then_some(())
}

/// Waits until the process is in the scope.
fn enters(holder: &mut Child, scope: &Path) -> bool {
    let began = Instant::now();
    while !processes(scope).contains(&holder.id()) {
        if began.elapsed() > CREATE_TIMEOUT || !matches!(holder.try_wait(), Ok(None)) {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Moves the process down, since the scope itself must be empty.
fn keep(scope: &Path, holder: &Child) -> bool {
    let group = scope.join(HOLDER_GROUP);
    cgroups::create(&group).is_ok() && fs::write(group.join(PROCS), holder.id().to_string()).is_ok()
}

fn processes(group: &Path) -> Vec<u32> {
    let text = fs::read_to_string(group.join(PROCS)).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_of_returns_a_systemd_slice_only_for_a_service_cgroup_in_a_slice() {
        let slice =
            |path: &str| slice_of(Path::new(path)).map(|(dir, name)| (dir.display().to_string(), name.to_owned()));
        assert_eq!(
            slice("/sys/fs/cgroup/a.slice/a-b.slice/ares-agent.service"),
            Some(("/sys/fs/cgroup/a.slice/a-b.slice".to_owned(), "a-b.slice".to_owned()))
        );
        assert_eq!(slice("/sys/fs/cgroup/user.slice/session-3.scope"), None);
        assert_eq!(slice("/sys/fs/cgroup/ares-agent.service"), None);
    }

    #[test]
    fn a_cgroup_hierarchy_without_the_needed_controller_is_not_used() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("cgroup.controllers"), "hugetlb\n").unwrap();
        assert_eq!(find(dir.path(), "ares-test"), None);
    }
}
