//! Determines at startup which accounts jobs run as, and which containment is available.

use std::ffi::OsString;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;
use std::process::{Command, Stdio};

use job_runtime::atomic_file::{self, Durability};
use nix::unistd::{Uid, geteuid};
use rustix::io::Errno;
use rustix::process::{PidfdFlags, getpid, pidfd_open};

use crate::agent::launch::accounts::{Accounts, look_up};
use crate::agent::{ContainmentChoice, Error, Options};
use crate::ipc::record::{Containment, Pid, User};
use crate::shim::PROBE_FLAG;
use crate::shim::isolation::containment::may_kill_in;
use crate::sys::kernel_text;

/// Why no job may start on this node until its agent is started with other options.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobsDisabled {
    /// The reason code in the node's state.
    pub word: &'static str,
    pub why: String,
}

/// Refuses a node on which no agent can see its jobs end.
fn check_kernel() -> Result<(), Error> {
    match pidfd_open(getpid(), PidfdFlags::empty()) {
        Err(error @ (Errno::NOSYS | Errno::PERM)) => Err(Error::Rights(format!(
            "cannot monitor jobs on this node (pidfd_open: {error}): an agent needs Linux 5.3 or later and, in a \
             container, a seccomp profile that allows this call"
        ))),
        _ => Ok(()),
    }
}

/// The accounts that jobs run as, and why no job may start (`None` = jobs may start). `node`: this machine's name.
pub fn job_accounts(options: &Options, node: &str) -> Result<(Accounts, Option<JobsDisabled>), Error> {
    check_kernel()?;
    let root = geteuid().is_root();
    if options.ca.is_some() && options.run_as.is_none() {
        let no_jobs = if root { unable_to_kill() } else { None };
        return Ok((Accounts::per_submitter(node, options.allow_root_jobs), no_jobs));
    }
    let user = match &options.run_as {
        None => None,
        Some(name) => {
            let user = find_or_kept(name, &options.dir.join(ACCOUNT))?;
            if !root && Uid::from_raw(user.uid) != geteuid() {
                return Err(Error::Rights(format!(
                    "--run-as {name}: only root can run jobs as another user: start the agent with sudo, or omit \
                     --run-as"
                )));
            }
            root.then_some(user)
        }
    };
    let uid = user.as_ref().map_or(geteuid().as_raw(), |user| user.uid);
    let no_jobs = if uid == 0 && !options.allow_root_jobs {
        let why =
            "jobs would run as root on this machine: start its agent with --run-as USER, or with --allow-root-jobs";
        Some(JobsDisabled { word: "ROOT_JOBS", why: why.to_owned() })
    } else if uid != geteuid().as_raw() {
        unable_to_kill()
    } else {
        None
    };
    Ok((Accounts::shared(user), no_jobs))
}

fn unable_to_kill() -> Option<JobsDisabled> {
    let why = "its agent could not stop other users' jobs: add CAP_KILL to its capabilities (CapabilityBoundingSet in \
         a systemd unit) and restart it";
    let may_kill = kernel_text::read("/proc/self/status").is_ok_and(|status| may_kill(&status));
    (!may_kill).then(|| JobsDisabled { word: "CAP_KILL", why: why.to_owned() })
}

/// Whether a process with this `/proc/PID/status` may signal processes of other users.
fn may_kill(status: &str) -> bool {
    const CAP_KILL: u32 = 5;
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    effective.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).is_some_and(|set| set & (1 << CAP_KILL) != 0)
}

/// File with the jobs' account as last looked up, for a start while the directory service (LDAP, sssd) is down: running
/// jobs need their agent.
const ACCOUNT: &str = "account";

fn find_or_kept(name: &str, kept: &Path) -> Result<User, Error> {
    let error = match find(name) {
        Ok(user) => {
            if let Ok(text) = serde_json::to_vec(&user)
                && std::fs::read(kept).ok().as_ref() != Some(&text)
                && let Err(error) = atomic_file::write_private(kept, &text, Durability::Unsynced)
            {
                tracing::debug!(%error, path = %kept.display(), "failed to cache the job account");
            }
            return Ok(user);
        }
        Err(error) => error,
    };
    let Some(user) = noted(name, kept) else { return Err(error) };
    tracing::warn!(
        uid = user.uid,
        "{error}: using the account as saved at the last start. If it was deleted, choose another --run-as"
    );
    Ok(user)
}

/// The account cached by the previous start, if it has this name.
fn noted(name: &str, kept: &Path) -> Option<User> {
    let known = std::fs::read(kept).ok().and_then(|text| serde_json::from_slice::<User>(&text).ok());
    known.filter(|user| user.name == name)
}

/// Refuses a value of `--run-as` with which no agent starts. `dir`: the agent's.
pub fn check_user(name: &str, dir: &Path) -> Result<(), Error> {
    let found = find(name).map(drop);
    found.or_else(|error| noted(name, &dir.join(ACCOUNT)).map(drop).ok_or(error))
}

fn find(name: &str) -> Result<User, Error> {
    let found = look_up(name).map_err(|error| Error::Rights(format!("--run-as {name}: {error}")))?;
    found.ok_or_else(|| {
        let make = format!("choose another one, or create it: sudo useradd --create-home {name}");
        Error::Rights(format!("--run-as {name}: no such user on this machine: {make}"))
    })
}

/// The containment that the user chose, or the strongest that works here; a shim tries it out. `base`: where control groups
/// (v2) of this node may be; `name`: the beginning of their names, unique among its agents.
pub fn containment(options: &Options, base: Option<&Path>, name: &str) -> Result<Containment, Error> {
    if let Some(chosen) = &options.containment {
        return Ok(chosen.clone());
    }
    // Otherwise the node would seem to have no namespaces.
    null_device(Path::new(NULL)).map_err(Error::Rights)?;
    let namespace = || {
        let user_namespace = !geteuid().is_root();
        let works = probe(&options.shim, probe_argument(user_namespace), None);
        if let Err(why) = &works {
            tracing::debug!(why, "no PID namespaces");
        }
        works.is_ok().then_some(Containment::PidNamespace { user_namespace })
    };
    let group = || base.filter(|base| may_kill_in(base)).map(|base| Containment::Cgroup(base.join(name)));
    let missing = |what: &str| {
        Error::Rights(format!(
            "{what} here: choose another --containment, or leave it out for the strongest that works"
        ))
    };
    match options.hold {
        Some(ContainmentChoice::PidNamespace) => {
            namespace().ok_or_else(|| missing("--containment pidns: this agent cannot create PID namespaces"))
        }
        Some(ContainmentChoice::Cgroup) => {
            group().ok_or_else(|| missing("--containment cgroup: this agent cannot create cgroups (v2)"))
        }
        Some(ContainmentChoice::Weak) => Ok(Containment::Weak),
        None => Ok(namespace().or_else(group).unwrap_or(Containment::Weak)),
    }
}

const NULL: &str = "/dev/null";

/// Checks /dev/null, which every shim and job needs, and which a script run by root can remove.
fn null_device(path: &Path) -> Result<(), String> {
    let is_device = std::fs::metadata(path).is_ok_and(|found| found.file_type().is_char_device());
    let path = path.display();
    is_device
        .then_some(())
        .ok_or_else(|| format!("{path} is missing or not a device: as root, rm -f {path}; mknod -m 666 {path} c 1 3"))
}

/// The shim's probe argument for this kind of namespace.
pub fn probe_argument(user_namespace: bool) -> &'static str {
    if user_namespace { "userns" } else { "pidns" }
}

/// Whether a shim can make a PID namespace, and enter the container that the process `holder` holds; the error says why not.
pub fn probe(shim: &[OsString], kind: &str, holder: Option<Pid>) -> Result<(), String> {
    null_device(Path::new(NULL))?;
    if !Path::new("/proc/self").exists() {
        return Err("/proc is not mounted: as root, mount -t proc proc /proc".to_owned());
    }
    let mut command = Command::new(&shim[0]);
    command.args(&shim[1..]).args([PROBE_FLAG, kind]).stdin(Stdio::null()).stdout(Stdio::null());
    command.args(holder.map(|holder| holder.number.to_string()));
    let output = command.output().map_err(|error| format!("starting the shim: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let last = stderr.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("its supervisor reported no cause");
    Err(last.strip_prefix("ares shim: ").unwrap_or(last).to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regular_file_in_place_of_dev_null_is_reported() {
        assert_eq!(null_device(Path::new(NULL)), Ok(()));
        let file = tempfile::NamedTempFile::new().unwrap();
        assert!(null_device(file.path()).is_err_and(|why| why.contains("mknod")));
    }

    #[test]
    fn cap_kill_is_read_from_the_effective_capabilities() {
        assert!(may_kill("Name:\tares\nCapEff:\t000001ffffffffff\n"));
        assert!(!may_kill("Name:\tares\nCapEff:\t000001ffffffffdf\n"));
        assert!(!may_kill("Name:\tares\n"));
    }

    #[test]
    fn an_account_lookup_falls_back_to_the_saved_account() {
        let dir = tempfile::tempdir().unwrap();
        let kept = dir.path().join(ACCOUNT);
        let root = find_or_kept("root", &kept).unwrap();
        assert_eq!(root.uid, 0);
        assert!(find_or_kept("no-such-user", &kept).is_err(), "another account");
        let gone = User { name: "no-such-user".into(), uid: 4321, ..root };
        std::fs::write(&kept, serde_json::to_vec(&gone).unwrap()).unwrap();
        assert_eq!(find_or_kept("no-such-user", &kept).unwrap(), gone);
    }
}
