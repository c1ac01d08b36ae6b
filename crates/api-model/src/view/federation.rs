//! Partner clusters and their start estimates.

use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use super::format::{non_empty, non_zero, time};

/// The counts are null for a partner that has never responded.
#[derive(Serialize)]
pub struct KnownCluster {
    pub name: Option<String>,
    pub id: String,
    pub region: Option<String>,
    pub state: String,
    pub heard_ms: Option<u64>,
    pub trouble: Option<String>,
    pub data: Vec<String>,
    pub takes_guests: Option<bool>,
    pub lent: u64,
    pub guests: u64,
    pub guest_account: Option<String>,
    pub guest_tenant: Option<String>,
    pub leaving: bool,
    pub addresses: Vec<String>,
    pub gpus: Option<Vec<GpuStock>>,
    pub running_jobs: Option<u64>,
    pub waiting_jobs: Option<u64>,
}

impl KnownCluster {
    pub fn new(known: &v1::KnownCluster) -> Self {
        let summary = known.summary.clone().unwrap_or_default();
        Self {
            name: non_empty(&summary.name),
            id: summary.cluster_id.clone(),
            region: non_empty(&summary.region),
            state: known.state.clone(),
            heard_ms: known.heard_ms,
            trouble: non_empty(&known.trouble),
            data: summary.data.clone(),
            takes_guests: known.heard_ms.filter(|_| known.state != "HERE").map(|_| summary.takes_guests),
            lent: known.lent,
            guests: known.guests,
            guest_account: non_empty(&known.account),
            guest_tenant: non_empty(&known.tenant),
            leaving: known.is_leaving,
            addresses: summary.addresses.clone(),
            gpus: known.heard_ms.map(|_| summary.gpus.iter().map(GpuStock::new).collect()),
            running_jobs: known.heard_ms.map(|_| summary.running_jobs),
            waiting_jobs: known.heard_ms.map(|_| summary.waiting_jobs),
        }
    }
}

#[derive(Serialize)]
pub struct GpuStock {
    pub r#type: String,
    pub all: u64,
    pub free: u64,
    pub price: f64,
}

impl GpuStock {
    pub fn new(stock: &v1::GpuStock) -> Self {
        Self { r#type: stock.gpu_type.clone(), all: stock.all, free: stock.free, price: price(stock.price) }
    }
}

#[derive(Serialize)]
pub struct RemoteStart {
    pub cluster: String,
    pub now: bool,
    pub latest: Option<String>,
    pub reason: Option<String>,
    pub no_guests: Option<String>,
    pub code: Option<String>,
    pub trouble: Option<String>,
}

impl RemoteStart {
    pub fn new(start: &v1::StartElsewhere, now_unix_ms: i64) -> Self {
        Self {
            cluster: start.cluster.clone(),
            now: start.latest_ms == Some(0),
            latest: start.latest_ms.map(|ms| time(now_unix_ms.saturating_add_unsigned(ms))),
            reason: non_empty(&start.reason),
            no_guests: non_empty(&start.no_guests),
            code: non_empty(&start.code),
            trouble: non_empty(&start.trouble),
        }
    }
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub struct Loan {
    pub cluster: String,
    pub id: Option<u64>,
    pub since: String,
}

impl Loan {
    pub fn new(lent: &v1::Lent) -> Self {
        Self { cluster: lent.cluster.clone(), id: non_zero(lent.job_id), since: time(lent.since_unix_ms) }
    }
}

pub(super) fn price(hundredths: u32) -> f64 {
    f64::from(hundredths) / 100.0
}
