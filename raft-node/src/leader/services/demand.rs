//! The requests that the replicas' proxies report to the leader, outside the log.

use std::collections::BTreeMap;
use std::time::Duration;

use statemachine::JobId;

pub const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// While a replica's report is older than this, nothing is scaled down.
const STALE_AFTER_MS: u64 = 3_000;
/// A replica that has not reported for this long is ignored.
pub(super) const DEAD_AFTER_MS: u64 = 20_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DemandReport {
    /// The log index of the state by which the proxy routes, read before the counts.
    pub applied_index: u64,
    /// By service: the peak of held and active requests since the previous report.
    pub requests: BTreeMap<String, u32>,
    /// By instance: the requests in flight.
    pub active: BTreeMap<JobId, u32>,
}

#[derive(Clone, Debug, Default)]
pub struct Demand {
    /// Each replica's latest report and its time; before its first report, since when it is expected.
    replicas: BTreeMap<u64, (u64, Option<DemandReport>)>,
    /// When each service last had a request. A report can be superseded before the controller has seen it.
    used_ms: BTreeMap<String, u64>,
}

impl Demand {
    pub fn record(&mut self, replica: u64, report: DemandReport, now_ms: u64) {
        self.used_ms.retain(|_, used_ms| now_ms.saturating_sub(*used_ms) < DEAD_AFTER_MS);
        let used = report.requests.iter().filter(|(_, count)| **count > 0);
        self.used_ms.extend(used.map(|(name, _)| (name.clone(), now_ms)));
        self.replicas.insert(replica, (now_ms, Some(report)));
    }

    /// Awaits the first report of each of these replicas.
    pub fn expect(&mut self, replicas: impl IntoIterator<Item = u64>, now_ms: u64) {
        for replica in replicas {
            self.replicas.entry(replica).or_insert((now_ms, None));
        }
    }

    /// The service's held and active requests on all replicas.
    pub fn requests(&self, service: &str, now_ms: u64) -> u32 {
        let counts = self.live(now_ms).filter_map(|(_, report)| report?.requests.get(service));
        counts.copied().fold(0, u32::saturating_add)
    }

    pub fn active(&self, instance: JobId, now_ms: u64) -> u32 {
        let counts = self.live(now_ms).filter_map(|(_, report)| report?.active.get(&instance));
        counts.copied().fold(0, u32::saturating_add)
    }

    pub(super) fn used_ms(&self, service: &str) -> Option<u64> {
        self.used_ms.get(service).copied()
    }

    /// Whether low counts can be trusted.
    pub(super) fn is_complete(&self, now_ms: u64) -> bool {
        self.all_live(now_ms, |age_ms, _| age_ms < STALE_AFTER_MS)
    }

    /// Whether no replica uses, or will use, an instance that has been unroutable since this log index.
    pub(super) fn is_drained(&self, instance: JobId, index: u64, now_ms: u64) -> bool {
        self.all_live(now_ms, |_, report| report.applied_index >= index) && self.active(instance, now_ms) == 0
    }

    /// False without any report.
    fn all_live(&self, now_ms: u64, holds: impl Fn(u64, &DemandReport) -> bool) -> bool {
        let mut live = self.live(now_ms).peekable();
        live.peek().is_some() && live.all(|(age_ms, report)| report.is_some_and(|report| holds(age_ms, report)))
    }

    /// The reports of the live replicas, each with its age.
    fn live(&self, now_ms: u64) -> impl Iterator<Item = (u64, Option<&DemandReport>)> {
        let all = self.replicas.values().map(move |(at_ms, report)| (now_ms.saturating_sub(*at_ms), report.as_ref()));
        all.filter(|(age_ms, _)| *age_ms < DEAD_AFTER_MS)
    }
}
