//! Binds node names to machine keys in a secure cluster. A name belongs to the key that registered it until an operator
//! removes the node. An agent with the join token may take a name over: that token already confers admin rights, and a
//! diskless machine has a new key at each boot.

pub use crate::command::ShutOut;
use crate::command::{Code, RegisterNode, Rejection};
use crate::id::*;
use crate::record::RemovedMachine;
use crate::state::State;

/// Maximum number of machines removed over the cluster's lifetime.
const MAX_REMOVED_MACHINES: usize = 100_000;

impl State {
    /// Refuses a registration under a name that belongs to another machine.
    pub fn check_key(&self, register: &RegisterNode) -> Result<(), Rejection> {
        if let Some(removed) = self.removed_machines.get(&register.key) {
            return Err(Rejection::new(Code::MachineRemoved, removed.rejection_message()));
        }
        let owner = self.key_of(&register.name);
        if owner == MachineKey::NONE || owner == register.key || register.has_join_token {
            return Ok(());
        }
        let name = &register.name;
        let detail = format!(
            "the name {name:?} belongs to the machine that joined with it, and this one has another key. If that one was replaced or installed \
             anew, free its name: ares node remove {name}"
        );
        Err(Rejection::new(Code::IdentityConflict, detail))
    }

    /// The key to which the machine's name belongs.
    pub fn key_of(&self, name: &str) -> MachineKey {
        let node = self.index.node_by_name.get(name).and_then(|id| self.nodes.get(id));
        node.map_or(MachineKey::NONE, |node| node.value.key)
    }

    /// Binds the key to this node, and unbinds it from any previous one.
    pub(crate) fn bind_key(&mut self, id: NodeId, key: MachineKey) {
        if let Some(old) = self.nodes.get(&id).map(|node| node.value.key) {
            self.index.node_by_key.remove(&old);
        }
        if key == MachineKey::NONE {
            return;
        }
        if let Some(former) = self.index.node_by_key.insert(key, id) {
            self.nodes.update(&former, |node| node.value.key = MachineKey::NONE);
        }
    }

    /// Refuses one more removed machine beyond the limit.
    pub(crate) fn check_removals(&self) -> Result<(), Rejection> {
        if self.removed_machines.len() < MAX_REMOVED_MACHINES {
            return Ok(());
        }
        Err(Rejection::new(Code::Limit, format!("{MAX_REMOVED_MACHINES} machines were removed, which is the limit")))
    }

    /// From now on the cluster refuses the machine with this key.
    pub(crate) fn remove_machine(&mut self, key: MachineKey, machine: RemovedMachine) {
        if key == MachineKey::NONE {
            return;
        }
        if machine.is_replica {
            self.index.removed_replicas.insert(key);
        }
        if let Some(id) = self.index.node_by_key.remove(&key) {
            self.nodes.update(&id, |node| node.value.key = MachineKey::NONE);
        }
        self.removed_machines.insert(key, machine);
    }
}

impl RemovedMachine {
    /// The text of a refusal.
    pub fn rejection_message(&self) -> String {
        format!("{} was removed from this cluster, which refuses its certificate", self.name)
    }
}
