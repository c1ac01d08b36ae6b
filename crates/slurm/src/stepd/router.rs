//! srun's part of the PMI exchange, without I/O: it completes fences, routes lookups, and aborts a step that would
//! otherwise wait forever.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::mpi::World;
use crate::mpi::messages::{Group, Message};

const PMIX_ERR_NOT_FOUND: i32 = -46;

/// Sends a message and its payload to a node.
type Output<'a> = &'a mut dyn FnMut(usize, &Message, &[u8]);
/// A node's request IDs and payloads for the fences of one group, oldest first.
type Arrivals = VecDeque<(u32, Vec<u8>)>;

struct Lookup {
    requester: usize,
    request_id: u32,
    target: usize,
}

pub struct Router {
    world: World,
    fences: BTreeMap<Group, BTreeMap<usize, Arrivals>>,
    lookups: BTreeMap<u32, Lookup>,
    next_id: u32,
    /// Nodes whose daemon has exited.
    closed: BTreeSet<usize>,
    uses_mpi: bool,
    never_initialized: Option<u32>,
    /// The exit code and reason, once the step is aborted.
    pub aborted: Option<(u8, String)>,
}

impl Router {
    pub fn new(world: World) -> Self {
        let (fences, lookups, closed) = Default::default();
        Self { world, fences, lookups, next_id: 0, closed, uses_mpi: false, never_initialized: None, aborted: None }
    }

    pub fn receive(&mut self, node: usize, message: Message, payload: Vec<u8>, send: Output<'_>) {
        match message {
            Message::Ready { .. } => {}
            Message::Initialized => self.uses_mpi = true,
            Message::NeverInitialized { rank } => self.never_initialized = Some(rank),
            Message::Abort { code, reason } => self.abort(code, reason, send),
            Message::Fence { id, group } => {
                let members = |group: &Group| {
                    let nodes: Vec<usize> = match group {
                        Group::Ranks(ranks) => ranks.iter().filter_map(|rank| self.world.node_of(*rank)).collect(),
                        Group::Pmi | Group::Pmix => (0..self.world.nodes.len()).collect(),
                    };
                    nodes.into_iter().map(|node| (node, Arrivals::new())).collect()
                };
                self.fences.entry(group).or_insert_with_key(members).entry(node).or_default().push_back((id, payload));
                self.complete_fences(send);
            }
            Message::Lookup { id, rank } => match self.world.node_of(rank) {
                Some(target) if !self.closed.contains(&target) => {
                    self.next_id = self.next_id.wrapping_add(1);
                    self.lookups.insert(self.next_id, Lookup { requester: node, request_id: id, target });
                    send(target, &Message::Lookup { id: self.next_id, rank }, &[]);
                }
                _ => send(node, &Message::Response { id, status: PMIX_ERR_NOT_FOUND }, &[]),
            },
            Message::Response { id, status } => {
                if let Some(lookup) = self.lookups.remove(&id) {
                    send(lookup.requester, &Message::Response { id: lookup.request_id, status }, &payload);
                }
            }
        }
        if let Some(rank) = self.never_initialized.filter(|_| self.uses_mpi) {
            self.abort(1, format!("task {rank} exited before MPI_Init, where other tasks wait for it"), send);
        }
    }

    /// A node's daemon has exited.
    pub fn close(&mut self, node: usize, send: Output<'_>) {
        self.closed.insert(node);
        for lookup in self.lookups.values().filter(|lookup| lookup.target == node) {
            send(lookup.requester, &Message::Response { id: lookup.request_id, status: PMIX_ERR_NOT_FOUND }, &[]);
        }
        self.complete_fences(send);
    }

    fn complete_fences(&mut self, send: Output<'_>) {
        for (group, mut members) in std::mem::take(&mut self.fences) {
            let missing: Vec<usize> = members.keys().copied().filter(|node| members[node].is_empty()).collect();
            if missing.is_empty() {
                let (ids, payloads): (Vec<_>, Vec<_>) = members.values_mut().filter_map(Arrivals::pop_front).unzip();
                let all = payloads.concat();
                members.keys().zip(ids).for_each(|(node, id)| send(*node, &Message::Response { id, status: 0 }, &all));
            } else if missing.iter().all(|node| self.closed.contains(node)) {
                // Not sooner: a task that has yet to arrive may be writing a checkpoint.
                let name = &self.world.nodes[missing[0]].name;
                self.abort(1, format!("MPI waits for the tasks on {name}, which are gone"), send);
            }
            if members.values().any(|arrivals| !arrivals.is_empty()) {
                self.fences.insert(group, members);
            }
        }
    }

    fn abort(&mut self, code: u8, reason: String, send: Output<'_>) {
        if self.aborted.is_none() {
            let message = Message::Abort { code, reason: reason.clone() };
            (0..self.world.nodes.len()).for_each(|node| send(node, &message, &[]));
            self.aborted = Some((code, reason));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn router() -> Router {
        Router::new(World::with_ranks(&[&[0, 1], &[2], &[3]]))
    }

    fn receive(router: &mut Router, node: usize, message: Message, payload: &str) -> Vec<(usize, Message, Vec<u8>)> {
        let mut sent = Vec::new();
        router.receive(node, message, payload.into(), &mut |to, message, data| {
            sent.push((to, message.clone(), data.to_vec()))
        });
        sent
    }

    #[test]
    fn mpi_fences_complete_in_order_once_every_node_of_the_group_has_joined() {
        let (router, fence) = (&mut router(), |id| Message::Fence { id, group: Group::Ranks([1, 3].into()) });
        let response = |node, id, data: &str| (node, Message::Response { id, status: 0 }, Vec::from(data));
        assert_eq!(receive(router, 2, fence(7), "a"), []);
        assert_eq!(receive(router, 2, fence(8), "b"), []);
        assert_eq!(receive(router, 0, fence(1), "c"), [response(0, 1, "ca"), response(2, 7, "ca")]);
        assert_eq!(receive(router, 0, fence(2), "d"), [response(0, 2, "db"), response(2, 8, "db")]);
    }

    #[test]
    fn a_lost_node_aborts_the_step_only_when_all_others_wait() {
        let (router, fence) = (&mut router(), Message::Fence { id: 0, group: Group::Pmix });
        router.close(1, &mut |_, message, _| panic!("sent {message:?}"));
        assert_eq!(receive(router, 0, fence.clone(), ""), []);
        assert_eq!(receive(router, 2, fence, "").len(), 3);
        assert_eq!(router.aborted, Some((1, "MPI waits for the tasks on n1, which are gone".into())));
    }
}
