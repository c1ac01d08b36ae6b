//! Every limit of a tenant holds for its whole subtree. Each limit in turn is set on `lab` alone, random jobs go to the
//! tenants below it, and the subtree is recounted from those jobs, without the state machine's own counters.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use scheduling::plan::{Cache, Limits, plan};
use statemachine::command::SetTenant;
use statemachine::record::{Ceiling, Policy, StoredReply};
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Outcome, Reply};

use super::play::BANDWIDTHS;
use crate::site::{NodeModel, Site, gpus, job_request, pairs};

const WORKLOADS: usize = 5;
const MINUTE_MS: u64 = 60_000;
/// Each tenant with its parent. All but the last are in the subtree of `lab`.
const TENANTS: [(&str, &str); 5] =
    [("lab", ""), ("vision", "lab"), ("robots", "vision"), ("speech", "lab"), (OUTSIDER, "")];
const OUTSIDER: &str = "physics";
const USERS: [&str; 2] = ["ann", "bob"];

/// One is submitted each minute.
#[derive(Clone, Copy, Debug)]
struct Request {
    tenant: &'static str,
    user: &'static str,
    gpu_type: &'static str,
    gpus: u16,
    cores: u16,
    mem_gib: u64,
    limit_minutes: u64,
    run_minutes: u64,
}

struct Job {
    id: JobId,
    request: Request,
    is_running: bool,
    minutes_run: u64,
}

impl Job {
    fn has_ended(&self) -> bool {
        self.minutes_run >= self.request.run_minutes
    }
}

/// The accepted jobs of the subtree, at one moment.
struct Census<'a>(Vec<&'a Job>);

impl Census<'_> {
    fn running(&self, amount: impl Fn(&Request) -> u64) -> u64 {
        self.0.iter().filter(|job| job.is_running).map(|job| amount(&job.request)).sum()
    }

    fn waiting(&self, amount: impl Fn(&Request) -> u64) -> u64 {
        self.0.iter().filter(|job| !job.is_running && !job.has_ended()).map(|job| amount(&job.request)).sum()
    }

    fn gpus_if(&self, counts: impl Fn(&Request) -> bool) -> u64 {
        self.running(|it| if counts(it) { it.gpus.into() } else { 0 })
    }

    fn all(&self, is_allowed: impl Fn(&Request) -> bool) -> bool {
        self.0.iter().all(|job| is_allowed(&job.request))
    }
}

type Holds = fn(&Census<'_>) -> bool;

fn limit(holds: Holds, set: SetTenant) -> (SetTenant, Holds) {
    (set, holds)
}

fn limits() -> Vec<(SetTenant, Holds)> {
    let (none, two_h100) = (SetTenant::default, || Some([("h100".to_owned(), 2)].into()));
    vec![
        limit(|it| it.gpus_if(|_| true) <= 3, SetTenant { limit_gpus: Some(Some(3)), ..none() }),
        limit(|it| it.gpus_if(|job| job.gpu_type == "h100") <= 2, SetTenant { limit_by_type: two_h100(), ..none() }),
        limit(|it| it.running(|job| job.cores.into()) <= 10, SetTenant { limit_cores: Some(Some(10)), ..none() }),
        limit(|it| it.running(|job| job.mem_gib) <= 20, SetTenant { limit_mem_mib: Some(Some(20 << 10)), ..none() }),
        limit(
            |it| it.gpus_if(|job| job.gpu_type == "h100") <= 2 && it.gpus_if(|job| job.gpu_type != "h100") == 0,
            SetTenant { may_borrow: Some(false), guaranteed: two_h100(), ..none() },
        ),
        limit(|it| it.all(|job| job.limit_minutes <= 60), SetTenant { max_limit_ms: Some(60 * MINUTE_MS), ..none() }),
        limit(|it| it.waiting(|_| 1) <= 3, SetTenant { max_pending: Some(3), ..none() }),
        limit(
            |it| USERS.iter().all(|user| it.waiting(|job| (job.user == *user).into()) <= 2),
            SetTenant { max_pending_per_user: Some(2), ..none() },
        ),
        limit(
            |it| it.0.iter().map(|job| job.minutes_run * u64::from(job.request.gpus)).sum::<u64>() <= 60,
            SetTenant { budget_gpu_ms: Some(Some(60 * MINUTE_MS)), ..none() },
        ),
        limit(
            |it| USERS.iter().all(|user| it.gpus_if(|job| job.user == *user) <= 2),
            SetTenant { limit_gpus_per_user: Some(Some(2)), ..none() },
        ),
        limit(
            |it| USERS.iter().all(|user| it.running(|job| (job.user == *user).into()) <= 1),
            SetTenant { limit_jobs_per_user: Some(Some(1)), ..none() },
        ),
    ]
}

/// For each field that is a limit, whether the policy sets it. A new field must be sorted here.
fn set_limits(policy: Policy) -> [(&'static str, bool); 11] {
    let Policy {
        limit: Ceiling { gpus, by_type, cores, mem_mib },
        may_borrow,
        max_limit_ms,
        max_pending,
        max_pending_per_user,
        budget_gpu_ms,
        limit_gpus_per_user,
        limit_jobs_per_user,
        // The two limits on pending jobs at 0, under which nothing runs.
        forbids_pending: _,
        forbids_pending_per_user: _,
        // Entitlements.
        members: _,
        direct_members: _,
        weight: _,
        guaranteed: _,
        owners: _,
        first_shared_job: _,
        promise: _,
        // Defaults, which a subtenant may replace.
        default_limit_ms: _,
        default_class: _,
        default_for: _,
        idle: _,
    } = policy;
    [
        ("gpus", gpus.is_some()),
        ("by_type", !by_type.is_empty()),
        ("cores", cores.is_some()),
        ("mem_mib", mem_mib.is_some()),
        ("may_borrow", !may_borrow),
        ("max_limit_ms", max_limit_ms > 0),
        ("max_pending", max_pending > 0),
        ("max_pending_per_user", max_pending_per_user.is_some()),
        ("budget_gpu_ms", budget_gpu_ms.is_some()),
        ("limit_gpus_per_user", limit_gpus_per_user.is_some()),
        ("limit_jobs_per_user", limit_jobs_per_user.is_some()),
    ]
}

fn workload() -> impl Strategy<Value = Vec<Request>> {
    let owner = (select(&TENANTS[..]), select(&USERS[..]));
    let size = (select(&["h100", "a100"][..]), 1..=2u16, 1..=6u16, 1..=12u64);
    let request =
        (owner, size, select(&[30, 120][..]), 4..=25u64).prop_map(|(owner, size, limit_minutes, run_minutes)| {
            let (((tenant, _), user), (gpu_type, gpus, cores, mem_gib)) = (owner, size);
            Request { tenant, user, gpu_type, gpus, cores, mem_gib, limit_minutes, run_minutes }
        });
    prop::collection::vec(request, 24)
}

/// A cluster in which `lab` has these settings.
fn site_with(limit: &SetTenant) -> Site {
    let mut site = Site { tick_ms: 0, ..Site::default() };
    for gpu_type in ["h100", "a100"] {
        let node = NodeModel { gpu_type, class: pairs(4, 2, 20_000), cores_by_numa: vec![16; 2], mem_mib: 64 << 10 };
        site.join(gpu_type, node);
    }
    for (name, parent) in TENANTS {
        let settings = if name == "lab" { limit.clone() } else { SetTenant::default() };
        site.tenant(SetTenant { name: name.into(), parent: Some(parent.into()), ..settings });
    }
    site
}

fn submit(site: &mut Site, request: Request) -> Option<Job> {
    let Request { tenant, user, gpu_type, cores, mem_gib, limit_minutes, .. } = request;
    let shape = Shape { cores_per_rank: cores, mem_mib_per_rank: mem_gib << 10, ..gpus(request.gpus) };
    let job = job_request(tenant, shape, 0, &[gpu_type], limit_minutes * MINUTE_MS);
    match site.command_of(user, Command::SubmitJob(Box::new(job))) {
        Outcome::Done(Reply::Stored(StoredReply::Job(id))) => {
            Some(Job { id, request, is_running: false, minutes_run: 0 })
        }
        refusal => {
            assert_ne!(tenant, OUTSIDER, "a limit reaches beyond its subtree: {refusal:?}");
            None
        }
    }
}

/// Plays the workload under the limit, and calls `recount` after each minute's submission and starts.
fn play(limit: &SetTenant, workload: &[Request], mut recount: impl FnMut(&Census<'_>)) {
    let (mut site, mut cache, mut jobs) = (site_with(limit), Cache::with(&BANDWIDTHS), Vec::new());
    for request in workload {
        jobs.extend(submit(&mut site, *request));
        let plan = plan(&site.state, &mut cache, &Limits::default(), &site.silent_nodes);
        for token in site.grant(&plan) {
            site.started(token);
        }
        for job in &mut jobs {
            job.is_running = site.state.lease_of(job.id).is_some();
        }
        recount(&Census(jobs.iter().filter(|job| job.request.tenant != OUTSIDER).collect()));
        site.wait_ms(MINUTE_MS);
        for job in jobs.iter_mut().filter(|job| job.is_running) {
            job.minutes_run += 1;
            if job.has_ended() {
                site.finish(site.state.lease_of(job.id).unwrap());
            }
        }
    }
}

#[test]
fn every_limit_of_a_tenant_has_a_recount() {
    let is_tried = |nth: usize| {
        limits().iter().any(|(limit, _)| {
            let state = site_with(limit).state;
            let lab = state.tenants.get(&state.index.tenant_by_name["lab"]).unwrap();
            set_limits(lab.policy.clone())[nth].1
        })
    };
    for (nth, (field, _)) in set_limits(Policy::default()).into_iter().enumerate() {
        assert!(is_tried(nth), "no entry of `limits` sets {field}");
    }
}

#[test]
fn every_limit_holds_for_its_subtree() {
    let (mut runner, limits) = (TestRunner::default(), limits());
    let mut is_exceeded_without_limit = vec![false; limits.len()];
    for _ in 0..WORKLOADS {
        let workload = workload().new_tree(&mut runner).unwrap().current();
        play(&SetTenant::default(), &workload, |census| {
            for ((_, holds), is_exceeded) in limits.iter().zip(&mut is_exceeded_without_limit) {
                *is_exceeded |= !holds(census);
            }
        });
        for (limit, holds) in &limits {
            play(limit, &workload, |census| assert!(holds(census), "{limit:?} is exceeded by {workload:#?}"));
        }
    }
    for ((limit, _), is_exceeded) in limits.iter().zip(is_exceeded_without_limit) {
        assert!(is_exceeded, "no workload reaches {limit:?}");
    }
}
