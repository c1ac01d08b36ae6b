//! Finds the waiting jobs that a change of settings leaves above a maximum. A time limit or priority is checked only at
//! submission, so such a job would keep it; one above a limit on resources would wait forever. Neither is changed
//! silently.

use std::collections::BTreeMap;

use api_model::view::spelled;
use proto::v1;
use statemachine::record::{Job, Role, Tenant};
use statemachine::{GpuTypeId, State};

/// Keeps the command short enough for a terminal.
const MAX_LISTED_JOBS: usize = 1_000;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Excess {
    setting: &'static str,
    /// The option of `ares update` that makes the job fit; `None` if no value does.
    fix: Option<String>,
}

/// Groups the jobs by the change that they need. It reads all jobs, so it runs on a thread that may block.
pub(super) async fn after_change(before: State, after: State) -> Vec<v1::ExceedingJobs> {
    tokio::task::spawn_blocking(move || find(&before, &after)).await.unwrap_or_default()
}

fn find(before: &State, after: &State) -> Vec<v1::ExceedingJobs> {
    let mut groups: BTreeMap<Excess, Vec<u64>> = BTreeMap::new();
    for (id, job) in after.jobs.iter() {
        let job = &job.value;
        let has_task_left = job.array().is_none_or(|(array, progress)| progress.left(array) > 0);
        if job.ended.is_some() || !has_task_left || job.loan().is_some() || after.lease_of(*id).is_some() {
            continue;
        }
        for check in [time, priority, nice, gpus, cores, memory] {
            if let Some(excess) = check(after, job).filter(|now| check(before, job).as_ref() != Some(now)) {
                groups.entry(excess).or_default().push(id.0);
            }
        }
    }
    groups.into_iter().map(|(excess, job_ids)| describe(excess, job_ids)).collect()
}

fn describe(Excess { setting, fix }: Excess, mut job_ids: Vec<u64>) -> v1::ExceedingJobs {
    let count = job_ids.len() as u64;
    job_ids.truncate(MAX_LISTED_JOBS);
    let ids = job_ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
    let command = match fix {
        Some(option) => format!("ares update {ids} {option}"),
        None => format!("ares cancel {ids}"),
    };
    v1::ExceedingJobs { setting: setting.to_owned(), count, job_ids, command }
}

/// The lowest value of a limit in the job's tenant and those above it.
fn lowest<T: Ord>(state: &State, job: &Job, limit: impl Fn(&Tenant) -> Option<T>) -> Option<T> {
    state.tenant_chain(job.tenant).filter_map(|(_, tenant)| limit(tenant)).min()
}

fn time(state: &State, job: &Job) -> Option<Excess> {
    let grace_ms = vocabulary::grace::counted_ms(job.spec.kill_grace_ms);
    let of_tenants = lowest(state, job, |tenant| Some(tenant.policy.max_limit_ms).filter(|ms| *ms > 0));
    let partition = state.meta.partitions.get(&job.spec.listed_partitions().join(","));
    let of_partition = partition.map(|partition| partition.max_limit_ms).filter(|ms| *ms > 0);
    let max_ms = of_tenants.map(|ms| ms.saturating_sub(grace_ms)).into_iter().chain(of_partition).min()?;
    (!(1..=max_ms).contains(&job.spec.limit_ms)).then(|| Excess {
        setting: "max-limit",
        fix: (max_ms > 0).then(|| format!("--time-limit {}", spelled(max_ms))),
    })
}

fn is_operators(state: &State, job: &Job) -> bool {
    state.is_secure() && state.role_of(state.user_name(job.user)) >= Role::Operator
}

fn priority(state: &State, job: &Job) -> Option<Excess> {
    let cap = state.priority_cap(is_operators(state, job))?;
    let class = job.spec.terms.as_ref().and_then(|terms| state.priorities.get(&terms.class));
    let own = job.spec.priority;
    (own > cap && own != class.map_or(0, |class| class.value))
        .then(|| Excess { setting: "max-priority", fix: Some(format!("--priority {cap}")) })
}

fn nice(state: &State, job: &Job) -> Option<Excess> {
    (job.spec.nice() < 0 && state.ignores_negative_nice(is_operators(state, job)))
        .then(|| Excess { setting: "max-priority", fix: Some("--nice 0".to_owned()) })
}

fn gpus(state: &State, job: &Job) -> Option<Excess> {
    let shape = &job.spec.shape;
    let of_type = |gpu_type: GpuTypeId| lowest(state, job, |tenant| tenant.limit_of(gpu_type)).unwrap_or(u32::MAX);
    let accepted = state.index.gpu_type_by_name.values().copied().filter(|gpu_type| shape.accepts(*gpu_type));
    let of_types = accepted.map(of_type).reduce(if shape.mix_types { u32::saturating_add } else { u32::max });
    let in_all = lowest(state, job, |tenant| tenant.policy.limit.gpus);
    let per_user = lowest(state, job, |tenant| tenant.policy.limit_gpus_per_user);
    let max = [of_types, in_all, per_user].into_iter().flatten().min()?;
    if shape.gpus() <= max {
        return None;
    }
    // Each rank gets the same number.
    let fitting = max - max % shape.ranks().max(1);
    let option = match shape.nodes {
        0 | 1 => format!("--gpus {fitting}"),
        nodes => format!("--gpus-per-node {}", fitting / u32::from(nodes)),
    };
    Some(Excess { setting: "limit-gpus", fix: (fitting > 0).then_some(option) })
}

fn cores(state: &State, job: &Job) -> Option<Excess> {
    let shape = &job.spec.shape;
    let per_rank = lowest(state, job, |tenant| tenant.policy.limit.cores)? / shape.ranks().max(1);
    (u32::from(shape.cores_per_rank) > per_rank)
        .then(|| Excess { setting: "limit-cores", fix: (per_rank > 0).then(|| format!("--cores {per_rank}")) })
}

fn memory(state: &State, job: &Job) -> Option<Excess> {
    let shape = &job.spec.shape;
    let per_rank = lowest(state, job, |tenant| tenant.policy.limit.mem_mib)? / u64::from(shape.ranks().max(1));
    (shape.mem_mib_per_rank > per_rank)
        .then(|| Excess { setting: "limit-mem", fix: (per_rank > 0).then(|| format!("--mem {per_rank}MiB")) })
}
