//! The direct start of a command, without a copy of the shim's memory: to make that copy and to free it again costs more than the exec.
//! It serves commands that need nothing but system calls before they run. Where it does not succeed, nothing has run, and a
//! [fork](super::rank) starts the command or says why it can't.

mod command;
mod starter;

use super::entry::{Ends, Entry, Signals};
use super::rank::{Sources, Starting};
use super::record::{Attached, Group, Spec};
use super::stay::may_stay;
use super::{limits, output};
use crate::clock::boot_ms;
pub(super) use command::Command;
pub(super) use starter::Starter;

/// Least time from a start to the first signal that the rank's lease or limit may ask for, in ms.
const CALM_MS: u64 = 1_000;

/// Whether such a rank may be started this way now. `deadline`: as in the control page.
pub(super) fn suits(spec: &Spec, deadline: u64) -> bool {
    let limit_ms = if spec.limit_ms == 0 { u64::MAX } else { spec.limit_ms.saturating_sub(spec.warning.before_ms) };
    let lease_ms = deadline.saturating_sub(boot_ms()).saturating_sub(spec.grace_ms);
    may_stay(spec) && spec.attached == Attached::default() && limit_ms.min(lease_ms) >= CALM_MS
}

/// Starts a rank that this way [`suits`]. `None` = nothing of its command has run.
pub(super) fn start(spec: &Spec, held: &[Group], deadline: u64) -> Option<(Starting, Sources)> {
    let (command, mut starter) = (Command::of(spec)?, Starter::of(spec).ok()?);
    let (log, output) = output::pipe(spec.user.as_ref()).ok()?;
    let ends = Ends { input: None, output, errors: None, is_terminal: false, files: None };
    let groups = limits::files_to_enter(held);
    let entry = Entry::new(spec, &groups, Signals::ALL).ok()?;
    // Again, since the kernel may have held up all above.
    suits(spec, deadline).then_some(())?;
    let pid = starter.start(&entry, &ends, &command)?;
    Some((Starting::begun(pid, starter), Sources { log, files: None }))
}
