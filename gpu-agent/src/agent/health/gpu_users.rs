//! Names the processes that the driver lists on a GPU.

use nix::unistd::{Uid, User};

use crate::sys::kernel_text;

/// Name prefixes of programs that hold a compute context without doing a user's work: the MPS server, NVIDIA's monitors
/// and remote desktops.
const IGNORED_PREFIXES: [&str; 5] = ["nvidia-", "nv-hostengine", "dcgm", "gnome-remote-de", "nxnode"];

/// `4711 (python) of user ann`, or just the PID if /proc hides it; `None` = it is ignored. May block on a user lookup.
pub(super) fn describe(pid: u32) -> Option<String> {
    let status = kernel_text::read(format!("/proc/{pid}/status")).unwrap_or_default();
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name));
    let uid = field("Uid:").and_then(|ids| ids.split_whitespace().next()?.parse::<u32>().ok());
    let (Some(name), Some(uid)) = (field("Name:").map(str::trim), uid) else { return Some(pid.to_string()) };
    if IGNORED_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return None;
    }
    let user = User::from_uid(Uid::from_raw(uid)).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name);
    Some(format!("{pid} ({}) of user {user}", name.escape_debug()))
}
