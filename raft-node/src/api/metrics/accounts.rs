//! Accounting metrics. They come from the replicated state, so counters survive a change of leader.

use std::collections::BTreeMap;

use statemachine::State;
use statemachine::accounting::{DEFAULT_REPORT_DAYS, Days, MAX_TENANTS, WHOLE_PPM};
use statemachine::jobs::view::ShownState;
use statemachine::record::{ResourceTime, TaskOutcome, Tenant, Totals, VerdictKind, WAIT_BOUNDS_MS};
use statemachine::tenants::budget::Balance;

use super::text_format::{Kind, Page};

/// All verdicts, so that their series are exported even at 0.
const VERDICTS: [VerdictKind; 9] = {
    use VerdictKind::*;
    [Succeeded, Failed, TimedOut, Cancelled, Lost, LaunchJob, LaunchNode, GpuFault, Preempted]
};

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1_000.0
}

/// `held_until_ms`: the real time up to which open leases count.
pub(super) fn write_metrics(page: &mut Page, state: &State, held_until_ms: u64) {
    let mut totals = state.totals_at(held_until_ms);
    add_unused(&mut totals, state);
    jobs(page, &totals);
    gpu_times(page, &totals);
    service_levels(page, state);
    budgets(page, state);
}

/// Adds zero totals for unused top-level tenants, up to the series limit. If a counter first appeared above 0, its rate
/// would miss those jobs.
fn add_unused(totals: &mut BTreeMap<String, Totals>, state: &State) {
    let top = state.tenants.iter().map(|(_, tenant)| tenant).filter(|it| it.parent.is_none() && !it.removed);
    for tenant in top {
        if totals.len() >= MAX_TENANTS {
            break;
        }
        totals.entry(tenant.name.clone()).or_default();
    }
}

fn jobs(page: &mut Page, totals: &BTreeMap<String, Totals>) {
    use Kind::Counter;
    let submitted = totals.iter().map(|(tenant, its)| ([tenant.clone()], its.submitted as f64));
    page.labeled(Counter, "ares_jobs_submitted_total", "Submitted jobs; an array counts once.", ["tenant"], submitted);
    let ended = totals.iter().flat_map(|(tenant, its)| {
        let word = |outcome: TaskOutcome| ShownState::from(outcome).name().to_ascii_lowercase();
        let counts = TaskOutcome::ALL.into_iter().zip(its.ended);
        counts.map(move |(outcome, count)| ([tenant.clone(), word(outcome)], count as f64))
    });
    page.labeled(
        Counter,
        "ares_jobs_ended_total",
        "Finished jobs; an array counts once.",
        ["tenant", "outcome"],
        ended,
    );
    let attempts = totals.iter().flat_map(|(tenant, its)| {
        let count = |verdict| its.attempts.get(&verdict).copied().unwrap_or(0) as f64;
        VERDICTS.map(|verdict| ([tenant.clone(), verdict.name().to_ascii_lowercase()], count(verdict)))
    });
    page.labeled(Counter, "ares_attempts_ended_total", "Attempts that ended.", ["tenant", "verdict"], attempts);
    let waits =
        totals.iter().map(|(tenant, its)| (tenant.as_str(), &its.waits.started[..], seconds(its.waits.started_ms)));
    let help = "Wait time until a job's first start, excluding holds.";
    page.histograms("ares_job_wait_seconds", help, "tenant", &WAIT_BOUNDS_MS.map(seconds), waits);
}

fn gpu_times(page: &mut Page, totals: &BTreeMap<String, Totals>) {
    let mut tell = |name: &str, help: &str, ms: fn(&ResourceTime) -> u64| {
        let values = totals.iter().flat_map(|(tenant, its)| {
            its.gpus.iter().map(move |(gpu_type, spent)| ([tenant.clone(), gpu_type.clone()], seconds(ms(spent))))
        });
        page.labeled(Kind::Counter, name, help, ["tenant", "type"], values);
    };
    tell("ares_gpu_held_seconds_total", "GPU time allocated to jobs.", |spent| spent.held_ms);
    let help = "GPU time of finished attempts that have utilization data.";
    tell("ares_gpu_measured_seconds_total", help, |spent| spent.measured_ms);
    tell("ares_gpu_busy_seconds_total", "Measured GPU time during which a kernel ran.", |spent| spent.busy_ms);
    let help = "GPU time since the last checkpoint of attempts that were preempted or lost.";
    tell("ares_gpu_lost_seconds_total", help, |spent| spent.lost_ms);
    let refunds = totals.iter().flat_map(|(tenant, its)| {
        its.gpus.keys().map(move |gpu_type| {
            ([tenant.clone(), gpu_type.clone()], seconds(its.refunded_ms.get(gpu_type).copied().unwrap_or(0)))
        })
    });
    let help = "Allocated GPU time that was not charged, after a late report or a wrong clock.";
    page.labeled(Kind::Counter, "ares_gpu_refunded_seconds_total", help, ["tenant", "type"], refunds);
}

/// Exports the budgets closest to exhaustion, which alerts need. A budget of zero is deliberate, so it sorts last.
fn budgets(page: &mut Page, state: &State) {
    let live = state.balances().into_iter().filter(|(id, _)| state.tenants.get(id).is_some_and(|it| !it.removed));
    let mut balances: Vec<Balance> = live.map(|(_, balance)| balance).collect();
    balances.sort_by_key(|balance| {
        let left_ppm =
            (i128::from(balance.available_ms()) * i128::from(WHOLE_PPM)).checked_div(balance.budget_ms.into());
        left_ppm.unwrap_or(i128::MAX)
    });
    balances.truncate(MAX_TENANTS);
    let mut gauge = |name: &str, help: &str, ms: fn(&Balance) -> u64| {
        let values = balances.iter().map(|balance| ([balance.tenant.clone()], seconds(ms(balance))));
        page.labeled(Kind::Gauge, name, help, ["tenant"], values);
    };
    gauge("ares_budget_gpu_seconds", "A tenant's monthly budget.", |balance| balance.budget_ms);
    gauge("ares_budget_used_gpu_seconds", "GPU time charged to the budget this month.", |balance| balance.used_ms);
    let help = "GPU time that admitted jobs may still use before their time limits.";
    gauge("ares_budget_committed_gpu_seconds", help, |balance| balance.committed_ms);
}

/// Exports the service levels of the oldest tenants that have a wait-time target.
fn service_levels(page: &mut Page, state: &State) {
    let is_promised = |tenant: &Tenant| tenant.policy.promise.within_ms > 0;
    let (_, served) = state.wait_stats(Days::up_to(state.meta.wall_ms, DEFAULT_REPORT_DAYS), is_promised);
    let served = served.iter().filter_map(|(id, service)| Some((state.tenants.get(id)?, service))).take(MAX_TENANTS);
    let ratio = |tenant: &Tenant, ppm: u32| ([tenant.name.clone()], f64::from(ppm) / f64::from(WHOLE_PPM));
    let levels = served.clone().map(|(tenant, service)| {
        ratio(tenant, service.share_ppm(tenant.policy.promise.within_ms).unwrap_or(WHOLE_PPM))
    });
    let help = "Fraction of a tenant's jobs in the last 30 days that started within its target wait time.";
    page.labeled(Kind::Gauge, "ares_service_level_ratio", help, ["tenant"], levels);
    let targets = served.map(|(tenant, _)| ratio(tenant, tenant.policy.promise.share_ppm));
    page.labeled(
        Kind::Gauge,
        "ares_service_target_ratio",
        "Fraction of a tenant's jobs that should start within its target wait time.",
        ["tenant"],
        targets,
    );
}
