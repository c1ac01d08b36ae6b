//! The agent's decisions about its stored copies of jobs' inputs, without I/O or clocks. Copies are known by the names
//! of their trees. Only a cluster below the latest feature level assigns new ones; pins have replaced them.

use std::collections::{BTreeMap, BTreeSet};

use proto::v1;

use crate::agent::files::versions::surplus::{Conditions, KEEP_MS};

const MAX_CONCURRENT_PULLS: usize = 2;

#[derive(Debug, PartialEq)]
pub enum InputAction {
    /// Ends with a call of [`InputCopies::finish`].
    Pull(v1::InputAssignment),
    Delete(String),
}

#[derive(Default)]
pub struct InputCopies {
    /// With the time since which no unfinished job has named each.
    stored: BTreeMap<String, Option<u64>>,
    pulling: BTreeSet<String>,
    failures: BTreeSet<String>,
}

impl InputCopies {
    pub fn new(stored: Vec<String>) -> Self {
        Self { stored: stored.into_iter().map(|name| (name, None)).collect(), ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.stored.is_empty()
    }

    pub fn report(&self) -> v1::InputReport {
        v1::InputReport {
            copies: self.stored.keys().cloned().collect(),
            failures: self.failures.iter().cloned().collect(),
        }
    }

    /// `needed_bytes` is the space to keep for checkpoints.
    pub fn end_sync(
        &mut self,
        sent: &v1::InputReport,
        reply: &v1::SyncCheckpointsReply,
        conditions: Conditions,
        needed_bytes: u64,
    ) -> Vec<InputAction> {
        self.failures.retain(|name| !sent.failures.contains(name));
        let mut actions = Vec::new();
        self.stored.retain(|name, surplus_since_ms| {
            if !reply.surplus_inputs.contains(name) {
                *surplus_since_ms = None;
                return true;
            }
            let expires_ms = surplus_since_ms.get_or_insert(conditions.now_ms).saturating_add(KEEP_MS);
            let is_kept = conditions.now_ms < expires_ms && conditions.spare_bytes > needed_bytes;
            if !is_kept {
                actions.push(InputAction::Delete(name.clone()));
            }
            is_kept
        });
        for assignment in &reply.input_assignments {
            let name = &assignment.name;
            let is_new = !self.stored.contains_key(name) && !self.failures.contains(name);
            if is_new && self.pulling.len() < MAX_CONCURRENT_PULLS && self.pulling.insert(name.clone()) {
                actions.push(InputAction::Pull(assignment.clone()));
            }
        }
        actions
    }

    /// Gives up the copies for which `is_removed` holds.
    pub fn remove(&mut self, is_removed: impl Fn(&str) -> bool) -> Vec<InputAction> {
        self.stored.extract_if(.., |name, _| is_removed(name)).map(|(name, _)| InputAction::Delete(name)).collect()
    }

    /// A sync is due afterwards.
    pub fn finish(&mut self, name: String, is_stored: bool) {
        self.pulling.remove(&name);
        if is_stored {
            self.stored.insert(name, None);
        } else {
            self.failures.insert(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_surplus_input_is_deleted_and_only_when_it_is_old_or_the_disk_is_low() {
        for (now_ms, spare_bytes, is_deleted) in [(KEEP_MS - 1, 11, false), (KEEP_MS, 11, true), (1, 10, true)] {
            let mut copies = InputCopies::new(vec!["needed".into(), "surplus".into()]);
            let reply = v1::SyncCheckpointsReply { surplus_inputs: vec!["surplus".into()], ..Default::default() };
            assert_eq!(copies.end_sync(&copies.report(), &reply, Conditions { now_ms: 0, spare_bytes: 11 }, 10), []);
            let actions = copies.end_sync(&copies.report(), &reply, Conditions { now_ms, spare_bytes }, 10);
            assert_eq!(actions, Vec::from_iter(is_deleted.then(|| InputAction::Delete("surplus".into()))));
        }
    }
}
