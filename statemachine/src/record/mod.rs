//! The records of the replicated state, as they are stored: plain data that answers questions about itself.
//!
//! Nothing here imports the modules with the rules, which import these. The rules of a topic are in the module of its
//! name, such as `array`, and each command's are in `apply`.

mod accounting;
mod audit;
mod auth;
mod cause;
mod checkpoint;
pub(crate) mod event;
mod idle;
pub(crate) mod jobs;
mod loan;
mod meta;
pub(crate) mod nodes;
mod partner;
mod reconciliation;
mod removal;
mod rule;
mod service;
mod session;
pub mod spec;
mod tenant;
mod upload;
pub(crate) mod wording;

pub use accounting::*;
pub use audit::*;
pub use auth::*;
pub use cause::*;
pub use checkpoint::*;
pub use idle::*;
pub use jobs::array::*;
pub use jobs::attachments::*;
pub use jobs::history::*;
pub use jobs::job::*;
pub use jobs::lease::*;
pub use jobs::note::*;
pub use jobs::outcome::*;
pub use jobs::server::*;
pub use jobs::task::*;
pub use loan::*;
pub use meta::*;
pub use nodes::device::*;
pub use nodes::gpu_share::*;
pub use nodes::history::*;
pub use nodes::node::*;
pub use nodes::partition::*;
pub use nodes::reservation::*;
pub use partner::*;
pub use reconciliation::*;
pub use removal::*;
pub use rule::*;
use serde::{Deserialize, Serialize};
pub use service::*;
pub use session::*;
pub use spec::{Body, JobSpec, LoneTask, Parent, Run, SpecChange};
pub use tenant::*;
pub use upload::*;
pub use wording::{ACCESS_REVOKED, RELEASED, REMOVED, renamed_reason};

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

    /// All that a record may import from this crate.
    const BELOW: [&str; 4] = ["encoding", "id", "record", "settings"];

    #[test]
    fn record_modules_import_no_logic_modules() {
        check_imports(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src/record"));
    }

    fn check_imports(dir: &Path) {
        for file in std::fs::read_dir(dir).expect("the sources") {
            let path = file.expect("a file").path();
            if path.is_dir() {
                check_imports(&path);
                continue;
            }
            let text = std::fs::read_to_string(&path).expect("a source");
            for import in text.lines().filter_map(|line| line.strip_prefix("use crate::")) {
                let module = import.split("::").next().unwrap_or_default();
                assert!(BELOW.contains(&module), "{} imports {module}", path.display());
            }
        }
    }
}
