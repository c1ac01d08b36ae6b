//! ShutOut: the cluster refuses a machine's certificate from now on. A node stays until the leases of its attempts are
//! over, and then leaves the lists; its name is free at once. A replica has left the group before.
//!
//! Refuses NOT_FOUND, CONFLICT (a machine without a certificate), LIMIT. Emits the node.

use crate::command::context::{Ctx, DONE, unknown_node};
use crate::command::{Code, Rejection, Reply, ShutOut};
use crate::id::*;
use crate::record::*;
use crate::state::State;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, what: &ShutOut) -> Result<Reply, Rejection> {
    match what {
        ShutOut::Node(id) => node(state, ctx, *id),
        ShutOut::Replica { id, key } => {
            state.check_removals()?;
            state.remove_machine(*key, RemovedMachine { name: format!("replica {id}"), is_replica: true });
            DONE
        }
    }
}

fn node(state: &mut State, ctx: &mut Ctx<'_>, id: NodeId) -> Result<Reply, Rejection> {
    let node = &state.nodes.get(&id).ok_or_else(|| unknown_node(id))?.value;
    let (name, key) = (node.name.clone(), node.key);
    if key == MachineKey::NONE {
        let detail = format!("{name} has no certificate to revoke: stop its agent, then remove it");
        return Err(Rejection::new(Code::Conflict, detail));
    }
    state.check_removals()?;
    state.remove_machine(key, RemovedMachine { name, is_replica: false });
    state.set_admin(id, state.out_of_service(OutCause::Revoked, ACCESS_REVOKED));
    state.show_node(ctx, id);
    DONE
}
