//! Ranks that crash when they lose a peer.

use crate::sim::coverage::PEER_LOST;
use crate::sim::event::{Event, Process};
use crate::sim::world::World;

impl World {
    /// A fault has killed a rank of this attempt. The others exit with 1: soon, as after a connection reset, or after the
    /// timeout of a collective.
    pub(crate) fn crash_peers(&mut self, token: u64, cause: &'static str) {
        self.truth(token).crashed_by.insert(cause);
        self.audit.truth.entry(token).or_default().crashed_us.get_or_insert(self.now);
        let mut crashes = Vec::new();
        for (agent, node) in self.nodes.iter().enumerate() {
            for (key, _) in
                node.shims.range((token, 0)..=(token, u32::MAX)).filter(|(_, shim)| !shim.script.is_holder())
            {
                crashes.push(Event::Process { agent, boot: node.boot, key: *key, what: Process::Aborts { code: 1 } });
            }
        }
        for crash in crashes {
            let longest_us = self.rng.pick(&[5_000, 5_000_000]);
            let wait = self.rng.range(100, longest_us);
            self.after(wait, crash);
            self.sometimes.hit(PEER_LOST);
        }
    }
}
