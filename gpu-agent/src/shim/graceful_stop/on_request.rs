//! Delivers a user's signal to the processes below the shims of an attempt. The agent runs this as a subprocess, so that
//! its own end cannot leave a process paused, and a read of /proc that hangs does not block it.

use std::ffi::OsString;
use std::io;
use std::time::Duration;

use job_runtime::steps::STANDS_IN;
use nix::sys::signal::{SigSet, Signal};
use nix::unistd::Pid;
use proto::v1::signal_request::Target;
use serde::{Deserialize, Serialize};

use super::{Delivery, POLL_INTERVAL_MS, SignalScope, warn};
use crate::ipc::record;
use crate::shim::process_tree::{Process, ProcessTree, pids};
use crate::shim::steps::process_name;
use crate::sys::processes;

/// Argument of the subprocess, before its [`Order`] as JSON. It prints how many processes got the signal.
pub const SIGNAL_FLAG: &str = "--send-signal";

/// A [`proto::v1::SignalRequest`], and the shims of its attempt.
#[derive(Serialize, Deserialize)]
pub struct Order {
    pub signal: i32,
    pub target: i32,
    pub srun_step: Option<u32>,
    pub shims: Vec<record::Pid>,
}

pub fn main(json: &OsString) -> io::Result<()> {
    let order: Order = serde_json::from_slice(json.as_encoded_bytes())?;
    let (signal, target) = (Signal::try_from(order.signal)?, Target::try_from(order.target).map_err(io::Error::other)?);
    // An interrupted delivery would leave processes stopped.
    SigSet::all().thread_block()?;
    let (mut count, mut deliveries) = (0, Vec::<Delivery>::new());
    for shim in order.shims.iter().filter(|shim| shim.is_alive()) {
        let tree = ProcessTree::below(shim.number);
        let chosen = choose(&tree, shim.number, target, order.srun_step, signal);
        if target == Target::Handlers {
            let chosen = pids(chosen);
            let tree = tree.with_handlers(|it| chosen.contains(&it.pid));
            deliveries.extend(warn(&tree, Pid::this(), signal, SignalScope::Auto));
        } else {
            chosen.iter().for_each(|process| process.send(signal));
            count += chosen.len();
        }
    }
    count += deliveries.iter().map(|delivery| delivery.target_count).sum::<usize>();
    deliveries.retain_mut(Delivery::advance);
    while !deliveries.is_empty() {
        std::thread::sleep(Duration::from_millis(POLL_INTERVAL_MS));
        deliveries.retain_mut(Delivery::advance);
    }
    println!("{count}");
    Ok(())
}

/// The job's own processes that the target means. Supervisors never count, nor does srun if it could forward the
/// signal to tasks that have it.
fn choose(tree: &ProcessTree, shim: i32, target: Target, srun_step: Option<u32>, signal: Signal) -> Vec<&Process> {
    let is_supervisor = |it: &Process| it.parent == shim && process_name::is_supervisor(&it.name);
    let candidates = tree.iter().filter(|it| !is_supervisor(it) && (!it.is_srun() || signal == Signal::SIGKILL));
    if target == Target::First {
        // The shim's other children are orphans that it has adopted since.
        return candidates.filter(|it| it.parent == shim).min_by_key(|it| (it.started, it.pid)).into_iter().collect();
    }
    let is_chosen = |process: &&Process| {
        let environment = processes::environment(process.pid);
        let supervisor = tree.ancestors(process).find(|it| is_supervisor(it));
        // Shims of earlier releases may not name the step in the supervisor of a task.
        let step = supervisor
            .and_then(|supervisor| process_name::srun_step(&supervisor.name))
            .or_else(|| environment.get("SLURM_STEP_ID")?.parse().ok());
        !environment.contains_key(STANDS_IN)
            && (target != Target::Tasks || step.is_some())
            && (srun_step.is_none() || step == srun_step)
    };
    candidates.filter(is_chosen).collect()
}
