//! Invite adds an invitation and drops expired ones. Accept redeems one for a machine, which may repeat the call.
//!
//! Refuses LIMIT, CONFLICT (a secret that another invitation has), INVITATION_REFUSED.

use crate::command::context::DONE;
use crate::command::{Accept, Code, Invite, Rejection, Reply};
use crate::record::Invitation;
use crate::state::State;

/// Maximum number of invitations at a time.
const MAX_INVITATIONS: usize = 1_000;

pub(crate) fn invite(state: &mut State, invite: &Invite) -> Result<Reply, Rejection> {
    let (now_ms, open) = (state.meta.clock_ms, &state.meta.invitations);
    let live = open.iter().filter(|invitation| invitation.ends_ms > now_ms);
    if live.clone().count() >= MAX_INVITATIONS {
        return Err(Rejection::new(Code::Limit, format!("{MAX_INVITATIONS} invitations are open, which is the limit")));
    }
    if live.clone().any(|invitation| invitation.secret == invite.secret) {
        return Err(Rejection::new(Code::Conflict, "another invitation has this secret"));
    }
    let &Invite { secret, replica, lasts_ms } = invite;
    let new = Invitation { secret, replica, ends_ms: now_ms.saturating_add(lasts_ms), machine: None };
    state.meta.invitations = live.cloned().chain([new]).collect();
    DONE
}

pub(crate) fn accept(state: &mut State, accept: &Accept) -> Result<Reply, Rejection> {
    let refused = |why: &str| Err(Rejection::new(Code::InvitationRefused, why));
    let now_ms = state.meta.clock_ms;
    let found = state.meta.invitations.iter_mut().find(|invitation| invitation.secret == accept.secret);
    let Some(invitation) = found.filter(|invitation| invitation.ends_ms > now_ms) else {
        return refused("the invitation has expired, or it or the join token is not this cluster's");
    };
    if invitation.replica != accept.replica {
        return refused(if accept.replica {
            "the invitation is not for a replica"
        } else {
            "the invitation is for a replica"
        });
    }
    if invitation.machine.is_some_and(|machine| machine != accept.machine) {
        return refused("another machine has used the invitation");
    }
    invitation.machine = Some(accept.machine);
    DONE
}
