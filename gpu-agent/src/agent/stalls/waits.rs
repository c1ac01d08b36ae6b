//! Where a rank's processes are blocked. `ares why` compares this across the ranks of a silent job.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::{fs, io};

use crate::ipc::record::{self, PROC, Pid};
use crate::shim::isolation::process_scan;
use crate::sys::kernel_text;

/// In the rank's directory: the sample taken at the stall timeout.
const SAVED: &str = "waits";
const MAX_PROCESSES: usize = 256;

/// The state of each process, with its global rank if it is a torchrun worker.
pub type Waits = Vec<(Option<u32>, String)>;

pub(super) fn save(dir: &Path) -> io::Result<()> {
    record::write_atomically(&dir.join(SAVED), &serde_json::to_vec(&sample(dir))?, false)
}

pub fn load(dir: &Path) -> io::Result<Waits> {
    Ok(serde_json::from_slice(&fs::read(dir.join(SAVED))?)?)
}

/// Where the rank's main process is blocked, or each of its torchrun workers. Wrappers that wait for a child are skipped.
pub fn sample(dir: &Path) -> Waits {
    let children = |pid| process_scan::children(Path::new(PROC), pid);
    let shim = Pid::read(dir).ok().filter(Pid::is_alive);
    let mut queue: VecDeque<i32> = shim.into_iter().flat_map(|shim| children(shim.number)).collect();
    let mut found = BTreeMap::new();
    for _ in 0..MAX_PROCESSES {
        let Some(pid) = queue.pop_front() else { break };
        queue.extend(children(pid));
        if let Some(state) = wait_state(pid) {
            found.entry(worker_rank(pid)).or_insert(state);
        }
    }
    if found.len() > 1 {
        found.remove(&None);
    }
    found.into_iter().collect()
}

fn wait_state(pid: i32) -> Option<String> {
    let read = |name| kernel_text::read(format!("{PROC}/{pid}/{name}")).ok();
    let (stat, channel) = (read("stat")?, read("wchan").unwrap_or_default());
    match (record::stat_fields(&stat).next()?, channel.trim()) {
        ("Z" | "X", _) | (_, "do_wait") => None,
        ("R", _) => Some("running".into()),
        ("T" | "t", _) => Some("stopped".into()),
        (_, "" | "0") => Some("blocked".into()),
        (_, function) => Some(format!("blocked in {function}")),
    }
}

fn worker_rank(pid: i32) -> Option<u32> {
    let environment = kernel_text::read(format!("{PROC}/{pid}/environ")).ok()?;
    let value = |prefix: &str| environment.split('\0').find_map(|entry| entry.strip_prefix(prefix));
    value("TORCHELASTIC_RUN_ID=").and(value("RANK="))?.parse().ok()
}
