//! Tells the processes of one agent from another's. A path cannot: two containers may each have their own directory at
//! the same one.

use std::path::Path;

use serde::{Deserialize, Serialize};

/// In the agent's directory: its machine ID, as hex digits.
pub const MACHINE_FILE: &str = "machine";

/// A checksum of the agent's machine ID, which itself must not appear on a command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AgentTag(pub u32);

impl AgentTag {
    pub fn new(machine: &[u8; 16]) -> Self {
        Self(crc32fast::hash(machine))
    }

    /// The tag of the agent with this directory.
    pub fn read(dir: &Path) -> Option<Self> {
        let text = std::fs::read_to_string(dir.join(MACHINE_FILE)).ok()?;
        Some(Self::new(&hex::FromHex::from_hex(text.trim()).ok()?))
    }
}
