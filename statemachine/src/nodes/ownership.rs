//! Who owns a node: the `owners` of every partition that selects it, with the tenants below them. There all other
//! tenants are *guests*. `jobs::preemption` gives owners their rights.

use crate::id::{NodeId, TenantId};
use crate::record::Partition;
use crate::state::State;

/// What a tenant is on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tenure {
    /// The node has no owner.
    Common,
    Owner,
    Guest,
}

impl State {
    fn owned_partitions(&self) -> impl Iterator<Item = &Partition> {
        self.meta.partitions.values().filter(|partition| !partition.owners.is_empty())
    }

    fn owns_partition(&self, tenant: TenantId, partition: &Partition) -> bool {
        self.tenant_chain(tenant).any(|(_, above)| partition.owners.contains(&above.name))
    }

    pub fn has_owned_partitions(&self) -> bool {
        self.owned_partitions().next().is_some()
    }

    pub fn owns_any_partition(&self, tenant: TenantId) -> bool {
        self.owned_partitions().any(|partition| self.owns_partition(tenant, partition))
    }

    pub fn tenure(&self, tenant: TenantId, node: NodeId) -> Tenure {
        let has_node = |it: &&Partition| self.nodes.get(&node).is_some_and(|node| it.constraint.holds(&node.value));
        let mut tenure = Tenure::Common;
        for partition in self.owned_partitions().filter(has_node) {
            if self.owns_partition(tenant, partition) {
                return Tenure::Owner;
            }
            tenure = Tenure::Guest;
        }
        tenure
    }
}
