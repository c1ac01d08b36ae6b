//! Decides when to probe the server of a job with `--ready`, and which outcomes to report. Pure.

use std::net::IpAddr;

use proto::v1::{self, ServerStatus};

const LOADING_INTERVAL_MS: u64 = 500;
const STEADY_INTERVAL_MS: u64 = 5_000;
/// Consecutive failed probes after which a listening server is reported as not ready.
const MAX_FAILED_PROBES: u32 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// With the address that the server listens on.
    Ready(IpAddr),
    /// Nothing listens on the port.
    Closed,
    /// A process outside the job listens on it.
    Foreign,
    /// The response had this HTTP status.
    Rejected(u16),
    Unresponsive,
    /// The probe got no response, but other requests did.
    Busy,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerMonitor {
    port: u16,
    /// `None` after an agent restart: the leader's view stands until the probes are conclusive.
    status: Option<ProbeOutcome>,
    failures: u32,
    /// `None` while a probe is in flight.
    probe_at: Option<u64>,
    /// Counts the changes of `status`.
    serial: u64,
    acked_serial: u64,
}

impl ServerMonitor {
    pub fn new(port: u16) -> Self {
        Self { status: Some(ProbeOutcome::Closed), serial: 1, ..Self::resumed(port) }
    }

    /// For an attempt that started under an earlier agent.
    pub fn resumed(port: u16) -> Self {
        Self { port, status: None, failures: 0, probe_at: Some(0), serial: 0, acked_serial: 0 }
    }

    pub(super) fn probe_at(&self) -> Option<u64> {
        self.probe_at
    }

    pub(super) fn begin_probe(&mut self) {
        self.probe_at = None;
    }

    pub(super) fn record(&mut self, outcome: ProbeOutcome, now: u64) {
        let is_conclusive = match outcome {
            ProbeOutcome::Ready(_) | ProbeOutcome::Closed | ProbeOutcome::Foreign => true,
            ProbeOutcome::Rejected(_) | ProbeOutcome::Unresponsive => self.failures + 1 >= MAX_FAILED_PROBES,
            ProbeOutcome::Busy => false,
        };
        self.failures = if is_conclusive || outcome == ProbeOutcome::Busy { 0 } else { self.failures + 1 };
        if is_conclusive && self.status != Some(outcome) {
            (self.status, self.serial) = (Some(outcome), self.serial + 1);
        }
        // Checking a foreign listener scans /proc each time.
        let is_steady = matches!(self.status, Some(ProbeOutcome::Ready(_) | ProbeOutcome::Foreign) | None);
        self.probe_at = Some(now + if is_steady { STEADY_INTERVAL_MS } else { LOADING_INTERVAL_MS });
    }

    /// The serial number of the status, if the leader lacks it.
    pub(super) fn unreported(&self) -> Option<u64> {
        (self.serial > self.acked_serial).then_some(self.serial)
    }

    pub(super) fn acknowledge(&mut self, serial: u64) {
        self.acked_serial = serial;
    }

    /// The cluster may have been restored, so each epoch gets a report.
    pub(super) fn begin_epoch(&mut self) {
        self.acked_serial = 0;
    }

    pub(super) fn report(&self) -> v1::ServerReport {
        let (status, http_status, ip) = match self.status {
            Some(ProbeOutcome::Ready(ip)) => (ServerStatus::Ready, 0, Some(ip).filter(|ip| !ip.is_unspecified())),
            Some(ProbeOutcome::Closed) | None => (ServerStatus::Closed, 0, None),
            Some(ProbeOutcome::Foreign) => (ServerStatus::Foreign, 0, None),
            Some(ProbeOutcome::Rejected(code)) => (ServerStatus::Rejected, code, None),
            Some(ProbeOutcome::Unresponsive | ProbeOutcome::Busy) => (ServerStatus::Unresponsive, 0, None),
        };
        v1::ServerReport {
            port: self.port.into(),
            serial: self.serial,
            status: status.into(),
            http_status: http_status.into(),
            ip: ip.map(|ip| ip.to_string()).unwrap_or_default(),
        }
    }
}
