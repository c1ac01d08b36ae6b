//! ExtendLeases: raises the TTL of running attempts. A TTL never shrinks, since an agent may already count on it.
//! Guests keep theirs, on which their home relies.
//!
//! Refuses INVALID_SPEC. Emits the leases.

use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply};
use crate::id::Token;
use crate::record::{Lease, LeaseExtension};
use crate::state::State;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, tokens: &[Token], ttl_ms: u64) -> Result<Reply, Rejection> {
    if !state.meta.allows_lease(ttl_ms) {
        return Err(Rejection::new(Code::InvalidSpec, "a lease must be 10 s to 24 h, or unlimited"));
    }
    if state.meta.level >= 4 {
        let extension = LeaseExtension { ttl_ms, next_node: state.meta.next_node };
        state.meta.lease_extensions.current.merge(extension);
    }
    for token in tokens {
        let Some(lease) = state.leases.get(token).filter(|lease| state.is_extendable(&lease.value)) else { continue };
        state.change_job(ctx, lease.value.task.job, |state, _| {
            state.leases.update(token, |lease| lease.value.ttl_ms = lease.value.ttl_ms.max(ttl_ms));
        });
    }
    DONE
}

impl State {
    pub fn is_extendable(&self, lease: &Lease) -> bool {
        lease.verdict.is_none() && self.jobs.get(&lease.task.job).is_some_and(|job| job.value.origin().is_none())
    }
}
