//! Reports, as `ares report` prints them, and the figures of each GPU.

use proto::client::MAX_MESSAGE;
use proto::v1::metrics_client::MetricsClient;
use proto::v1::reports_client::ReportsClient;
use proto::{json, v1};
use serde::Deserialize;
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};

use crate::answer;
use crate::asked::Asked;
use crate::calls::Calls;
use crate::lists::METRICS;
use crate::problem::Problem;
use crate::times::unix_ms;

/// The parameters of all reports; the document says which each one takes.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Wanted {
    since: Option<String>,
    until: Option<String>,
    by: String,
    tenant: String,
    user: String,
    gpu_type: String,
    for_ms: Option<u64>,
    within_ms: u64,
}

impl Wanted {
    /// Its beginning and end as the calls take them.
    fn span(&self) -> Result<(i64, i64), Problem> {
        Ok((unix_ms("since", self.since.as_deref())?, unix_ms("until", self.until.as_deref())?))
    }
}

fn reports(calls: Calls) -> ReportsClient<Calls> {
    ReportsClient::new(calls).max_decoding_message_size(MAX_MESSAGE)
}

pub(crate) async fn usage(asked: &Asked) -> Result<Response<Body>, Problem> {
    let wanted: Wanted = asked.parameters()?;
    let (since_unix_ms, until_unix_ms) = wanted.span()?;
    let Wanted { by, tenant, user, gpu_type, .. } = wanted;
    // An answer's keys may be asked for as they are written there.
    let by = by.split(',').map(str::trim).filter(|word| !word.is_empty()).map(|word| word.replace('_', "-")).collect();
    let request =
        v1::GetUsageRequest { since_unix_ms, until_unix_ms, by, tenant, user, gpu_type, ..Default::default() };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { reports(calls).get_usage(request).await }
    };
    Ok(answer::json(StatusCode::OK, &json::usage_report(&asked.calls.read(call).await?)))
}

pub(crate) async fn idle(asked: &Asked) -> Result<Response<Body>, Problem> {
    let Wanted { for_ms, tenant, user, .. } = asked.parameters()?;
    let request = v1::GetIdleRequest { for_ms, tenant, user };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { reports(calls).get_idle(request).await }
    };
    Ok(answer::json(StatusCode::OK, &json::idle_report(&asked.calls.read(call).await?)))
}

pub(crate) async fn service(asked: &Asked) -> Result<Response<Body>, Problem> {
    let wanted: Wanted = asked.parameters()?;
    let (since_unix_ms, until_unix_ms) = wanted.span()?;
    let Wanted { tenant, within_ms, .. } = wanted;
    let request = v1::GetServiceRequest { since_unix_ms, until_unix_ms, tenant, within_ms, ..Default::default() };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { reports(calls).get_service(request).await }
    };
    Ok(answer::json(StatusCode::OK, &json::service_report(&asked.calls.read(call).await?)))
}

pub(crate) async fn gpus(asked: &Asked) -> Result<Response<Body>, Problem> {
    let (mut text, mut page) = (String::new(), 0);
    loop {
        let call = move |calls: Calls| async move {
            let mut metrics = MetricsClient::new(calls).max_decoding_message_size(MAX_MESSAGE);
            metrics.scrape(v1::ScrapeRequest { gpus: true, page }).await
        };
        let reply = asked.calls.read(call).await?;
        text.push_str(&reply.text);
        page = reply.next_page;
        if page == 0 {
            return Ok(answer::text(StatusCode::OK, METRICS, text));
        }
    }
}
