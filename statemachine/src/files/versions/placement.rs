//! Which nodes may store a job's files. From level 5 on, the leader chooses among them, and `apply` checks its choice.

use serde::{Deserialize, Serialize};

use super::COPIES;
use crate::id::{JobId, NodeId};
use crate::record::{CheckpointSet, Job, NodeAdmin, NodeFilter, Shard, VersionId};
use crate::state::State;

/// The leader's decision about the copies of one shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyPlacement {
    pub job: JobId,
    pub version: VersionId,
    pub index: u32,
    /// The node that is to make the next copy; `None` = no copy is to be made.
    pub target: Option<NodeId>,
    /// Holders whose copies become surplus.
    pub released: Vec<NodeId>,
}

impl Job {
    /// The nodes that may store the job's files.
    pub fn node_filter(&self) -> NodeFilter {
        let Some(selector) = self.spec.shape.node_selector.as_ref() else { return NodeFilter::default() };
        NodeFilter {
            constraint: selector.constraint.clone(),
            only: selector.only.clone(),
            without: selector.without.clone(),
            persist: selector.persist,
            partitions: selector.partitions.clone(),
        }
    }
}

impl State {
    /// `None` if neither the job nor its array is in memory.
    pub fn node_filter(&self, job: JobId) -> Option<NodeFilter> {
        let record = self.jobs.get(&job).or_else(|| self.jobs.get(&self.unstarted_task(job)?.0))?;
        Some(record.value.node_filter())
    }

    /// The filter of an unfinished reader of the same user, if the set's own allows no second copy and that one does. The
    /// files go to the reader's nodes anyway, and must outlive a node that their job was tied to.
    pub(super) fn filter_of_reader(&self, key: JobId, set: &CheckpointSet) -> Option<NodeFilter> {
        let job = set.job(key);
        let mut readers = self.index.inputs.range((job, JobId(0))..=(job, JobId(u64::MAX))).peekable();
        if readers.peek().is_none() || self.may_still_run(key) || self.required_copies(set) == COPIES {
            return None;
        }
        let readers = readers.filter_map(|(_, reader)| Some(&self.jobs.get(reader)?.value));
        let own = readers.filter(|reader| reader.ended.is_none() && self.user_name(reader.user) == set.user);
        own.map(Job::node_filter).find(|filter| self.possible_copies(Some(filter), &set.user) == COPIES)
    }

    /// Whether the node may receive the files of a job that has this filter and this user.
    pub fn may_store(&self, filter: Option<&NodeFilter>, user: &str, node: NodeId) -> bool {
        let Some((filter, node)) = filter.zip(self.nodes.get(&node).map(|node| &node.value)) else { return false };
        let is_listed = filter.only.is_empty() || filter.only.contains(&node.name);
        let is_capable = !filter.persist || !node.has_agent_before_0_5();
        is_listed
            && is_capable
            && !filter.without.contains(&node.name)
            && filter.constraint.holds(node)
            && filter.partitions.allows(node)
            && !node.lacks.contains(user)
    }

    /// Whether the node could pull the shard now, if it is allowed to.
    pub fn can_pull(&self, shard: &Shard, node: NodeId) -> bool {
        self.serves_checkpoints(node)
            && !shard.holders.contains(&node)
            && !shard.failed.contains(&node)
            && shard.holders.iter().any(|holder| self.serves_checkpoints(*holder))
    }

    /// Whether the node has shards of these files, no unfinished job needs them, and another reachable node has each.
    /// That node must be in service, since a drained one may be switched off on account of this copy.
    pub fn is_second_copy(&self, key: JobId, set: &CheckpointSet, node: NodeId) -> bool {
        let [version] = set.versions.as_slice() else { return false };
        let mut held = version.shards.iter().filter(|shard| shard.holders.contains(&node)).peekable();
        let is_in_service = |id: &NodeId| self.nodes.get(id).is_some_and(|it| it.value.admin == NodeAdmin::Ready);
        let is_other = |holder: &NodeId| *holder != node && self.serves_checkpoints(*holder) && is_in_service(holder);
        // The holders in a backup may be wrong.
        let is_settled = version.was_durable && !version.is_recovered;
        is_settled
            && !self.is_set_in_use(key, set)
            && held.peek().is_some()
            && held.all(|shard| shard.holders.iter().any(is_other))
    }

    /// Enters a decision into the set. Reconciling the set afterwards drops a target that is not valid.
    pub(crate) fn place_copy(&self, set: &mut CheckpointSet, placement: &CopyPlacement) {
        let Some(version) = set.versions.iter_mut().find(|version| version.id == placement.version) else {
            return;
        };
        let may_release = version.was_durable && !version.is_recovered;
        let Some(shard) = version.shards.get_mut(placement.index as usize).filter(|it| it.content.is_sealed()) else {
            return;
        };
        shard.target = placement.target;
        let remaining = shard.holders.iter().filter(|node| !placement.released.contains(node));
        if may_release && remaining.filter(|node| self.serves_checkpoints(**node)).count() >= COPIES {
            shard.holders.retain(|node| !placement.released.contains(node));
        }
    }
}
