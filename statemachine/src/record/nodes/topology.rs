//! How close together a job wants its nodes. `network_domain` has the rules.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Level {
    Block,
    Rack,
    Switch,
}

impl Level {
    /// Outermost first.
    pub const ALL: [Level; 3] = [Level::Block, Level::Rack, Level::Switch];

    /// The label that names a node's domain.
    pub fn name(self) -> &'static str {
        match self {
            Level::Block => "block",
            Level::Rack => "rack",
            Level::Switch => "switch",
        }
    }
}

/// How close together a job wants its nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Topology {
    pub level: Level,
    /// Whether the gang must be in one domain of the level; otherwise it is if a domain has room.
    pub required: bool,
}

impl fmt::Display for Topology {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.level.name(), if self.required { "require" } else { "prefer" })
    }
}

impl FromStr for Topology {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once(':').and_then(|(level, how)| {
            let level = Level::ALL.into_iter().find(|known| known.name() == level)?;
            let required = [("require", true), ("prefer", false)].into_iter().find(|(word, _)| *word == how)?.1;
            Some(Self { level, required })
        });
        parts.ok_or_else(|| {
            let levels = Level::ALL.map(Level::name).join(", ");
            format!("{text:?}; LEVEL:require or LEVEL:prefer, where LEVEL is one of {levels}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topology_parsing_round_trips_and_rejects_invalid_text() {
        for level in Level::ALL {
            for required in [false, true] {
                let topology = Topology { level, required };
                assert_eq!(topology.to_string().parse(), Ok(topology));
            }
        }
        for wrong in ["", "rack", "rack:", "rack:required", "row:prefer", ":require", "rack:require:x"] {
            let error = wrong.parse::<Topology>().unwrap_err();
            assert!(error.contains(&format!("{wrong:?}")) && error.contains("block, rack, switch"), "{error}");
        }
    }
}
