//! Requests start estimates from partner clusters, and answers their requests.

use std::cmp::Reverse;

use futures::future::join_all;
use proto::v1;
use statemachine::nodes::gpu_memory::split_size;
use statemachine::record::{Job, Phase};
use statemachine::{JobId, State, Token};
use tonic::Status;

use super::links::{INTERACTIVE_TIMEOUT, PartnerLink};
use super::partner_service::{GUEST, stand_in};
use crate::api::{Api, spec};

/// Maximum number of partners queried for one job's estimate.
const MAX_QUERIED_PARTNERS: usize = 5;

/// The job that waits in the queue for `id`: its array, for an unstarted task.
fn waiter(state: &State, id: JobId) -> Option<(JobId, &Job)> {
    let id = state.unstarted_task(id).map_or(id, |(array, _)| array);
    Some((id, &state.jobs.get(&id)?.value))
}

/// The estimate request for a job, if it waits for resources and depends on nothing specific to this cluster.
pub(super) fn needs(state: &State, id: JobId) -> Option<v1::EstimateRequest> {
    let (id, job) = waiter(state, id)?;
    // A task has no record before its first attempt.
    let is_pending =
        state.tasks.get(&state.task_to_start(id, 0)?).is_none_or(|task| task.value.phase == Phase::Pending);
    let waits = is_pending && job.ended.is_none() && !job.holds.anywhere() && !job.holds.away;
    let v1::JobSpec { shape, limit_ms, devices, .. } = spec::shown(state, job, None);
    let shape = v1::Shape { exclude: Vec::new(), ..shape? };
    let needs_container = job.spec.shape.node_selector.as_ref().is_some_and(|nodes| nodes.containers);
    let needs_upload = job.spec.shape.node_selector.as_ref().is_some_and(|nodes| nodes.uploads);
    let is_local = shape.is_gpu_share()
        || !shape.nodelist.is_empty()
        || !job.spec.reservation().is_empty()
        || job.origin().is_some();
    let needs = v1::EstimateRequest {
        shape: Some(shape),
        limit_ms,
        devices,
        needs_container,
        needs_upload,
        ..Default::default()
    };
    (waits && !is_local).then_some(needs)
}

pub(super) async fn request_estimate(link: PartnerLink, needs: v1::EstimateRequest) -> v1::StartElsewhere {
    let estimate = async {
        let _turn = link.asking.lock().await;
        let request = v1::EstimateRequest { proof: link.proof.clone(), ..needs };
        link.client.estimate(request).await.map_err(|error| error.to_string())
    };
    let answer = match link.is_silent() {
        true => Err("it is silent".to_owned()),
        false => tokio::time::timeout(INTERACTIVE_TIMEOUT.call, estimate)
            .await
            .unwrap_or(Err("it did not answer in time".to_owned())),
    };
    let start = answer.unwrap_or_else(|trouble| v1::StartElsewhere { trouble, ..Default::default() });
    v1::StartElsewhere { cluster: link.name.clone(), ..start }
}

impl Api {
    /// For `ares why`: the start where the job is lent, or else in the partners with the most free GPUs for it.
    pub(super) async fn starts_elsewhere(&self, id: JobId) -> Result<v1::AskElsewhereReply, Status> {
        let state = self.state_now();
        let Some((_, job)) = waiter(&state, id) else { return Ok(v1::AskElsewhereReply::default()) };
        let policy = job.spec.federation_policy();
        let reply = |starts| v1::AskElsewhereReply { starts, may_leave: policy.is_some(), is_lent: job.holds.away };
        if let Some(loan) = job.loan().filter(|loan| loan.seen.is_some()) {
            let mut links = self.tried_links().await?.into_iter();
            let Some(link) = links.find(|link| link.name == loan.cluster) else { return Ok(reply(Vec::new())) };
            return Ok(reply(vec![
                request_estimate(link, v1::EstimateRequest { loan: loan.id.0, ..Default::default() }).await,
            ]));
        }
        let Some(needs) = needs(&state, id) else { return Ok(reply(Vec::new())) };
        let types = &Vec::from_iter(job.spec.shape.gpu_types.iter().map(|id| state.gpu_type_name(*id).to_owned()));
        let bar = |link: &PartnerLink| link.lending_obstacle(policy?, u64::from(job.spec.shape.gpus()), types);
        let mut links = self.tried_links().await?;
        links.retain(|link| policy.is_none_or(|policy| policy.names(&link.name)));
        links.sort_by_cached_key(|link| (link.is_silent(), bar(link), Reverse(link.prospect().free_gpus(types))));
        links.truncate(MAX_QUERIED_PARTNERS);
        let bars: Vec<Option<String>> = links.iter().map(|link| bar(link).filter(|_| !link.is_silent())).collect();
        let asks: Vec<_> = links.into_iter().map(|link| request_estimate(link, needs.clone())).collect();
        let mut starts = join_all(asks).await;
        for (start, bar) in starts.iter_mut().zip(bars) {
            if let Some(trouble) = bar {
                *start = v1::StartElsewhere { cluster: start.cluster.clone(), trouble, ..Default::default() };
            }
        }
        let is_gone = |name: &&String| **name != state.meta.federation.name && !state.partners.contains(name);
        starts.extend(policy.iter().flat_map(|policy| &policy.clusters).filter(is_gone).map(|name| {
            let trouble = "it is no longer a partner: join it again, or cancel the job".to_owned();
            v1::StartElsewhere { cluster: name.clone(), trouble, ..Default::default() }
        }));
        starts.sort_by_key(|start| {
            (start.latest_ms.unwrap_or(u64::MAX), !start.trouble.is_empty(), start.cluster.clone())
        });
        Ok(reply(starts))
    }

    /// Estimates the local start of a partner's guest, or of a job that would become one.
    pub(super) async fn estimate_guest_start(
        &self,
        link: &PartnerLink,
        request: v1::EstimateRequest,
    ) -> Result<v1::StartElsewhere, Status> {
        let v1::EstimateRequest { shape, limit_ms, devices, needs_container, needs_upload, loan, proof: _ } = request;
        let state = self.state_now();
        if loan != 0 {
            let guest = state.guest(link.partner.cluster, Token(loan)).map(|(_, guest)| guest.job).unwrap_or_default();
            return Ok(start_of(self.why(state, None, guest).await?));
        }
        let image = if needs_container { GUEST.to_owned() } else { String::new() };
        let job = stand_in(v1::JobSpec { shape, limit_ms, devices, image, ..Default::default() });
        let mut submit = spec::submit(job, state.is_at_latest_level())?;
        if needs_upload {
            submit.spec.shape.node_selector.get_or_insert_default().uploads = true;
        }
        let types: Vec<&str> =
            submit.gpu_types.iter().map(|name| split_size(name).map_or(&**name, |(base, _)| base)).collect();
        let wanted = |stock: &v1::GpuStock| types.is_empty() || types.contains(&stock.gpu_type.as_str());
        let free_gpus = self.stock(&state).into_iter().filter(wanted).map(|stock| stock.free).sum();
        let (user, submit, no_guests) = match link.partner.hosting(&link.name) {
            Ok(hosting) => (hosting.account.clone(), hosting.submission(submit), String::new()),
            Err(why) => (GUEST.to_owned(), submit, why),
        };
        let start = start_of(self.preview(state, user, submit).await?);
        // Report an infeasible job as an error, since it would wait here forever.
        let trouble = if NEVER.contains(&start.code.as_str()) { start.reason.clone() } else { String::new() };
        Ok(v1::StartElsewhere { free_gpus, no_guests, trouble, ..start })
    }
}

/// Reason codes of jobs that could not run even on an idle cluster.
const NEVER: [&str; 4] = ["NO_SUCH_GPU_TYPE", "NEVER", "CONSTRAINT", "NO_CONTAINERS"];

fn start_of(why: v1::Why) -> v1::StartElsewhere {
    if !why.parts.is_empty() || why.code.is_empty() {
        return v1::StartElsewhere { latest_ms: Some(0), ..Default::default() };
    }
    let latest = why.latest_unix_ms;
    let latest_ms = (latest != 0).then(|| latest.saturating_sub(why.now_unix_ms).max(1).unsigned_abs());
    v1::StartElsewhere { latest_ms, code: why.code, reason: why.reason, ..Default::default() }
}
