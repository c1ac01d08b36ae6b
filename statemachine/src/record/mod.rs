//! The records of the replicated state, as they are stored: plain data that answers questions about itself.
//!
//! Nothing here imports the modules with the rules, which import these. The rules of a topic are in the module of its
//! name, such as `array`, and each command's are in `apply`.

mod array;
mod attached;
mod audit;
mod client;
mod device;
pub(crate) mod event;
mod invitation;
mod job;
mod lease;
mod ledger;
mod loan;
mod meta;
mod node;
mod partition;
mod partner;
mod past;
mod person;
mod reconciliation;
mod reservation;
pub(crate) mod runs;
pub(crate) mod selector;
pub mod spec;
mod task;
mod tenant;
pub(crate) mod topology;
pub(crate) mod view;

pub use array::*;
pub use attached::*;
pub use audit::*;
pub use client::*;
pub use device::*;
pub use invitation::*;
pub use job::*;
pub use lease::*;
pub use ledger::*;
pub use loan::*;
pub use meta::*;
pub use node::*;
pub use partition::*;
pub use partner::*;
pub use past::*;
pub use person::*;
pub use reconciliation::*;
pub use reservation::*;
use serde::{Deserialize, Serialize};
pub use spec::{Body, SpecChange, JobSpec};
pub use task::*;
pub use tenant::*;

use crate::id::Revision;

/// A record with the revisions that its key in the keyspace shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Versioned<T> {
    pub create_rev: Revision,
    pub mod_rev: Revision,
    pub version: u32,
    pub value: T,
}

impl<T> Versioned<T> {
    pub fn new(rev: Revision, value: T) -> Self {
        Self { create_rev: rev, mod_rev: rev, version: 1, value }
    }

    /// Counts a change that the keyspace shows; several changes in one revision count once.
    pub(crate) fn bump(&mut self, rev: Revision) {
        if self.mod_rev != rev {
            self.mod_rev = rev;
            self.version = self.version.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    /// All that a record may import from the rest of the crate.
    const BELOW: [&str; 3] = ["encoding", "id", "settings"];

    #[test]
    fn records_import_no_rules() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/record");
        for file in std::fs::read_dir(dir).expect("the sources") {
            let path = file.expect("a file").path();
            let text = std::fs::read_to_string(&path).expect("a source");
            for import in text.lines().filter_map(|line| line.strip_prefix("use crate::")) {
                let module = import.split("::").next().unwrap_or_default();
                assert!(BELOW.contains(&module), "{} imports {module}", path.display());
            }
        }
    }
}
