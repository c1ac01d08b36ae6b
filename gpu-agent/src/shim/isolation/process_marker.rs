//! Without a PID namespace, marks an attempt's processes so that they can be found and killed after their shim has
//! died.

use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};

use job_runtime::variables::ATTEMPT_DIR;
use rustix::process::{Resource, Rlimit, setrlimit};

use super::remains::{Remains, kill_each};
use crate::ipc::agent_tag::AgentTag;
use crate::ipc::record::{self, is_gone};
use crate::sys::processes;

/// Maximum number of /proc scans in one search.
const MAX_SCANS: usize = 1_000;

/// Base of the real-time CPU limits that mark an attempt's processes, in microseconds: 127 years, which no process
/// reaches. Each attempt adds its own number, and every descendant of its ranks inherits the limit.
const MARK: u64 = 4_000_000_000_000_000;

fn mark_of(attempt: &str) -> u64 {
    MARK + u64::from(crc32fast::hash(attempt.as_bytes()))
}

/// The soft limit names the agent, since another agent's attempt may have the same path.
fn mark_of_agent(agent: AgentTag) -> u64 {
    MARK - 1 - u64::from(agent.0)
}

/// Marks the rank's process where no namespace holds its descendants: a daemon that clears its environment, and a
/// process that leaves the control group, keep this limit.
pub fn mark(env: &[(String, String)], agent: Option<AgentTag>) {
    if let Some((_, attempt)) = env.iter().find(|(name, _)| name == ATTEMPT_DIR) {
        let _ = setrlimit(Resource::Rttime, limit_of(attempt, agent));
    }
}

fn limit_of(attempt: &str, agent: Option<AgentTag>) -> Rlimit {
    let mark = mark_of(attempt);
    Rlimit { current: Some(agent.map_or(mark, mark_of_agent)), maximum: Some(mark) }
}

/// The agent and the attempt's mark in /proc/PID/limits.
fn parse_marks(limits: &str) -> (Option<AgentTag>, Option<u64>) {
    let line = limits.lines().find_map(|line| line.strip_prefix("Max realtime timeout")).unwrap_or_default();
    let limit = |index| line.split_ascii_whitespace().nth(index)?.parse::<u64>().ok();
    let agent = limit(0).and_then(|soft| (MARK - 1).checked_sub(soft)?.try_into().ok()).map(AgentTag);
    (agent, limit(1))
}

/// The result of inspecting one listed process.
#[derive(Debug, PartialEq, Eq)]
enum ScanResult {
    Ours,
    Other,
    /// The process has exited. It may have been ours, and may have forked since it was listed.
    Ended,
}

/// Kills the processes whose environment or limits name the attempt; `Ok` = there was none.
///
/// One scan is not enough: a process can fork and exit before it is inspected. Scanning repeats until two consecutive
/// scans find no new processes except unrelated ones. A single clean scan can miss a child whose PID wrapped around.
pub(super) fn kill_marked(attempt: &Path) -> Result<(), Remains> {
    let agent = attempt.ancestors().nth(2).and_then(AgentTag::read);
    let attempt = fs::read_to_string(attempt.join(record::PLACE)).unwrap_or_else(|_| attempt.display().to_string());
    let (wanted, mark) = (format!("{ATTEMPT_DIR}={attempt}"), mark_of(&attempt));
    let (mut known, mut killed, mut spared, mut clean_scans) = (BTreeSet::new(), None, None, 0);
    for _ in 0..MAX_SCANS {
        clean_scans += 1;
        let listed = processes::all(record::PROC).map_err(|_| Remains::Unknown)?;
        for pid in listed.into_iter().rev().filter(|pid| known.insert(*pid)) {
            match look(pid, &wanted, mark, agent).map_err(|_| Remains::Unknown)? {
                ScanResult::Other => continue,
                ScanResult::Ours => (killed, spared) = (Some(pid), spared.or(kill_each(&[pid]))),
                ScanResult::Ended => {}
            }
            clean_scans = 0;
        }
        if clean_scans == 2 {
            break;
        }
    }
    let unsure = (clean_scans < 2).then_some(Remains::Unknown);
    spared.map(Remains::Spared).or(killed.map(Remains::Killed)).or(unsure).map_or(Ok(()), Err)
}

fn look(pid: i32, wanted: &str, mark: u64, agent: Option<AgentTag>) -> io::Result<ScanResult> {
    let read = |name: &str| match fs::read(format!("/proc/{pid}/{name}")) {
        // An agent that may not read another user's processes did not start them.
        Err(error) if is_gone(&error) || error.kind() == io::ErrorKind::PermissionDenied => Ok(Vec::new()),
        read => read,
    };
    let (its_agent, its_mark) = parse_marks(&String::from_utf8_lossy(&read("limits")?));
    let is_foreign = its_agent.zip(agent).is_some_and(|(its, own)| its != own);
    let is_ours = !is_foreign
        && (its_mark == Some(mark)
            || read("environ")?.split(|byte| *byte == 0).any(|entry| entry == wanted.as_bytes()));
    // Check liveness last: if the process exited meanwhile, the reads above prove nothing.
    Ok(match processes::stat(pid) {
        Ok(stat) if processes::has_ended(&stat) => ScanResult::Ended,
        Err(error) if is_gone(&error) => ScanResult::Ended,
        _ if is_ours => ScanResult::Ours,
        _ => ScanResult::Other,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;
    use std::time::Duration;

    use super::*;

    fn soon(holds: impl Fn() -> bool) -> bool {
        (0..3_000).any(|_| {
            std::thread::sleep(Duration::from_millis(10));
            holds()
        })
    }

    fn marked(attempt: &Path, script: &str) -> Command {
        marked_by(None, attempt, script)
    }

    fn marked_by(agent: Option<AgentTag>, attempt: &Path, script: &str) -> Command {
        let mut command = Command::new("sh");
        let marks = limit_of(attempt.to_str().unwrap(), agent);
        let limit = move || Ok(setrlimit(Resource::Rttime, marks)?);
        // SAFETY: one system call.
        unsafe { command.args(["-c", script]).current_dir(attempt).pre_exec(limit) };
        command
    }

    #[test]
    fn processes_are_found_after_their_directory_was_renamed() {
        let (dir, former) = (tempfile::tempdir().unwrap(), format!("/former/{}", std::process::id()));
        let mut left = Command::new("sleep").arg("60").env(ATTEMPT_DIR, &former).spawn().unwrap();
        fs::write(dir.path().join(record::PLACE), former).unwrap();
        // The environment appears in /proc only after exec.
        assert!(soon(|| kill_marked(dir.path()) == Err(Remains::Killed(left.id() as i32))));
        assert!(!left.wait().unwrap().success());
    }

    #[test]
    fn another_agents_attempt_with_the_same_path_is_spared() {
        let dir = tempfile::tempdir().unwrap();
        let attempt = dir.path().join("attempts/7");
        fs::create_dir_all(&attempt).unwrap();
        fs::write(dir.path().join(crate::ipc::agent_tag::MACHINE_FILE), hex::encode([1; 16])).unwrap();
        let start = |machine| {
            let mut command = marked_by(Some(AgentTag::new(&machine)), &attempt, "exec sleep 60");
            command.env(ATTEMPT_DIR, &attempt).spawn().unwrap()
        };
        let mut own = start([1; 16]);
        let mut other = start([2; 16]);
        assert!(soon(|| kill_marked(&attempt).is_ok()));
        assert!(!own.wait().unwrap().success());
        assert_eq!(other.try_wait().unwrap(), None);
        other.kill().unwrap();
        other.wait().unwrap();
    }

    #[test]
    fn a_zombie_counts_as_dead() {
        let dir = tempfile::tempdir().unwrap();
        let mut left = marked(dir.path(), "exec sleep 60").spawn().unwrap();
        assert_eq!(kill_marked(dir.path()), Err(Remains::Killed(left.id() as i32)));
        assert!(soon(|| kill_marked(dir.path()).is_ok()));
        left.wait().unwrap();
    }

    #[test]
    fn a_process_that_keeps_respawning_itself_is_killed() {
        let dir = tempfile::tempdir().unwrap();
        // The loop stops at the latest when its directory is removed.
        fs::write(dir.path().join("again"), "echo >> turns || exit; setsid sh again &").unwrap();
        let turns = || fs::metadata(dir.path().join("turns")).map_or(0, |file| file.len());
        marked(dir.path(), "sh again").status().unwrap();
        assert!(soon(|| turns() > 5) && soon(|| kill_marked(dir.path()).is_ok()));
        let last = turns();
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(turns(), last);
    }
}
