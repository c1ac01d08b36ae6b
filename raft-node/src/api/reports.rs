//! The service for reports: what was used, what is held and idle, and how long jobs waited.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proto::{error, reason, v1};
use statemachine::State;
use statemachine::accounting::{DEFAULT_REPORT_DAYS, Days, Grouping, WaitStats};
use statemachine::record::{Account, GpuTime, ResourceTime, Sum, Tenant, WAIT_BOUNDS_MS};
use statemachine::text::{span, utc};
use tonic::{Request, Response, Status};

use super::Api;
use crate::leader::agents::gpu_utilization::{IDLE_THRESHOLD_MS, LoadReadings};
use crate::runtime::blocking;

/// Maximum rows in a usage report, which then takes a few megabytes.
const MAX_ROWS: usize = 100_000;
/// Maximum number of jobs in an idle report.
const MAX_IDLE_JOBS: usize = 10_000;
const MAX_IDLE_NODES: usize = 8;

#[tonic::async_trait]
impl v1::reports_server::Reports for Api {
    async fn get_usage(&self, request: Request<v1::GetUsageRequest>) -> Result<Response<v1::UsageReport>, Status> {
        let query = request.into_inner();
        let state = self.read(query.read).await?;
        build_report(move || usage(&state, query)).await
    }

    async fn get_idle(&self, request: Request<v1::GetIdleRequest>) -> Result<Response<v1::IdleReport>, Status> {
        let query = request.into_inner();
        let context = self.context()?;
        let state = self.read(v1::ReadMode::default().into()).await?;
        let loads = context.loads.readings(&context.silent_nodes(&state));
        build_report(move || idle(&state, &loads, &query)).await
    }

    async fn get_efficiency(
        &self,
        request: Request<v1::GetEfficiencyRequest>,
    ) -> Result<Response<v1::EfficiencyReport>, Status> {
        let request = request.into_inner();
        let state = self.read(request.read).await?;
        build_report(move || efficiency(&state, &request)).await
    }

    async fn get_service(
        &self,
        request: Request<v1::GetServiceRequest>,
    ) -> Result<Response<v1::ServiceReport>, Status> {
        let query = request.into_inner();
        let state = self.read(query.read).await?;
        build_report(move || service(&state, &query)).await
    }
}

/// Builds a report on a blocking thread, since it reads many rows.
async fn build_report<T: Send + 'static>(
    report: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<Response<T>, Status> {
    blocking(report)
        .await
        .map_err(|error| Status::internal(format!("failed to build the report: {error}")))?
        .map(Response::new)
}

fn wrong(field: &str, what: String) -> Status {
    error::invalid_fields(&[(field.to_owned(), what)])
}

/// The range of days that an accounting request covers.
fn days(state: &State, since_ms: i64, until_ms: i64) -> Result<Days, Status> {
    let until_ms = if until_ms == 0 { state.meta.wall_ms.saturating_add(1) } else { until_ms };
    match since_ms {
        0 => Ok(Days::up_to(until_ms.saturating_sub(1), DEFAULT_REPORT_DAYS)),
        _ if since_ms < until_ms => Ok(Days::touched(since_ms, until_ms)),
        _ => Err(wrong("since", format!("{} is not before the report's end, {}", utc(since_ms), utc(until_ms)))),
    }
}

fn grouping(words: &[String]) -> Result<Grouping, Status> {
    let mut by = Grouping::default();
    for word in words {
        let is_wanted = match word.as_str() {
            "day" => &mut by.day,
            "month" => &mut by.month,
            "tenant" => &mut by.tenant,
            "user" => &mut by.user,
            "gpu-type" => &mut by.gpu_type,
            _ => return Err(wrong("by", format!("{word:?}; expected day, month, tenant, user or gpu-type"))),
        };
        if std::mem::replace(is_wanted, true) {
            return Err(wrong("by", format!("{word} is named twice")));
        }
    }
    Ok(by)
}

/// Refuses a name that no tenant has; an empty one means all.
fn check_tenant(state: &State, name: &str) -> Result<(), Status> {
    if name.is_empty() || state.index.tenant_by_name.contains_key(name) {
        return Ok(());
    }
    Err(error::refusal(reason::TENANT_UNKNOWN, format!("tenant {name:?} does not exist")))
}

/// The accounts that a request asks for. Empty names mean all.
struct AccountFilter<'a> {
    state: &'a State,
    tenant: &'a str,
    user: &'a str,
}

impl AccountFilter<'_> {
    fn has(&self, tenant: &str, user: &str) -> bool {
        (self.user.is_empty() || self.user == user)
            && (self.tenant.is_empty() || self.state.is_within_tenant(tenant, self.tenant))
    }
}

fn usage(state: &State, query: v1::GetUsageRequest) -> Result<v1::UsageReport, Status> {
    let by = if query.by.is_empty() { vec!["tenant".to_owned()] } else { query.by };
    let chosen = AccountFilter { state, tenant: &query.tenant, user: &query.user };
    let counts = |account: &Account| {
        (query.gpu_type.is_empty() || query.gpu_type.eq_ignore_ascii_case(&account.gpu_type))
            && chosen.has(&account.tenant, &account.user)
    };
    let (days, sums) = state.usage(days(state, query.since_unix_ms, query.until_unix_ms)?, grouping(&by)?, counts);
    if sums.is_empty() {
        // A tenant that was removed may still have accounts.
        check_tenant(state, &query.tenant)?;
    }
    if sums.len() > MAX_ROWS {
        let what =
            format!("the report has {} rows, the limit is {MAX_ROWS}: ask for fewer days, or one tenant", sums.len());
        return Err(wrong("by", what));
    }
    let mut total = ResourceTime::default();
    sums.values().for_each(|spent| total.add(spent));
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by(|(left, its), (right, other)| (&left.period, other.held_ms).cmp(&(&right.period, its.held_ms)));
    let rows = sums.into_iter().map(|(key, spent)| v1::UsageRow {
        period: key.period,
        tenant: key.tenant,
        user: key.user,
        gpu_type: key.gpu_type,
        usage: Some(shown(&spent)),
    });
    Ok(v1::UsageReport {
        since_unix_ms: days.since_ms(),
        until_unix_ms: days.until_ms(),
        by,
        rows: rows.collect(),
        total: Some(shown(&total)),
    })
}

fn shown(spent: &ResourceTime) -> v1::Usage {
    // A job that is skipped has no attempt.
    let [failed, timed_out, cancelled, _, succeeded] = spent.ended;
    v1::Usage {
        held_gpu_ms: spent.held_ms,
        measured_gpu_ms: spent.measured_ms,
        busy_gpu_ms: spent.busy_ms,
        lost_gpu_ms: spent.lost_ms,
        core_ms: spent.core_ms,
        succeeded,
        failed,
        timed_out,
        cancelled,
    }
}

fn idle(state: &State, loads: &LoadReadings, query: &v1::GetIdleRequest) -> Result<v1::IdleReport, Status> {
    check_tenant(state, &query.tenant)?;
    let chosen = AccountFilter { state, tenant: &query.tenant, user: &query.user };
    let for_ms = query.for_ms.unwrap_or(IDLE_THRESHOLD_MS);
    let mut report = v1::IdleReport { for_ms, ..Default::default() };
    for (_, lease) in state.leases.iter() {
        let lease = &lease.value;
        let Some(job) = state.jobs.get(&lease.task.job).map(|job| &job.value) else { continue };
        let tenant = state.tenants.get(&job.tenant).map_or("", |tenant| &tenant.name);
        let user = state.user_name(job.user);
        if !chosen.has(tenant, user) {
            continue;
        }
        let gpus = loads.idleness(state, lease, for_ms);
        report.held_gpus_milli += gpus.held_milli;
        report.idle_gpus_milli += gpus.idle_milli;
        report.unmeasured_gpus_milli += gpus.unmeasured_milli;
        report.jobs.extend((gpus.idle_milli > 0).then(|| v1::IdleJob {
            job_id: lease.task.job.0,
            name: job.spec.name.to_string(),
            user: user.to_owned(),
            tenant: tenant.to_owned(),
            gpu_type: lease.amounts.gpu_milli.keys().next().map_or("", |id| state.gpu_type_name(*id)).to_owned(),
            gpus: whole_gpus(gpus.held_milli) as u32,
            idle_gpus: whole_gpus(gpus.idle_milli) as u32,
            gpus_milli: gpus.held_milli,
            idle_gpus_milli: gpus.idle_milli,
            idle_ms: gpus.idle_ms,
            exempt: state.is_idle_exempt(job),
            nodes: gpus.nodes.iter().take(MAX_IDLE_NODES).map(|node| state.node_name(*node).to_owned()).collect(),
        }));
    }
    report.held_gpus = whole_gpus(report.held_gpus_milli);
    report.idle_gpus = whole_gpus(report.idle_gpus_milli);
    report.unmeasured_gpus = whole_gpus(report.unmeasured_gpus_milli);
    report.jobs.sort_by_key(|job| Reverse(job.idle_ms.saturating_mul(job.idle_gpus_milli)));
    report.jobs.truncate(MAX_IDLE_JOBS);
    Ok(report)
}

/// Rounds up, so that an idle share is not reported as none.
fn whole_gpus(milli: u64) -> u64 {
    milli.div_ceil(proto::gpu_share::MILLI_PER_GPU.into())
}

fn efficiency(state: &State, request: &v1::GetEfficiencyRequest) -> Result<v1::EfficiencyReport, Status> {
    let (days, rows) = state.efficiency(days(state, request.since_unix_ms, request.until_unix_ms)?);
    let mut total = GpuTime::default();
    rows.values().for_each(|time| total.add(time));
    let convert = |time: &GpuTime| v1::GpuTime {
        capacity_gpu_ms: time.capacity_ms,
        busy_gpu_ms: time.busy_ms,
        idle_gpu_ms: time.idle_ms,
        lost_gpu_ms: time.lost_ms,
        free_gpu_ms: time.free_ms(),
        out_of_service_gpu_ms: time.out_of_service_ms,
        unmeasured_gpu_ms: time.unmeasured_ms,
    };
    let rows = rows.iter().map(|(period, time)| v1::EfficiencyRow { period: period.text(), time: Some(convert(time)) });
    Ok(v1::EfficiencyReport {
        since_unix_ms: days.since_ms(),
        until_unix_ms: days.until_ms(),
        rows: rows.collect(),
        total: Some(convert(&total)),
    })
}

fn service(state: &State, query: &v1::GetServiceRequest) -> Result<v1::ServiceReport, Status> {
    let days = days(state, query.since_unix_ms, query.until_unix_ms)?;
    check_tenant(state, &query.tenant)?;
    if query.within_ms != 0 && !WAIT_BOUNDS_MS.contains(&query.within_ms) {
        let bounds = WAIT_BOUNDS_MS.map(span).join(", ");
        return Err(wrong("within", format!("{}; expected one of {bounds}", span(query.within_ms))));
    }
    let is_selected = |tenant: &Tenant| query.tenant.is_empty() || state.is_within_tenant(&tenant.name, &query.tenant);
    let (days, served) = state.wait_stats(days, is_selected);
    let tenants = served.iter().filter_map(|(id, service)| Some((state.tenants.get(id)?, service)));
    let by_name: BTreeMap<&str, v1::TenantService> =
        tenants.map(|(tenant, service)| (tenant.name.as_str(), judged(tenant, service, query.within_ms))).collect();
    Ok(v1::ServiceReport {
        since_unix_ms: days.since_ms(),
        until_unix_ms: days.until_ms(),
        tenants: by_name.into_values().collect(),
    })
}

/// A tenant's wait statistics against the target `within_ms`; 0 selects the tenant's own target.
fn judged(tenant: &Tenant, service: &WaitStats, within_ms: u64) -> v1::TenantService {
    let promise = tenant.policy.promise;
    let within_ms = if within_ms == 0 { promise.within_ms } else { within_ms };
    let waits = v1::TenantService {
        tenant: tenant.name.clone(),
        started: service.started(),
        mean_wait_ms: service.waits.started_ms.checked_div(service.started()).unwrap_or(0),
        median_within_ms: service.bound_of(50),
        p95_within_ms: service.bound_of(95),
        ..Default::default()
    };
    if within_ms == 0 {
        return waits;
    }
    v1::TenantService {
        within_ms,
        target_ppm: if within_ms == promise.within_ms { promise.share_ppm } else { 0 },
        in_time: service.in_time(within_ms),
        late: service.late(within_ms),
        overdue: service.overdue(within_ms),
        share_ppm: service.share_ppm(within_ms),
        ..waits
    }
}
