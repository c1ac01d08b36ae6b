//! Finds the waiting jobs and the services that a change of settings would have refused. A requirement or a priority is
//! checked only at submission, so such a job keeps its values; one above a cap would wait forever. Neither is changed
//! silently.

use std::collections::{BTreeMap, BTreeSet};

use api_model::view::spelled;
use proto::v1;
use statemachine::apply::admitted_job;
use statemachine::record::{Criterion, Job, Quantity, Role, Service};
use statemachine::rules::JobKind;
use statemachine::rules::admission::Applicant;
use statemachine::rules::breach::Breach;
use statemachine::rules::caps::{CapSource, Limits, Resource};
use statemachine::rules::shorthand::RuleSource;
use statemachine::{Code, JobId, State};
use vocabulary::site::RULES;

/// Keeps the command short enough for a terminal.
const MAX_LISTED_JOBS: usize = 1_000;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Excess {
    setting: String,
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
        let now = excesses(after, *id, job);
        if now.is_empty() {
            continue;
        }
        // The job's record of its rules differs between the states.
        let earlier = before.jobs.get(id).map(|job| excesses(before, *id, &job.value)).unwrap_or_default();
        for excess in now.into_iter().filter(|excess| !earlier.contains(excess)) {
            groups.entry(excess).or_default().push(id.0);
        }
    }
    let of_jobs = groups.into_iter().map(|(excess, job_ids)| describe(excess, job_ids));
    of_jobs.chain(refused_services(before, after)).collect()
}

fn excesses(state: &State, id: JobId, job: &Job) -> BTreeSet<Excess> {
    let breaches = Applicant::of_job(state, id, job).breaches();
    let mut found: BTreeSet<Excess> = breaches.first().map(|first| of_breach(state, job, first)).into_iter().collect();
    found.extend([priority(state, job), nice(state, job)].into_iter().flatten());
    let limits: Vec<Limits> = state.accounts_of(job.cap_key()).into_iter().map(|it| state.limits_of(it)).collect();
    let caps = Caps { state, job, limits };
    found.extend([caps.gpus(), caps.cores(), caps.memory(), caps.jobs()].into_iter().flatten());
    found
}

fn refused_services(before: &State, after: &State) -> Option<v1::ExceedingJobs> {
    let is_refused = |state: &State, service: &Service| {
        let trial = admitted_job(state, &service.owner, JobKind::Service, &service.template);
        trial.is_err_and(|refusal| matches!(refusal.code, Code::RuleRefused | Code::InvalidSpec))
    };
    let refused = after.services.iter().filter(|(_, it)| is_refused(after, it) && !is_refused(before, it));
    let services: Vec<String> = refused.map(|(name, _)| name.clone()).collect();
    (!services.is_empty()).then(|| v1::ExceedingJobs { setting: RULES.to_owned(), services, ..Default::default() })
}

fn describe(Excess { setting, fix }: Excess, mut job_ids: Vec<u64>) -> v1::ExceedingJobs {
    let count = job_ids.len() as u64;
    job_ids.truncate(MAX_LISTED_JOBS);
    let ids = job_ids.iter().map(u64::to_string).collect::<Vec<_>>().join(" ");
    let command = match fix {
        Some(option) => format!("ares update {ids} {option}"),
        None => format!("ares cancel {ids}"),
    };
    v1::ExceedingJobs { setting, count, job_ids, command, services: Vec::new() }
}

fn of_breach(state: &State, job: &Job, breach: &Breach) -> Excess {
    let setting = match breach.source {
        RuleSource::Named(_) => format!("{RULES}.{}", breach.rule.name),
        _ => "max-limit".to_owned(),
    };
    let Criterion::Within(Quantity::TimeLimit, allowed) = breach.required else { return Excess { setting, fix: None } };
    let limit_ms = match job.spec.limit_ms {
        own_ms if (1..allowed.least).contains(&own_ms) => allowed.least,
        _ => allowed.most.saturating_sub(job.spec.counted_grace_ms(state.meta.level)),
    };
    Excess { setting, fix: (limit_ms > 0).then(|| format!("--time-limit {}", spelled(limit_ms))) }
}

fn is_operators(state: &State, job: &Job) -> bool {
    state.is_secure() && state.role_of(state.user_name(job.user)) >= Role::Operator
}

fn priority(state: &State, job: &Job) -> Option<Excess> {
    let cap = state.priority_cap(is_operators(state, job))?;
    let class = job.spec.terms.as_ref().and_then(|terms| state.priorities.get(&terms.class));
    let own = job.spec.priority;
    (own > cap && own != class.map_or(0, |class| class.value))
        .then(|| Excess { setting: "max-priority".to_owned(), fix: Some(format!("--priority {cap}")) })
}

fn nice(state: &State, job: &Job) -> Option<Excess> {
    (job.spec.nice() < 0 && state.ignores_negative_nice(is_operators(state, job)))
        .then(|| Excess { setting: "max-priority".to_owned(), fix: Some("--nice 0".to_owned()) })
}

/// The caps on one job.
struct Caps<'a> {
    state: &'a State,
    job: &'a Job,
    limits: Vec<Limits>,
}

impl Caps<'_> {
    /// The lowest limit on the resource in whole units, and who sets it.
    fn lowest(&self, resource: Resource) -> Option<(u64, CapSource)> {
        let of_account = |limits: &Limits| {
            let (_, limit) = limits.by_resource.iter().find(|(what, _)| *what == resource)?;
            Some((limit / resource.unit(), limits.account.source))
        };
        self.limits.iter().filter_map(of_account).min()
    }

    fn excess(&self, source: CapSource, tenant_setting: &str, fix: Option<String>) -> Excess {
        let setting = match source {
            CapSource::Tenant(_) => tenant_setting.to_owned(),
            CapSource::Rule(position) => {
                format!("{RULES}.{}", self.state.rules.get(&position).map_or("", |it| &it.name))
            }
        };
        Excess { setting, fix }
    }

    fn gpus(&self) -> Option<Excess> {
        let shape = &self.job.spec.shape;
        let accepted = self.state.index.gpu_type_by_name.values().filter(|gpu_type| shape.accepts(**gpu_type));
        let by_type: Option<Vec<_>> = accepted.map(|gpu_type| self.lowest(Resource::GpusOf(*gpu_type))).collect();
        let of_types = by_type
            .into_iter()
            .flatten()
            .reduce(|one, other| if shape.mix_types { (one.0.saturating_add(other.0), one.1) } else { one.max(other) });
        let (max, source) = of_types.into_iter().chain(self.lowest(Resource::Gpus)).min()?;
        if u64::from(shape.gpus()) <= max {
            return None;
        }
        // Each rank gets the same number.
        let fitting = max - max % u64::from(shape.ranks().max(1));
        let option = match shape.nodes {
            0 | 1 => format!("--gpus {fitting}"),
            nodes => format!("--gpus-per-node {}", fitting / u64::from(nodes)),
        };
        Some(self.excess(source, "limit-gpus", (fitting > 0).then_some(option)))
    }

    fn cores(&self) -> Option<Excess> {
        let shape = &self.job.spec.shape;
        let (max, source) = self.lowest(Resource::Cores)?;
        let per_rank = max / u64::from(shape.ranks().max(1));
        let fix = (per_rank > 0).then(|| format!("--cores {per_rank}"));
        (u64::from(shape.cores_per_rank) > per_rank).then(|| self.excess(source, "limit-cores", fix))
    }

    fn memory(&self) -> Option<Excess> {
        let shape = &self.job.spec.shape;
        let (max, source) = self.lowest(Resource::MemMib)?;
        let per_rank = max / u64::from(shape.ranks().max(1));
        let fix = (per_rank > 0).then(|| format!("--mem {per_rank}MiB"));
        (shape.mem_mib_per_rank > per_rank).then(|| self.excess(source, "limit-mem", fix))
    }

    fn jobs(&self) -> Option<Excess> {
        let (max, source) = self.lowest(Resource::Jobs)?;
        (max == 0).then(|| self.excess(source, "limit-jobs-per-user", None))
    }
}
