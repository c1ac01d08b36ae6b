//! Ranks that crash when they lose a peer, and the invariant `faults_are_free`: no job fails or pays a retry because of
//! an injected fault.

use statemachine::TaskKey;
use statemachine::record::{AttemptRow, VerdictKind};

use crate::sim::coverage::PEER_LOST;
use crate::sim::event::{Event, Process};
use crate::sim::world::World;

impl World {
    /// A fault has killed a rank of this attempt. The others exit with 1: soon, as after a connection reset, or after the
    /// timeout of a collective.
    pub(crate) fn crash_peers(&mut self, token: u64) {
        let mut crashes = Vec::new();
        for (agent, machine) in self.machines.iter().enumerate() {
            for (key, _) in machine.shims.range((token, 0)..=(token, u32::MAX)) {
                crashes.push(Event::Process {
                    agent,
                    boot: machine.boot,
                    key: *key,
                    what: Process::Aborts { code: 1 },
                });
            }
        }
        for crash in crashes {
            let longest_us = self.rng.pick(&[5_000, 5_000_000]);
            let wait = self.rng.range(100, longest_us);
            self.after(wait, crash);
            self.sometimes.hit(PEER_LOST);
        }
    }

    /// An attempt is FAILED only if one of its ranks ran to the end of a failing script. `retries_bounded` checks that
    /// only failed attempts cost a retry.
    pub(crate) fn audit_blame(&mut self, at: usize, key: TaskKey) {
        let Some(task) = self.replicas[at].state.tasks.get(&key) else { return };
        let is_misjudged =
            |row: &&AttemptRow| row.verdict == VerdictKind::Failed && !self.audit.own_failures.contains(&row.token.0);
        if let Some(row) = task.value.attempts.iter().find(is_misjudged) {
            let text = format!(
                "token {} of job {} is FAILED ({}), but no rank failed by itself",
                row.token, key.job, row.text
            );
            self.violate("faults_are_free", text);
        }
    }
}
