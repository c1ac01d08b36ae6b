//! Tracks the changes to a desired set that its agent has not received yet. The cost of a change does not depend on the
//! node's number of leases.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1;
use proto::v1::leader_message::What;
use statemachine::{NodeId, State, Token};

use super::affected_nodes::Affected;
use super::desired_set::{GangCache, desired, desired_lease, has_begun};

#[derive(Clone, Debug, Default)]
pub struct DesiredDelta {
    /// The set without its leases; `None` before the first one.
    head: Option<v1::Desired>,
    leases: BTreeMap<u64, v1::DesiredLease>,
    begun: BTreeSet<u64>,
    /// The log index of the last message sent; `None` if the full set must be sent next.
    sent: Option<u64>,
    /// Tokens of the leases that have changed since.
    unsent: BTreeSet<u64>,
}

impl DesiredDelta {
    /// Updates the affected leases from `state`. `ending` is as for [`desired`].
    pub fn follow(
        &mut self,
        state: &State,
        id: NodeId,
        affected: &Affected,
        gangs: &mut GangCache,
        ending: impl Fn(Token) -> bool,
    ) {
        let Some(node) = state.nodes.get(&id).map(|node| &node.value) else { return };
        let is_known = self.head.as_ref().is_some_and(|head| head.epoch == node.epoch);
        let (Affected::Leases(tokens), true) = (affected, is_known) else {
            return desired(state, id, gangs, ending).into_iter().for_each(|set| self.replace(set));
        };
        for token in tokens {
            self.put(token.0, desired_lease(state, id, node, *token, gangs, ending(*token)));
            match has_begun(state, id, *token) {
                true => self.begun.insert(token.0),
                false => self.begun.remove(&token.0),
            };
        }
        self.head.iter_mut().for_each(|head| head.index = state.meta.applied.index);
    }

    pub(crate) fn replace(&mut self, mut set: v1::Desired) {
        if self.head.as_ref().is_none_or(|head| (head.incarnation, head.epoch) != (set.incarnation, set.epoch)) {
            self.sent = None;
        }
        let mut leases: BTreeMap<u64, _> = self.leases.keys().map(|token| (*token, None)).collect();
        leases.extend(std::mem::take(&mut set.leases).into_iter().map(|lease| (lease.token, Some(lease))));
        leases.into_iter().for_each(|(token, lease)| self.put(token, lease));
        self.begun = std::mem::take(&mut set.begun).into_iter().collect();
        self.head = Some(set);
    }

    fn put(&mut self, token: u64, lease: Option<v1::DesiredLease>) {
        if self.leases.get(&token) != lease.as_ref() {
            self.unsent.insert(token);
            match lease {
                Some(lease) => self.leases.insert(token, lease),
                None => self.leases.remove(&token),
            };
        }
    }

    pub fn has_news(&self) -> bool {
        self.head.is_some() && (self.sent.is_none() || !self.unsent.is_empty())
    }

    /// The message that brings the agent up to date.
    pub fn take(&mut self) -> Option<What> {
        let head = self.head.as_ref().filter(|_| self.has_news())?;
        let unsent = std::mem::take(&mut self.unsent);
        Some(match self.sent.replace(head.index) {
            Some(since) => What::Changes(v1::DesiredChanges {
                since,
                index: head.index,
                leases: unsent.iter().filter_map(|token| self.leases.get(token).cloned()).collect(),
                gone: unsent.iter().copied().filter(|token| !self.leases.contains_key(token)).collect(),
                begun: unsent.iter().copied().filter(|token| self.begun.contains(token)).collect(),
                bodies: Vec::new(),
            }),
            None => What::Desired(v1::Desired {
                leases: self.leases.values().cloned().collect(),
                begun: self.begun.iter().copied().collect(),
                ..head.clone()
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proto::desired::Mirror;

    use super::*;

    fn set(epoch: u64, index: u64, limits: &BTreeMap<u64, u64>) -> v1::Desired {
        let lease = |(token, limit_ms): (&u64, &u64)| v1::DesiredLease {
            token: *token,
            limit_ms: *limit_ms,
            ..Default::default()
        };
        v1::Desired { epoch, index, leases: limits.iter().map(lease).collect(), ..Default::default() }
    }

    #[test]
    fn a_change_to_one_lease_is_sent_as_a_delta() {
        let (mut offered, mut limits) = (DesiredDelta::default(), (0..500).map(|token| (token, 0)).collect());
        offered.replace(set(1, 1, &limits));
        assert!(matches!(offered.take(), Some(What::Desired(set)) if set.leases.len() == 500));
        offered.replace(set(1, 2, &limits));
        assert_eq!(offered.take(), None);
        limits.remove(&7);
        offered.replace(set(1, 3, &limits));
        let changes = v1::DesiredChanges { since: 1, index: 3, gone: vec![7], ..Default::default() };
        assert_eq!(offered.take(), Some(What::Changes(changes)));
    }

    proptest! {
        #[test]
        fn an_agent_gets_the_newest_desired_set_however_rarely_it_reads(
            steps in prop::collection::vec((1..3u64, prop::collection::btree_map(0..6u64, 0..2u64, 0..6), any::<bool>()), 1..20),
        ) {
            let (mut offered, mut mirror, mut has) = (DesiredDelta::default(), Mirror::default(), None);
            for (index, (epoch, limits, reads)) in (1..).zip(steps) {
                let set = set(epoch, index, &limits);
                offered.replace(set.clone());
                if reads {
                    if let Some(what) = offered.take() {
                        let Some(What::Desired(whole)) = mirror.whole(what) else { panic!("a gap") };
                        has = Some((whole.epoch, whole.leases));
                    }
                    prop_assert_eq!(&has, &Some((epoch, set.leases)));
                }
            }
        }
    }
}
