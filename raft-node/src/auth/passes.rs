//! Passes: what a machine signs so that its users' programs may call. The cluster believes a GPU machine for the jobs that
//! run there, and a machine where people log in for its accounts. An intruder there can act for these users, but never as
//! an operator or admin.

use statemachine::auth::rbac::{ACCOUNTS, ROOT};
use statemachine::record::Role;
use statemachine::{JobId, MachineKey, State, Token};
use trust::{ACCOUNT_PASS_TTL_MS, Holder, Pass};

use super::rbac::{AuthMethod, Person};

/// The person behind a pass, or why there is none.
pub(crate) fn authenticate_pass(pass: &Pass, state: &State, now_ms: u64) -> Result<Person, String> {
    let (name, by) = match &pass.holder {
        Holder::Attempt(token) => {
            let found = job_of(state, MachineKey(pass.key), Token(*token));
            let (job, user) = found.ok_or("the pass is of an attempt that is over, or runs on another machine")?;
            (user, AuthMethod::Job(job, Token(*token)))
        }
        Holder::Account { name, ends_unix_ms } => {
            let found = state.token_of(&pass.key).filter(|(_, machine)| machine.user == ACCOUNTS);
            let (machine, known) =
                found.ok_or("the machine that signed the pass was shut out, or is another cluster's")?;
            let wall_ms = state.meta.wall_ms.saturating_add_unsigned(now_ms.saturating_sub(state.meta.clock_ms));
            // The clock by which it was signed may have been ahead.
            if known.ends_ms <= now_ms || !(1..=2 * ACCOUNT_PASS_TTL_MS).contains(&ends_unix_ms.saturating_sub(wall_ms))
            {
                return Err(format!("the pass of {name} on {machine} has ended"));
            }
            if name == ROOT {
                return Err(format!("root on {machine} is none of the cluster's people"));
            }
            (name.as_str(), AuthMethod::Login(machine.to_owned(), pass.key))
        }
    };
    Ok(Person { name: name.to_owned(), role: state.role_of(name).min(Role::User), by })
}

/// The job of an attempt that runs on this machine, and the job's user.
fn job_of(state: &State, machine: MachineKey, attempt: Token) -> Option<(JobId, &str)> {
    let alloc = state.allocs.get(state.index.node_by_key.get(&machine)?)?;
    let lease = state.leases.get(&attempt).filter(|_| alloc.leases.contains(&attempt))?;
    let job = lease.value.task.job;
    Some((job, state.user_name(state.jobs.get(&job)?.value.user)))
}
