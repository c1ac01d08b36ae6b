//! Groups the nodes that look alike to every request: the planner checks a shape once a group, not once a node.
//! The groups are kept from plan to plan, and only nodes that changed are examined again.
//!
//! Grouping ignores names, labels, accounts and allocated devices; `node_filter` handles selection by those. A node
//! with reserved parts forms its own group, since these affect some tasks and not others.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use statemachine::collections::table::Table;
use statemachine::nodes::fit::NodeCapacity;
use statemachine::nodes::network_domain::Level;
use statemachine::nodes::selector::Selector;
use statemachine::record::{Alloc, MILLI_PER_GPU, Node, NodeAdmin, Versioned};
use statemachine::spec::Shape;
use statemachine::tenants::quota::Amounts;
use statemachine::{GpuTypeId, JobId, NodeId, State, TaskKey};

use super::free_resources::PlanNodes;
use super::node_filter::{AllowedNodes, AttributeIndex, NodesByGroup};
use super::node_map::NodeMap;
use super::node_signature::{NodeSignature, ServiceState};
use crate::topology::racks::Racks;

/// Maximum number of selectors whose nodes are cached; at the limit all are dropped.
const MAX_CACHED_SELECTORS: usize = 1_024;
/// Maximum number of moves between groups that are remembered.
const MAX_TRACKED_MOVES: usize = 1_024;

/// The nodes with one signature. A group can become empty during a plan.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub signature: Arc<NodeSignature>,
    /// The only node of this group, if it has reserved parts.
    pub reserved: Option<NodeId>,
    pub nodes: BTreeSet<NodeId>,
    /// The same nodes by rack. Empty for a node with reserved parts: each cycle makes those groups anew.
    by_rack: BTreeMap<Option<usize>, BTreeSet<NodeId>>,
}

impl Group {
    fn enter(&mut self, rack: Option<usize>, id: NodeId) {
        self.nodes.insert(id);
        if self.reserved.is_none() {
            self.by_rack.entry(rack).or_default().insert(id);
        }
    }

    fn leave(&mut self, rack: Option<usize>, id: NodeId) {
        self.nodes.remove(&id);
        if let Some(beside) = self.by_rack.get_mut(&rack) {
            beside.remove(&id);
            // The last set keeps its allocation for the next node.
            if beside.is_empty() && self.by_rack.len() > 1 {
                self.by_rack.remove(&rack);
            }
        }
    }
}

/// The nodes of one group that a shape may use, at least one.
pub(crate) struct EquivalentNodes<'f> {
    /// Number of the group.
    pub number: usize,
    pub signature: &'f NodeSignature,
    pub nodes: Nodes<'f>,
}

/// In the order of their ids.
#[derive(Clone, Copy)]
pub(crate) enum Nodes<'f> {
    /// All but the listed ones.
    AllBut(&'f BTreeSet<NodeId>, &'f [NodeId]),
    Some(&'f [NodeId]),
}

impl<'f> Nodes<'f> {
    pub fn first(&self) -> Option<NodeId> {
        self.iter().next()
    }

    pub fn len(&self) -> usize {
        match self {
            Nodes::AllBut(nodes, out) => nodes.len() - out.len(),
            Nodes::Some(nodes) => nodes.len(),
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = NodeId> + 'f {
        let (all, out, some): (Option<&'f BTreeSet<NodeId>>, &'f [NodeId], &'f [NodeId]) = match *self {
            Nodes::AllBut(nodes, out) => (Some(nodes), out, &[]),
            Nodes::Some(nodes) => (None, &[], nodes),
        };
        let all = all.into_iter().flatten().filter(move |id| out.binary_search(id).is_err());
        all.chain(some).copied()
    }
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Fleet {
    nodes: Table<NodeId, Versioned<Node>>,
    allocs: Table<NodeId, Alloc>,
    claimed: BTreeSet<NodeId>,
    silent_nodes: BTreeSet<NodeId>,
    leases_per_node: u32,
    cpu_job_share_ppm: Option<u32>,
    clock_ms: u64,
    /// The nodes by the end of their probation, at which their signatures change.
    probation_ends: BTreeSet<(u64, NodeId)>,
    groups: Vec<Group>,
    /// Numbers of groups that had no node when the plan began, for reuse.
    spare: Vec<usize>,
    /// The groups of nodes without reserved parts.
    by_face: BTreeMap<Arc<NodeSignature>, usize>,
    /// The other groups, which last for one plan.
    reserved: Vec<usize>,
    /// The number of groups with nodes.
    len: usize,
    of_node: NodeMap<usize>,
    racks: Racks,
    /// Undo log: each node that the plan has regrouped, with its previous group.
    planned: Vec<(NodeId, usize)>,
    /// How far `PlanNodes::touched` was read.
    read: usize,
    /// Groups that got their first node during this plan, in order.
    populated: Vec<usize>,
    capacity: Amounts,
    /// By GPU type, the number of nodes that have some, in service or not.
    present: BTreeMap<GpuTypeId, u32>,
    /// Built when the first selector is evaluated.
    attribute_index: Option<AttributeIndex>,
    /// Cached selector results, each with the value of `moves` when it was computed.
    chosen: BTreeMap<Selector, (u64, AllowedNodes)>,
    /// How often nodes have changed their group.
    moves: u64,
    /// The groups of the last moves, in order; `None` = the node left all groups.
    entered: VecDeque<Option<usize>>,
    /// A version that increases when a node changes, joins, leaves or falls silent, or `cpu-job-share` changes.
    facts: u64,
}

impl Fleet {
    /// Brings the groups up to date with a state, before planning.
    pub fn begin(&mut self, state: &State, silent_nodes: &BTreeSet<NodeId>) {
        while let Some((id, before)) = self.planned.pop() {
            self.put(id, Some(before));
        }
        self.spare.append(&mut self.reserved);
        let mut changed: BTreeSet<NodeId> = self.silent_nodes.symmetric_difference(silent_nodes).copied().collect();
        changed.extend(state.allocs.changed_since(&self.allocs).copied());
        let claimed: BTreeSet<NodeId> = state.index.claims.iter().map(|(node, _)| *node).collect();
        changed.extend(self.claimed.iter().chain(&claimed).copied());
        let registered: Vec<NodeId> = state.nodes.changed_since(&self.nodes).copied().collect();
        for id in &registered {
            let before = self.nodes.get_arc(id);
            let now = state.nodes.get(id).map(|row| &row.value);
            self.count(before.as_ref().map(|row| &row.value), false);
            self.count(now, true);
            if let Some(attribute_index) = &mut self.attribute_index {
                before.iter().for_each(|row| attribute_index.leave(*id, &row.value));
                now.iter().for_each(|node| attribute_index.enter(*id, node));
            }
            if let Some(row) = &before {
                self.probation_ends.remove(&(row.value.probation.until_ms, *id));
            }
            self.probation_ends
                .extend(now.map(|node| (node.probation.until_ms, *id)).filter(|(end_ms, _)| *end_ms > 0));
            self.put(*id, None);
            self.racks.enter(*id, now.and_then(|node| node.domain(Level::Rack)));
        }
        let has_new_share = self.cpu_job_share_ppm != state.cpu_job_share_ppm();
        if !registered.is_empty() || self.silent_nodes != *silent_nodes || has_new_share {
            self.facts += 1;
        }
        self.cpu_job_share_ppm = state.cpu_job_share_ppm();
        let attributes_changed = |id: &NodeId| match (self.nodes.get(id), state.nodes.get(id)) {
            (Some(before), Some(now)) => {
                let (before, now) = (&before.value, &now.value);
                (&before.name, &before.labels, &before.lacks, &before.devices, &before.version, before.gpu_sizes())
                    != (&now.name, &now.labels, &now.lacks, &now.devices, &now.version, now.gpu_sizes())
            }
            _ => true,
        };
        if registered.iter().any(attributes_changed) {
            self.chosen.clear();
        }
        changed.extend(registered);
        // The cache may also be used for an older state.
        let (from_ms, to_ms) = (self.clock_ms.min(state.meta.clock_ms), self.clock_ms.max(state.meta.clock_ms));
        changed.extend(self.probation_ends.range((from_ms, NodeId(0))..=(to_ms, NodeId(u32::MAX))).map(|(_, id)| *id));
        self.clock_ms = state.meta.clock_ms;
        if self.leases_per_node != state.meta.settings.leases_per_node {
            changed.extend(state.nodes.iter().map(|(id, _)| *id));
        }
        self.leases_per_node = state.meta.settings.leases_per_node;
        (self.nodes, self.allocs) = (state.nodes.clone(), state.allocs.clone());
        (self.claimed, self.silent_nodes) = (claimed, silent_nodes.clone());
        for id in changed {
            let signature = state.nodes.get(&id).map(|node| signature_of(state, silent_nodes, id, &node.value));
            let number = signature.map(|signature| self.group_with(signature));
            self.put(id, number);
        }
        self.forget_empty();
        self.read = 0;
        self.populated.clear();
    }

    /// Regroups the nodes that the plan has touched since the last call.
    pub fn follow(&mut self, nodes: &PlanNodes<'_>) {
        let mut touched = nodes.touched[self.read..].to_vec();
        touched.sort_unstable();
        touched.dedup();
        self.read = nodes.touched.len();
        for id in touched {
            // A feasibility view has no allocations.
            let (Some(before), Some((node, alloc))) = (self.group_of(id), nodes.node(id)) else { continue };
            let signature = || {
                let is_full = !nodes.has_lease_left(id, TaskKey::only(JobId(0)));
                NodeSignature::new(nodes.state, node, alloc, service_of(node, nodes.silent_nodes, id), is_full)
            };
            let number = match nodes.changes_on(id) {
                (_, 0) => self.group_with(signature()),
                (0, _) => self.new_group(self.groups[before].signature.clone(), Some(id)),
                _ => self.new_group(Arc::new(signature()), Some(id)),
            };
            self.put(id, Some(number));
            self.planned.push((id, before));
        }
    }

    fn group_with(&mut self, signature: NodeSignature) -> usize {
        self.by_face.get(&signature).copied().unwrap_or_else(|| self.new_group(Arc::new(signature), None))
    }

    fn put(&mut self, id: NodeId, number: Option<usize>) {
        let before = match number {
            Some(number) => self.of_node.insert(id, number),
            None => self.of_node.remove(&id),
        };
        if before == number {
            return;
        }
        self.moves += 1;
        self.entered.push_back(number);
        if self.entered.len() > MAX_TRACKED_MOVES {
            self.entered.pop_front();
        }
        let rack = self.racks.rack_of(id);
        if let Some(before) = before {
            let group = &mut self.groups[before];
            group.leave(rack, id);
            self.len -= usize::from(group.nodes.is_empty());
            if group.signature.is_idle() {
                self.racks.count(rack, false);
            }
        }
        if let Some(number) = number {
            let group = &mut self.groups[number];
            if group.nodes.is_empty() {
                self.populated.push(number);
                self.len += 1;
            }
            group.enter(rack, id);
            if group.signature.is_idle() {
                self.racks.count(rack, true);
            }
        }
    }

    fn new_group(&mut self, signature: Arc<NodeSignature>, reserved: Option<NodeId>) -> usize {
        let number = self.spare.pop().unwrap_or(self.groups.len());
        match reserved {
            Some(_) => self.reserved.push(number),
            None => _ = self.by_face.insert(signature.clone(), number),
        }
        match self.groups.get_mut(number) {
            Some(group) => (group.signature, group.reserved) = (signature, reserved),
            None => self.groups.push(Group { signature, reserved, nodes: BTreeSet::new(), by_rack: BTreeMap::new() }),
        }
        number
    }

    fn forget_empty(&mut self) {
        let groups = &self.groups;
        self.by_face.retain(|_, number| {
            let stays = !groups[*number].nodes.is_empty();
            if !stays {
                self.spare.push(*number);
            }
            stays
        });
    }

    /// Adds a node's capacity to the totals, or subtracts it.
    fn count(&mut self, node: Option<&Node>, is_new: bool) {
        let Some(node) = node else { return };
        let total = NodeCapacity::from_node(node);
        let mut has = Amounts { cores: total.cores, mem_mib: total.mem_mib, ..Amounts::default() };
        node.gpus.iter().for_each(|gpu| *has.gpu_milli.entry(gpu.gpu_type).or_default() += MILLI_PER_GPU);
        let present: BTreeSet<GpuTypeId> =
            node.gpus.iter().filter(|gpu| gpu.is_present()).map(|gpu| gpu.gpu_type).collect();
        if is_new {
            self.capacity.add(&has);
            present.into_iter().for_each(|gpu_type| *self.present.entry(gpu_type).or_default() += 1);
            return;
        }
        self.capacity.take(&has);
        for gpu_type in present {
            if let Some(left) = self.present.get_mut(&gpu_type) {
                *left -= 1;
            }
        }
        self.present.retain(|_, nodes| *nodes > 0);
    }

    /// A version that changes with the nodes, but not with the jobs running on them.
    pub fn facts(&self) -> u64 {
        self.facts
    }

    /// Resources of all nodes, in service or not.
    pub fn capacity(&self) -> &Amounts {
        &self.capacity
    }

    /// Thousandths of healthy GPUs in service that are free and not reserved. The fleet must have followed the plan.
    pub fn free(&self, nodes: &PlanNodes<'_>) -> BTreeMap<GpuTypeId, u32> {
        let bar = nodes.bar_of_tasks(u64::MAX);
        let mut sums: BTreeMap<GpuTypeId, u32> = BTreeMap::new();
        for (_, group) in self.groups().filter(|(_, group)| group.signature.service == ServiceState::In) {
            let beside = group.reserved.and_then(|id| nodes.signature_at_bar(id, bar));
            let signature = beside.as_ref().unwrap_or(&group.signature);
            for kind in &signature.kinds {
                let shared: u32 = signature.remainders(kind).map(|rest| u32::from(rest.milli)).sum();
                let milli = kind.usable.count_ones() * MILLI_PER_GPU + shared;
                *sums.entry(kind.gpu_type).or_default() += milli * group.nodes.len() as u32;
            }
        }
        sums
    }

    /// GPU types that some node has.
    pub fn present(&self) -> impl Iterator<Item = GpuTypeId> + '_ {
        self.present.keys().copied()
    }

    pub fn machines(&self) -> usize {
        self.of_node.len()
    }

    /// Groups with nodes, in arbitrary order.
    pub fn groups(&self) -> impl Iterator<Item = (usize, &Group)> {
        self.groups.iter().enumerate().filter(|(_, group)| !group.nodes.is_empty())
    }

    /// Number of groups with nodes.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn group(&self, number: usize) -> &Group {
        &self.groups[number]
    }

    /// Picks a node of the group that satisfies `may_be`, in the rack with the fewest idle nodes. Also returns that
    /// count.
    pub fn first_of(&self, number: usize, may_be: &dyn Fn(&NodeId) -> bool) -> Option<(usize, NodeId)> {
        let group = &self.groups[number];
        if group.reserved.is_some() {
            let node = group.nodes.first().filter(|node| may_be(node))?;
            return Some((self.racks.idle(self.racks.rack_of(*node)), *node));
        }
        let racks = group.by_rack.iter();
        let first = |(rack, nodes): (&Option<usize>, &BTreeSet<NodeId>)| {
            nodes.iter().find(|node| may_be(node)).map(|node| (self.racks.idle(*rack), *node))
        };
        racks.filter_map(first).min()
    }

    /// How often nodes have changed their group.
    pub fn moves(&self) -> u64 {
        self.moves
    }

    /// The groups that nodes have entered since the counter was `moves`. `None` if that history is gone, or so long
    /// that checking all groups costs no more.
    pub fn entered_since(&self, moves: u64) -> Option<Vec<usize>> {
        let most = self.entered.len().min(self.groups.len());
        let new = usize::try_from(self.moves - moves).ok().filter(|new| *new <= most)?;
        let entered = self.entered.range(self.entered.len() - new..).copied().flatten();
        let is_there = |number: &usize| !self.groups[*number].nodes.is_empty();
        let mut numbers: Vec<usize> = entered.filter(is_there).collect();
        numbers.sort_unstable();
        numbers.dedup();
        Some(numbers)
    }

    /// Number of the node's group.
    pub fn group_of(&self, id: NodeId) -> Option<usize> {
        self.of_node.get(&id).copied()
    }

    pub fn populated(&self) -> &[usize] {
        &self.populated
    }

    /// The nodes that the selector allows.
    pub fn chosen(&mut self, selector: &Selector) -> AllowedNodes {
        let known = self.chosen.get(selector);
        if let Some((_, chosen)) = known.filter(|(at, _)| *at == self.moves) {
            return chosen.clone();
        }
        let (listed, is_deny_list) = match known {
            Some((_, chosen)) => (chosen.listed.clone(), chosen.is_deny_list),
            None => {
                let attribute_index = self.attribute_index.get_or_insert_with(|| AttributeIndex::new(&self.nodes));
                let (listed, is_deny_list) = attribute_index.choose(&self.nodes, selector);
                (Arc::new(listed), is_deny_list)
            }
        };
        let count = if is_deny_list { self.machines() - listed.len() } else { listed.len() };
        let grouped = Arc::new(self.grouped(&listed));
        let chosen = AllowedNodes { listed, is_deny_list, grouped, count };
        if self.chosen.len() >= MAX_CACHED_SELECTORS {
            self.chosen.clear();
        }
        self.chosen.insert(selector.clone(), (self.moves, chosen.clone()));
        chosen
    }

    /// The nodes that the shape selects; `None` if it selects none.
    pub fn chosen_by(&mut self, shape: &Shape) -> Option<AllowedNodes> {
        shape.node_selector.as_ref().map(|selector| self.chosen(selector))
    }

    /// How many nodes the shape's selection allows, and how many there are; `None` without a selection.
    pub fn allowed(&mut self, shape: &Shape) -> Option<(u32, u32)> {
        let count = |nodes: usize| u32::try_from(nodes).unwrap_or(u32::MAX);
        let allowed = self.chosen_by(shape)?.count;
        Some((count(allowed), count(self.machines())))
    }

    /// The cost in steps of scanning every group that the shape allows.
    pub fn scan_cost(&mut self, shape: &Shape) -> u64 {
        let Some(chosen) = self.chosen_by(shape) else { return self.len() as u64 };
        // Evaluating a selector is cheaper than scoring a group.
        let selector_cost = self.attribute_index.as_ref().map_or(0, AttributeIndex::len) / 8;
        (self.len() + chosen.listed.len() + selector_cost) as u64
    }

    /// The nodes of the job's reservation that its own selection allows; `None` if it names no reservation.
    pub fn in_window(&self, plan_nodes: &PlanNodes<'_>, chosen: Option<&AllowedNodes>) -> Option<AllowedNodes> {
        let nodes = plan_nodes.window_nodes()?.iter().copied();
        let listed: Vec<NodeId> = nodes.filter(|id| chosen.is_none_or(|chosen| chosen.allows(*id))).collect();
        let (count, grouped) = (listed.len(), Arc::new(self.grouped(&listed)));
        Some(AllowedNodes { listed: Arc::new(listed), is_deny_list: false, grouped, count })
    }

    fn grouped(&self, nodes: &[NodeId]) -> NodesByGroup {
        let mut grouped = NodesByGroup::new();
        for id in nodes {
            if let Some(number) = self.group_of(*id) {
                grouped.entry(number).or_default().push(*id);
            }
        }
        grouped
    }

    /// The groups of all nodes, or of those in `among`.
    pub fn alike<'f>(&'f self, among: Option<&'f AllowedNodes>) -> Vec<EquivalentNodes<'f>> {
        let alike = |number: usize, nodes| EquivalentNodes { number, signature: &self.groups[number].signature, nodes };
        let Some(chosen) = among else {
            let mut all = Vec::with_capacity(self.len);
            all.extend(self.groups().map(|(number, group)| alike(number, Nodes::AllBut(&group.nodes, &[]))));
            return all;
        };
        if !chosen.is_deny_list {
            return chosen.grouped.iter().map(|(number, nodes)| alike(*number, Nodes::Some(nodes))).collect();
        }
        let left = self.groups().filter_map(|(number, group)| {
            let out = chosen.grouped.get(&number).map(Vec::as_slice).unwrap_or_default();
            (out.len() < group.nodes.len()).then(|| alike(number, Nodes::AllBut(&group.nodes, out)))
        });
        left.collect()
    }
}

fn service_of(node: &Node, silent_nodes: &BTreeSet<NodeId>, id: NodeId) -> ServiceState {
    match node.admin {
        NodeAdmin::Out { .. } => ServiceState::Out,
        NodeAdmin::Ready if silent_nodes.contains(&id) => ServiceState::Silent,
        NodeAdmin::Ready => ServiceState::In,
    }
}

/// A node's signature in the state, before any planning.
fn signature_of(state: &State, silent_nodes: &BTreeSet<NodeId>, id: NodeId, node: &Node) -> NodeSignature {
    let nothing = Alloc::default();
    let alloc = state.allocs.get(&id).unwrap_or(&nothing);
    let is_full = !state.takes_lease(id, alloc.leases.len(), TaskKey::only(JobId(0)));
    NodeSignature::new(state, node, alloc, service_of(node, silent_nodes, id), is_full)
}
