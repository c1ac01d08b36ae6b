//! Several ranks of one attempt on this node share a PID namespace, since what they hand each other (GPU memory,
//! sockets named by a process) works only within one. Its init only waits for the ranks' shims. If a shim dies before
//! its rank has ended, init exits, and the kernel kills everything left.
//!
//! A rank that is alone on its node needs none of this: its shim is init itself.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork, setsid};

use super::bootstrap::{RankLaunch, node_fault, record as write_record, setup_failure, supervise, wait_until_ready};
use super::isolation::enter_container::Container;
use super::isolation::{containment, pid_range, private_tmp};
use crate::ipc::record::{self, Spec};
use crate::sys::descriptors::take_stdout;

/// Argument before `LOCK DIR` of each rank; LOCK is a descriptor's number.
pub const SHARED_NAMESPACE_FLAG: &str = "--together";

pub fn launch(args: &[OsString]) -> io::Result<()> {
    let mut input = Some(take_stdout()?);
    let mut ranks = Vec::new();
    for pair in args.chunks_exact(2) {
        let number = pair[0].to_str().and_then(|text| text.parse::<RawFd>().ok());
        let number = number.filter(|number| *number > 2).ok_or_else(|| io::Error::other("no descriptor's number"))?;
        // SAFETY: the agent left this descriptor open for this process, and named it once.
        let lock = unsafe { OwnedFd::from_raw_fd(number) };
        rustix::io::fcntl_setfd(&lock, rustix::io::FdFlags::CLOEXEC)?;
        ranks.push((PathBuf::from(&pair[1]), lock));
    }
    let dirs: Vec<PathBuf> = ranks.iter().map(|(dir, _)| dir.clone()).collect();
    let failed = |error: io::Error| dirs.iter().try_for_each(|dir| write_record(dir, node_fault("shim", &error)));
    let order = |(dir, lock): (PathBuf, OwnedFd)| {
        let spec = Spec::take(&dir)?;
        let input = if spec.input { input.take() } else { None };
        Ok(RankLaunch { dir, lock, container: Container::from_spec(&spec)?, spec, input })
    };
    let orders: Vec<RankLaunch> = match ranks.into_iter().map(order).collect() {
        Ok(orders) => orders,
        Err(error) => return failed(error),
    };
    drop(input);
    let unshared = orders
        .first()
        .map_or(Ok(()), |order| containment::unshare_namespaces(&order.spec.containment, order.container.as_ref()));
    if let Err(error) = unshared {
        return failed(error);
    }
    let (ready, ready_writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC)?;
    // SAFETY: this process has one thread.
    match unsafe { fork() } {
        Ok(ForkResult::Parent { .. }) => {
            drop((ready_writer, orders));
            wait_until_ready(&ready);
            Ok(())
        }
        Ok(ForkResult::Child) => {
            drop(ready);
            std::process::exit(i32::from(init(orders, ready_writer).is_err()))
        }
        Err(errno) => failed(errno.into()),
    }
}

/// The first process of the namespace.
fn init(orders: Vec<RankLaunch>, ready_writer: OwnedFd) -> io::Result<()> {
    let _ = setsid();
    // The agent identifies processes by their PIDs outside the namespace, so keep the outer /proc open.
    let outside = File::open("/proc")?;
    let proc = PathBuf::from(format!("/proc/self/fd/{}", outside.as_raw_fd()));
    let Some(first) = orders.first() else { return Ok(()) };
    let prepared = record::Pid::current(Path::new("/proc")).and_then(|me| {
        me.write_as(first.dir.parent().unwrap_or(&first.dir), record::INIT)?;
        containment::init_supervisor(&first.spec.containment, Some(&first.spec))?;
        let pids = pid_range::assign(me.number);
        private_tmp::attach(&orders.iter().map(|order| &order.spec).collect::<Vec<_>>())?;
        Ok(pids)
    });
    let _pids = match prepared {
        Ok(pids) => pids,
        Err(error) => return orders.iter().try_for_each(|order| write_record(&order.dir, setup_failure(&error))),
    };
    let mut shims = BTreeSet::new();
    let mut orders = orders.into_iter();
    while let Some(order) = orders.next() {
        // SAFETY: this process has one thread.
        match unsafe { fork() }? {
            ForkResult::Parent { child } => {
                shims.insert(child);
            }
            ForkResult::Child => {
                // Close the other ranks' locks: each belongs to its own shim.
                drop(orders);
                std::process::exit(i32::from(supervise(order, ready_writer, &proc).is_err()))
            }
        }
    }
    drop(ready_writer);
    while !shims.is_empty() {
        match waitpid(None, None) {
            Ok(WaitStatus::Exited(pid, 0)) => {
                shims.remove(&pid);
            }
            Ok(WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, ..)) if shims.contains(&pid) => {
                return Err(io::Error::other("a shim died before its rank"));
            }
            Ok(_) | Err(Errno::EINTR) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(())
}
