//! Uploads: the client's two commands before a submission, and the node's download before a launch.

use gpu_agent::agent::core::part::Container;
use gpu_agent::ipc::record::Failure;
use statemachine::Command;
use statemachine::record::StoredUpload;

use super::users::UserAction;
use super::versions::{AfterSync, VersionEvent};
use crate::sim::event::Event;
use crate::sim::world::World;

impl World {
    /// Takes the upload's next step. The submission is refused and repeated until the archive is durable.
    pub(super) fn advance_upload(&mut self, user: &'static str, digest: String) {
        let Some(leader) = self.raft.leader else { return };
        let command = match self.replicas[leader].state.uploads.get(&StoredUpload::key(user, &digest)) {
            None => Command::ReserveUpload { digest, size: 1 << 20 },
            Some(stored) => Command::ConfirmUpload { digest, serial: stored.serial },
        };
        self.wish_after(1, UserAction::As(user, Box::new(command)));
    }

    /// Some downloads outlast the start timeout and the lease.
    pub(super) fn download(&mut self, agent: usize, token: u64, restores: bool) {
        let (process_epoch, duration_us) =
            (self.nodes[agent].process_epoch, self.rng.pick(&[5_000, 5_000, 800_000, 20_000_000]));
        let result = match self.nodes[agent].bad_until > self.now {
            true => Container::Failed(Failure::node_fault("the disk is full".to_owned())),
            false => Container::Unneeded,
        };
        for (wait, container) in [(1_000, Container::Fetching), (duration_us, result)] {
            if restores && matches!(container, Container::Unneeded) {
                return self.version_after(
                    wait,
                    agent,
                    VersionEvent::Sync(Some(AfterSync::Restore { token, tries: 1 })),
                );
            }
            let event = Box::new(gpu_agent::agent::core::Event::Container { token, container });
            self.after(wait, Event::Agent { agent, process_epoch, event });
        }
    }
}
