//! The server of an attempt with `--ready`.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Server {
    pub port: u16,
    pub readiness: Readiness,
    /// The address that it listens on, or its node's if it listens on all.
    pub host: String,
    /// Its node's name, if it listens only on loopback.
    pub loopback_node: Option<String>,
    /// Cluster time at which it last became ready or stopped being ready; before that, of the first report.
    pub since_ms: u64,
    /// It has been ready at some time in this attempt.
    pub was_ready: bool,
    /// The node's epoch and the serial number of the newest report.
    pub version: (u64, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// Nothing listens on the port.
    Closed,
    /// A process outside the job listens on it.
    Foreign,
    Unresponsive,
    /// The probe got this HTTP status.
    Rejected(u16),
    Ready,
    /// The agent has not reported since a restore.
    Unknown,
}
