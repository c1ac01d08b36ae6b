//! Records of the audit log.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A record, as in `ares audit -o json`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct AuditRecord {
    pub number: u64,
    #[schemars(extend("format" = "date-time"))]
    pub time: String,
    /// Who made the change: a user, `agent` for a node's agent, or `ares` for the cluster itself.
    pub user: String,
    pub subject: String,
    pub change: String,
    /// For a change of nodes that no operator made: each node, with the jobs that it hit there.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, Vec<u64>>,
    /// The SHA-256 of the previous record's line.
    pub before: String,
}

impl AuditRecord {
    pub fn parse(line: &str) -> Option<Self> {
        serde_json::from_str(line).ok()
    }

    /// 0 if the time is invalid.
    pub fn unix_ms(&self) -> i64 {
        self.time.parse::<jiff::Timestamp>().map_or(0, |time| time.as_millisecond())
    }

    /// The jobs that the change hit on this node, or else on all its nodes.
    pub fn jobs(&self, node: Option<&str>) -> Vec<u64> {
        let nodes = self.nodes.iter().filter(|(name, _)| node.is_none_or(|node| node == *name));
        let mut jobs: Vec<u64> = nodes.flat_map(|(_, jobs)| jobs).copied().collect();
        jobs.sort_unstable();
        jobs.dedup();
        jobs
    }
}
