//! Prometheus metrics of this replica and, on the leader, of the cluster. They need no quorum, since they matter most
//! when there is none.

mod accounts;
mod cluster;
mod gpus;
mod pending_reasons;
mod proxy;
mod text_format;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use proto::v1;
use rustix::process::{Resource, getrlimit};
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use super::Api;
use crate::leader::LeaderContext;
use crate::runtime::blocking;
use text_format::{Kind, Page};

/// Cluster metrics are cached for at least this long, and for `CACHE_TTL_FACTOR` times their collection time.
const MIN_CACHE_TTL: Duration = Duration::from_secs(1);
const CACHE_TTL_FACTOR: u32 = 20;
/// Open leases count up to the last entry or this long ago, since the next leader's clock may be behind this one's.
const OPEN_LEASE_LAG_MS: u64 = 10_000;

/// This process's counters and the cached cluster metrics. Clones share them.
#[derive(Clone, Default)]
pub(super) struct MetricsState(Arc<MetricsInner>);

#[derive(Default)]
struct MetricsInner {
    submissions: AtomicU64,
    /// Locked during collection, so that concurrent scrapes share the result.
    of_cluster: Mutex<Option<CachedMetrics>>,
    reasons: pending_reasons::ReasonCache,
}

struct CachedMetrics {
    text: String,
    /// The cache is valid only in this term, since another leader may have exported higher counts in between.
    term: u64,
    at: Instant,
    took: Duration,
}

impl MetricsState {
    pub(super) fn count_submission(&self) {
        self.0.submissions.fetch_add(1, Ordering::Relaxed);
    }
}

#[tonic::async_trait]
impl v1::metrics_server::Metrics for Api {
    async fn scrape(&self, request: Request<v1::ScrapeRequest>) -> Result<Response<v1::ScrapeReply>, Status> {
        if request.get_ref().gpus {
            return self.gpu_metrics(request.get_ref().page).await.map(Response::new);
        }
        let mut page = Page::default();
        self.write_replica_metrics(&mut page);
        proxy::write_metrics(&mut page, &self.proxy.traffic());
        let mut text = page.text();
        if let Some(context) = self.board.context() {
            let (figures, reasons) = tokio::join!(self.cluster_metrics(&context), self.reasons(&context));
            text.extend([figures?, reasons]);
        }
        Ok(Response::new(v1::ScrapeReply { text, next_page: 0 }))
    }
}

impl Api {
    fn write_replica_metrics(&self, page: &mut Page) {
        use Kind::{Counter, Gauge};
        let metrics = self.replica.metrics();
        let version = [([env!("CARGO_PKG_VERSION").to_owned()], 1.0)];
        page.labeled(Gauge, "ares_build_info", "The version of the program.", ["version"], version);
        let submitted = self.figures.0.submissions.load(Ordering::Relaxed);
        for (kind, name, help, value) in [
            (Gauge, "ares_raft_is_leader", "1 on the leader.", u64::from(self.replica.is_leader())),
            (
                Gauge,
                "ares_raft_knows_leader",
                "1 if the replica knows of a leader.",
                u64::from(metrics.leader.is_some()),
            ),
            (Gauge, "ares_raft_term", "Raft's term.", metrics.term),
            (Gauge, "ares_raft_last_index", "Index of the last log entry.", metrics.last_log_index),
            (Gauge, "ares_raft_committed_index", "Index of the last committed log entry.", metrics.committed_index),
            (Gauge, "ares_raft_applied_index", "Index of the last applied log entry.", metrics.applied_index),
            (Gauge, "ares_image_index", "Index of the last log entry flushed to the database.", metrics.image_index),
            (Gauge, "ares_disk_full", "1 while the disk is too full for the log.", u64::from(metrics.disk_full)),
            (
                Gauge,
                "ares_disk_free_bytes",
                "Free space for the replica's directory.",
                self.replica.disk_free().unwrap_or(0),
            ),
            (
                Gauge,
                "ares_backup_timestamp_seconds",
                "When ares backup rotate last verified a backup on this replica's host; 0 if never.",
                self.replica.last_backup_unix_s().unwrap_or(0),
            ),
            (
                Counter,
                "ares_submissions_total",
                "Jobs that this replica accepted as leader; an array counts once.",
                submitted,
            ),
            (
                Counter,
                "ares_slow_disk_refusals_total",
                "Writes rejected because the database lagged too far behind the log.",
                self.replica.proposer().refused_behind(),
            ),
        ] {
            page.scalar(kind, name, help, value as f64);
        }
        if let Ok(open) = std::fs::read_dir("/proc/self/fd") {
            page.scalar(Gauge, "process_open_fds", "Open file descriptors.", open.count() as f64);
        }
        if let Some(limit) = getrlimit(Resource::Nofile).current {
            page.scalar(Gauge, "process_max_fds", "The limit on open file descriptors.", limit as f64);
        }
        page.duration_histogram(
            "ares_plan_seconds",
            "Planner cycles that this replica ran as leader.",
            &self.board.plans,
        );
    }

    async fn cluster_metrics(&self, context: &LeaderContext) -> Result<String, Status> {
        let mut made = self.figures.0.of_cluster.lock().await;
        let term = context.leadership.term;
        let is_fresh = |made: &&CachedMetrics| {
            made.term == term && made.at.elapsed() <= MIN_CACHE_TTL.max(made.took * CACHE_TTL_FACTOR)
        };
        if let Some(made) = made.as_ref().filter(is_fresh) {
            return Ok(made.text.clone());
        }
        let written_ms = self.replica.with_state(|state| state.meta.real_ms());
        let state = self.state_now();
        let held_until_ms = written_ms.max(state.meta.real_ms().saturating_sub(OPEN_LEASE_LAG_MS));
        let silent_nodes = context.silent_nodes(&state);
        let loads = context.loads.readings(&silent_nodes);
        let mut page = Page::default();
        self.write_peer_metrics(&mut page);
        let mut cache = scheduling::Cache::with(&self.tables);
        let began = Instant::now();
        // Use a blocking thread, since there may be 100,000 jobs.
        let rendered = tokio::task::spawn_blocking(move || {
            cluster::write_metrics(&mut page, &state, &mut cache, &silent_nodes);
            accounts::write_metrics(&mut page, &state, held_until_ms);
            gpus::write_metrics(&mut page, &state, &loads);
            page.text()
        });
        let text = rendered.await.map_err(|error| Status::internal(format!("failed to collect metrics: {error}")))?;
        *made = Some(CachedMetrics { text: text.clone(), term, at: Instant::now(), took: began.elapsed() });
        Ok(text)
    }

    /// One page of per-GPU metrics; empty on followers.
    async fn gpu_metrics(&self, page: u64) -> Result<v1::ScrapeReply, Status> {
        let Some(context) = self.board.context() else { return Ok(v1::ScrapeReply::default()) };
        let state = self.replica.state();
        let loads = context.loads.readings(&context.silent_nodes(&state));
        let rendered = blocking(move || gpus::per_gpu_metrics(&state, &loads, page)).await;
        rendered.map_err(|error| Status::internal(format!("failed to collect metrics: {error}")))
    }

    /// The other replicas, as the leader sees them.
    fn write_peer_metrics(&self, page: &mut Page) {
        let (own, metrics) = (self.replica.id(), self.replica.metrics());
        let silent_ms = metrics.quorum_silent_ms.unwrap_or_default();
        let help = "Time since a majority of the replicas last answered the leader.";
        page.scalar(Kind::Gauge, "ares_raft_quorum_silent_seconds", help, silent_ms as f64 / 1_000.0);
        let others = metrics.members.into_iter().filter(|member| member.id != own);
        let lag = others.map(|member| {
            let lag = metrics.last_log_index.saturating_sub(member.matched_index);
            ([member.peer.api_addr], lag as f64)
        });
        let help = "Entries of the leader's log that another replica lacks.";
        page.labeled(Kind::Gauge, "ares_raft_lag_entries", help, ["replica"], lag);
    }
}
