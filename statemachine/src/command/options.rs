//! The payloads that change a waiting job's options and a reservation.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::NodeSelection;
use crate::encoding::extension::Extension;
use crate::nodes::network_domain::Topology;
use crate::record::{Counts, MailType};
use crate::text::{clip, utc};

/// The new value of an option of a waiting job. Each means what it does in a submission.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NewOption {
    /// Each node keeps its GPUs. A total of GPUs on an open number of nodes is split evenly.
    Nodes(u16),
    /// The command runs only on the first node, as a batch script must once it has several.
    Once,
    Nodelist(BTreeSet<String>),
    Exclude(BTreeSet<String>),
    Topology(Option<Topology>),
    MixTypes(bool),
    MinGpuMemMib(u64),
    MinBandwidthMbps(u32),
    /// Devices and licenses.
    Devices(Counts),
    Tenant(String),
    Reservation(String),
    BeginWallMs(i64),
    DeadlineWallMs(i64),
    KillGraceMs(u64),
    CheckpointSignal(u8),
    StallTimeoutMs(u64),
    StallStartupMs(u64),
    NoRequeue(bool),
    Retries(u16),
    RetryInitialMs(u64),
    RetryMultMilli(u32),
    RetryMaxMs(u64),
    RetryOnExit(Vec<u8>),
    MailTypes(BTreeSet<MailType>),
    MailUser(String),
    /// Needs feature level 7, like the next one.
    Partitions(Vec<String>),
    WaitForNodes(bool),
}

impl NewOption {
    /// For the audit log.
    pub(crate) fn audit_text(&self) -> String {
        let time = |ms: &i64| if *ms == 0 { "none".to_owned() } else { utc(*ms) };
        match self {
            Self::Nodes(nodes) => format!("nodes {nodes}"),
            Self::Once => "command on the first node".to_owned(),
            Self::Nodelist(names) => format!("node list {}", listed(names)),
            Self::Exclude(names) => format!("excluded nodes {}", listed(names)),
            Self::Topology(topology) => format!("topology {}", listed(topology)),
            Self::MixTypes(mixes) => format!("mixed GPU types {mixes}"),
            Self::MinGpuMemMib(mib) => format!("GPU memory {mib} MiB"),
            Self::MinBandwidthMbps(mbps) => format!("bandwidth {mbps} MB/s"),
            Self::Devices(counts) => format!("devices {}", listed(counts.iter().map(|(of, n)| format!("{of}:{n}")))),
            Self::Tenant(name) => format!("tenant \"{}\"", clip(name)),
            Self::Reservation(name) => format!("reservation \"{}\"", clip(name)),
            Self::BeginWallMs(ms) => format!("begin {}", time(ms)),
            Self::DeadlineWallMs(ms) => format!("deadline {}", time(ms)),
            Self::KillGraceMs(ms) => format!("kill grace {ms} ms"),
            Self::CheckpointSignal(signal) => format!("checkpoint signal {signal}"),
            Self::StallTimeoutMs(ms) => format!("stall timeout {ms} ms"),
            Self::StallStartupMs(ms) => format!("stall startup {ms} ms"),
            Self::NoRequeue(fails) => format!("no requeue {fails}"),
            Self::Retries(retries) => format!("retries {retries}"),
            Self::RetryInitialMs(ms) => format!("first retry delay {ms} ms"),
            Self::RetryMultMilli(milli) => format!("retry multiplier {milli}/1000"),
            Self::RetryMaxMs(ms) => format!("longest retry delay {ms} ms"),
            Self::RetryOnExit(codes) => format!("retry on {}", listed(codes)),
            Self::MailTypes(types) => format!("mail types {}", listed(types.iter().map(|it| it.name()))),
            // Addresses are visible only to the job's owners.
            Self::MailUser(_) => "mail recipients".to_owned(),
            Self::Partitions(names) => format!("partitions {}", listed(names)),
            Self::WaitForNodes(waits) => format!("wait for nodes {waits}"),
        }
    }

    pub(super) fn is_of_level_7(&self) -> bool {
        matches!(self, Self::Partitions(_) | Self::WaitForNodes(_))
    }
}

fn listed(all: impl IntoIterator<Item = impl ToString>) -> String {
    let words: Vec<String> = all.into_iter().map(|one| one.to_string()).collect();
    if words.is_empty() { "none".to_owned() } else { clip(&words.join(" ")) }
}

/// Changes a reservation. Absent fields keep their values; the others are as in [`super::CreateReservation`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetReservation {
    pub name: String,
    pub maintenance: Option<bool>,
    pub tenants: Option<Vec<String>>,
    pub users: Option<Vec<String>>,
    pub nodes: Option<NodeSelection>,
    pub start_wall_ms: Option<i64>,
    pub duration_ms: Option<u64>,
    pub requeue: Option<bool>,
    pub reason: Option<String>,
    /// In place of `duration_ms`: added to the present duration.
    #[serde(with = "Extension::<228>")]
    pub duration_change_ms: i64,
}
