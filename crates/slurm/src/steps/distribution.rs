//! `--distribution`: the order in which a step's nodes get their ranks.

use std::num::NonZeroU32;

use crate::error::SlurmError;
use crate::options::getopt::Line;

/// The nodes take turns, and each takes up to this many consecutive ranks.
#[derive(Clone, Copy, Debug)]
pub struct Distribution(NonZeroU32);

impl Distribution {
    pub const BLOCK: Self = Self(NonZeroU32::MAX);

    /// The methods for sockets and cores do not matter, since tasks are not pinned.
    pub fn from_line(line: &Line) -> Result<Self, SlurmError> {
        let text = line.value("distribution").unwrap_or_default().to_ascii_lowercase();
        let size = match text.split([':', ',']).next().unwrap_or_default() {
            method if "block".starts_with(method) || ["*", "nopack"].contains(&method) => return Ok(Self::BLOCK),
            "cyclic" => Some(NonZeroU32::MIN),
            "plane" => std::env::var("SLURM_DIST_PLANESIZE").ok().and_then(|size| size.parse().ok()),
            other => other.strip_prefix("plane=").and_then(|size| size.parse().ok()),
        };
        size.map(Self)
            .ok_or_else(|| SlurmError::new(format!("--distribution takes block, cyclic or plane=SIZE, not {text:?}")))
    }

    /// The turn in which a node takes its task with this local ID.
    pub fn round(self, local: u32) -> u32 {
        local / self.0
    }
}
