//! Reports this replica's requests to the leader's service controller.

use std::sync::Arc;
use std::time::Duration;

use proto::v1::ReportDemandRequest;
use proto::v1::services_client::ServicesClient;
use proto::{Client, Identity};
use service_proxy::Proxy;
use tokio::time::{sleep, timeout};

use crate::api::Api;
use crate::leader::services::REPORT_INTERVAL;

/// Between reports, however many cold requests arrive.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const RPC_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn report(api: Api, proxy: Arc<Proxy>) {
    let identity = Identity::new(&api.cluster, api.join_token.expose()).unwrap_or_default();
    let client = Client::new(Vec::new(), identity.trusting(api.replica.tls()));
    loop {
        if timeout(REPORT_INTERVAL, proxy.cold_request()).await.is_ok() {
            tokio::join!(send(&api, &proxy, &client), sleep(MIN_INTERVAL));
        } else {
            send(&api, &proxy, &client).await;
        }
    }
}

async fn send(api: &Api, proxy: &Proxy, client: &Client) {
    // Read before the counts, which then include every request routed by an older state.
    let (applied_index, is_needed) = api.replica.with_state(|it| (it.meta.applied.index, !it.services.is_empty()));
    let mut report = ReportDemandRequest { replica_id: api.replica.id(), applied_index, ..Default::default() };
    for (name, traffic) in proxy.take_demand() {
        report.requests.extend((traffic.peak > 0).then_some((name, traffic.peak)));
        report.active.extend(traffic.active);
    }
    if !is_needed || api.record_demand(report.clone()).is_ok() {
        return;
    }
    let Some(transport) = api.leader_addr().and_then(|leader| client.transport(&leader).ok()) else { return };
    if let Ok(Err(status)) = timeout(RPC_TIMEOUT, ServicesClient::new(transport).report_demand(report)).await {
        tracing::debug!(%status, "failed to report the demand for services");
    }
}
