//! HoldRestore and ConfirmRestore: an admin says when a restored cluster may start jobs.
//!
//! A backup cannot know of nodes that joined after it, or for how long their leases last. So no job starts or is lent,
//! and no recovered result is committed, until an admin confirms that every node is connected or off. No unknown attempt
//! can be alive then, so the jobs' own `restore` holds end too.
//!
//! HoldRestore refuses CONFLICT unless a restore is being reconciled. ConfirmRestore refuses CONFLICT without the hold,
//! and while a node of the backup has neither reported nor been confirmed dead.

use planted::{Bug, planted};

use crate::auth::rbac::abbreviate_names;
use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::record::RestoreHold;
use crate::state::State;

pub(crate) fn hold(state: &mut State) -> Result<Reply, Rejection> {
    if state.meta.reconciliation.is_none() {
        return Err(Rejection::new(Code::Conflict, "the cluster has not just been restored"));
    }
    if !planted(Bug::RestoreHoldIgnored) {
        state.meta.restore_hold = RestoreHold::Unconfirmed;
    }
    DONE
}

pub(crate) fn confirm(state: &mut State) -> Result<Reply, Rejection> {
    if state.meta.restore_hold == RestoreHold::None {
        return Err(Rejection::new(Code::Conflict, "no restore awaits a confirmation"));
    }
    if state.awaited_nodes().next().is_some() {
        let nodes = abbreviate_names(state.awaited_nodes().map(|node| state.node_name(node)));
        return Err(Rejection::new(Code::Conflict, format!("these nodes have not reported: {nodes}")));
    }
    state.meta.restore_hold = RestoreHold::Confirmed;
    // The planner must look at the queue again, although no job has changed yet.
    state.meta.policy += 1;
    DONE
}

/// A confirmation covers one restore only. An unconfirmed hold stays, since its nodes are still unaccounted for.
pub(super) fn forget(state: &mut State) {
    if state.meta.restore_hold == RestoreHold::Confirmed {
        state.meta.restore_hold = RestoreHold::None;
    }
}

impl State {
    /// Whether no job may start, because no admin has confirmed the restore yet.
    pub fn is_restore_unconfirmed(&self) -> bool {
        self.meta.restore_hold == RestoreHold::Unconfirmed
    }
}
