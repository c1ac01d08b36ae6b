//! Starts an attempt's shims through the zygote, or else by exec. Locks are passed while held, so a rank's lock is
//! never free until its shim exits.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::pipe::{PipeFlags, pipe_with};

use super::zygote_client::Zygote;
use crate::agent::health::other_agents;
use crate::ipc::agent_tag::AgentTag;
use crate::ipc::record::{Containment, Spec};
use crate::shim::bootstrap::wait_until_ready;
use crate::shim::shared_namespace::SHARED_NAMESPACE_FLAG;
use crate::shim::zygote::Request;

/// A rank's directory, held lock and spec.
pub struct Prepared {
    pub dir: PathBuf,
    pub lock: File,
    pub spec: Spec,
}

/// Why an attempt was not started. `node`: the machine is at fault, not the job.
pub struct Fault {
    pub node: bool,
    pub why: String,
}

impl Fault {
    pub fn node(what: &str) -> impl Fn(io::Error) -> Fault {
        move |error| Fault { node: true, why: format!("{what}: {error}") }
    }
}

pub enum Started {
    /// The shim closes this pipe once it is ready.
    Forked(OwnedFd, Zygote),
    /// The process that starts a rank's shim, or the shims of several ranks. It ends once they are ready.
    Run(Arc<Mutex<Child>>),
}

impl Started {
    /// Waits until the rank runs, waits at the barrier or has failed, or for a moment if it hangs. Returns the end of a sentence
    /// for the case that the shim is gone.
    pub fn wait(self) -> String {
        match self {
            Self::Forked(ready, forker) => {
                // A busy zygote can be slow. The rank's lock shows whether a shim is still starting.
                if !wait_until_ready(&ready) {
                    forker.wake();
                    wait_until_ready(&ready);
                }
                " without a record".to_owned()
            }
            Self::Run(child) => format!(": {:?}", child.lock().unwrap_or_else(PoisonError::into_inner).wait()),
        }
    }
}

/// Starts one shim for each rank. `input` is for the first rank.
pub fn spawn(
    forker: &Zygote,
    orders: Vec<Result<Prepared, Fault>>,
    mut input: Option<OwnedFd>,
    agent: AgentTag,
    gpus: &[String],
) -> Vec<Result<Started, Fault>> {
    let gpus = other_agents::last_argument(agent, gpus);
    let has_namespace = |order: &Prepared| matches!(order.spec.containment, Containment::PidNamespace { .. });
    if orders.len() > 1 && orders.iter().flatten().any(has_namespace) {
        return together(command(forker, input), orders, gpus);
    }
    let each = |order: Result<Prepared, Fault>| {
        let input = input.take();
        alone(forker, order?, input, &gpus)
    };
    orders.into_iter().map(each).collect()
}

fn command(forker: &Zygote, input: Option<OwnedFd>) -> Command {
    let mut command = Command::new(&forker.shim()[0]);
    command.arg0("ares").args(&forker.shim()[1..]).stderr(Stdio::null());
    command.stdout(input.map_or_else(Stdio::null, Stdio::from));
    command
}

fn alone(forker: &Zygote, order: Prepared, input: Option<OwnedFd>, gpus: &str) -> Result<Started, Fault> {
    let Prepared { dir, lock, spec } = order;
    let (ready, ready_writer) =
        pipe_with(PipeFlags::CLOEXEC).map_err(|errno| Fault::node("starting the shim")(errno.into()))?;
    let request = Request::Shim { dir: dir.clone(), gpus: gpus.to_owned(), spec: Box::new(spec.clone()) };
    let files: Vec<_> =
        [lock.as_fd(), ready_writer.as_fd()].into_iter().chain(input.as_ref().map(AsFd::as_fd)).collect();
    if forker.submit(&request, &files) {
        return Ok(Started::Forked(ready, forker.clone()));
    }
    spec.write(&dir).map_err(Fault::node("shim's order"))?;
    let child = command(forker, input).arg(&dir).arg(gpus).stdin(lock).spawn();
    Ok(Started::Run(Arc::new(Mutex::new(child.map_err(Fault::node("starting the shim"))?))))
}

/// Ranks that share a PID namespace get one process that makes the namespace and then their shims.
fn together(mut command: Command, orders: Vec<Result<Prepared, Fault>>, gpus: String) -> Vec<Result<Started, Fault>> {
    command.arg(SHARED_NAMESPACE_FLAG).stdin(Stdio::null());
    let mut locks = Vec::new();
    let mut add = |order: Result<Prepared, Fault>| {
        let Prepared { dir, lock, spec } = order?;
        spec.write(&dir).map_err(Fault::node("shim's order"))?;
        command.arg(lock.as_raw_fd().to_string()).arg(dir);
        locks.push(lock);
        Ok(())
    };
    let ready: Vec<Result<(), Fault>> = orders.into_iter().map(&mut add).collect();
    command.arg(gpus);
    let pass_on = move || locks.iter().try_for_each(|lock| Ok(fcntl_setfd(lock, FdFlags::empty())?));
    // SAFETY: between fork and exec it only makes one system call for each lock.
    unsafe { command.pre_exec(pass_on) };
    let started = command.spawn().map(|child| Arc::new(Mutex::new(child)));
    let started = started.map_err(|error| format!("starting the shims: {error}"));
    let of_rank = |order: Result<(), Fault>| {
        order.and_then(|()| started.clone().map(Started::Run).map_err(|why| Fault { node: true, why }))
    };
    ready.into_iter().map(of_rank).collect()
}
