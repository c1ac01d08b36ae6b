//! No cap of a rule is ever exceeded, none idles room that a job may use, and none starves a large job. Random rules
//! meet random jobs, which are matched and recounted here without the state machine's own records.

use std::sync::Arc;

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use scheduling::plan::{Cache, Limits, plan};
use statemachine::command::{SetTenant, SubmitJob};
use statemachine::record::{Array, StoredReply};
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Outcome, Reply, Token};

use super::play::BANDWIDTHS;
use crate::site::rules::set_rules;
use crate::site::{NodeModel, Site, job_request, on_nodes, pairs};

const SCENARIOS: usize = 40;
const MINUTE_MS: u64 = 60_000;
const TYPES: [&str; 2] = ["h100", "a100"];
const NODE_GPUS: u64 = 4;
const NODE_CORES: u64 = 32;
const NODE_MEM_GIB: u64 = 64;
const SCOPES: [&str; 3] = ["per-user", "per-tenant", "total"];

#[derive(Clone, Copy, Debug)]
struct Request {
    tenant: &'static str,
    user: &'static str,
    class: &'static str,
    /// Empty = any.
    gpu_type: &'static str,
    nodes: u16,
    gpus: u16,
    cores: u16,
    mem_gib: u64,
    tasks: u32,
    minutes: u64,
}

const SMALL: Request = Request {
    tenant: "a",
    user: "ann",
    class: "",
    gpu_type: "h100",
    nodes: 1,
    gpus: 1,
    cores: 8,
    mem_gib: 16,
    tasks: 1,
    minutes: 7,
};

/// A rule's words for whom it matches, and the same as a function.
type Match = (&'static str, fn(&Request) -> bool);

const MATCHES: [Match; 5] = [
    ("", |_| true),
    ("unless.class=low", |job| job.class != "low"),
    ("when.tenant=a", |job| job.tenant == "a"),
    ("when.gpus=2..", |job| job.gpus * job.nodes >= 2),
    ("when.user=ann unless.time-limit=..5m", |job| job.user == "ann" && job.minutes > 5),
];

#[derive(Clone, Copy, Debug)]
struct Cap {
    matches: Match,
    scope: &'static str,
    key: &'static str,
    /// In GPUs' shares of a node, or in jobs.
    units: u64,
}

impl Cap {
    fn limit(&self) -> u64 {
        match self.key {
            "cores" => self.units * NODE_CORES / NODE_GPUS,
            "mem" => self.units * NODE_MEM_GIB * 1_024 / NODE_GPUS,
            _ => self.units,
        }
    }

    /// Whether the cap counts `other` together with `job`.
    fn counts(&self, job: &Request, other: &Request) -> bool {
        let has_same_holder = match self.scope {
            "per-user" => job.user == other.user,
            "per-tenant" => job.tenant == other.tenant,
            _ => true,
        };
        has_same_holder && self.matches.1(job) && self.matches.1(other)
    }

    /// What one task takes of it on GPUs of this type.
    fn amount(&self, job: &Request, gpu_type: &str) -> u64 {
        let by_cores = u64::from(job.cores) * NODE_GPUS / NODE_CORES;
        let gpus = u64::from(job.gpus).max(by_cores).max(job.mem_gib * NODE_GPUS / NODE_MEM_GIB);
        let on_each = match self.key {
            "jobs" => return 1,
            "cores" => job.cores.into(),
            "mem" => job.mem_gib * 1_024,
            "types.h100" if gpu_type != "h100" => 0,
            _ => gpus,
        };
        on_each * u64::from(job.nodes)
    }
}

struct Running {
    token: Token,
    request: Request,
    gpu_type: &'static str,
    ends_ms: u64,
}

/// Two nodes of each type, under some caps.
struct Lab {
    site: Site,
    cache: Cache,
    limits: Limits,
    submitted: Vec<(JobId, Request)>,
    running: Vec<Running>,
}

impl Lab {
    fn new(caps: &[Cap]) -> Self {
        let mut site = Site { tick_ms: 0, ..Site::default() };
        for (gpu_type, nth) in TYPES.into_iter().flat_map(|gpu_type| [(gpu_type, 1), (gpu_type, 2)]) {
            let cores_by_numa = vec![NODE_CORES as u16 / 2; 2];
            let node = NodeModel { gpu_type, class: pairs(4, 2, 20_000), cores_by_numa, mem_mib: NODE_MEM_GIB << 10 };
            site.join(&format!("{gpu_type}-{nth}"), node);
        }
        site.urgent_and_low();
        ["a", "b"].into_iter().for_each(|name| site.tenant(SetTenant { name: name.into(), ..SetTenant::default() }));
        let line =
            |(nth, cap): (usize, &Cap)| format!("r{nth} {} {}.{}={}", cap.matches.0, cap.scope, cap.key, cap.limit());
        let lines: Vec<String> = caps.iter().enumerate().map(line).collect();
        let outcome = site.command(set_rules(&lines.iter().map(String::as_str).collect::<Vec<_>>()));
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
        let cache = Cache::with(&BANDWIDTHS);
        Self { site, cache, limits: Limits::for_leader(), submitted: Vec::new(), running: Vec::new() }
    }

    fn submit(&mut self, request: Request) -> JobId {
        let shape = on_nodes(request.nodes).gpus(request.gpus);
        let shape = Shape { cores_per_rank: request.cores, mem_mib_per_rank: request.mem_gib << 10, ..shape };
        let types: &[&str] = if request.gpu_type.is_empty() { &[] } else { &[request.gpu_type] };
        let job = job_request(request.tenant, shape, 0, types, request.minutes * MINUTE_MS);
        let mut job = SubmitJob { priority_class: request.class.into(), ..job };
        if request.tasks > 1 {
            job.spec.terms.get_or_insert_default().array =
                Some(Array { ranges: vec![(1, request.tasks)], throttle: 0 });
        }
        let outcome = self.site.command_of(request.user, Command::SubmitJob(Box::new(job)));
        let Outcome::Done(Reply::Stored(StoredReply::Job(id))) = outcome else { panic!("{outcome:?}") };
        self.submitted.push((id, request));
        id
    }

    /// Plans until nothing more starts. `apply` must accept all that the planner proposes.
    fn settle(&mut self) {
        loop {
            let plan = plan(&self.site.state, &mut self.cache, &self.limits, &self.site.silent_nodes);
            self.limits.carryover = Arc::clone(&plan.carryover(&self.site.state));
            for token in self.site.grant(&plan) {
                self.record_start(token);
            }
            for preempt in &plan.preempts {
                let outcome = self.site.command(Command::Preempt(preempt.clone()));
                assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
            }
            for victim in plan.preempts.iter().flat_map(|preempt| &preempt.victims) {
                self.site.drain(*victim);
                self.running.retain(|job| job.token != *victim);
            }
            if plan.places.is_empty() && plan.preempts.is_empty() {
                return;
            }
        }
    }

    fn record_start(&mut self, token: Token) {
        self.site.started(token);
        let lease = &self.site.state.leases.get(&token).unwrap().value;
        // An array's tasks have the IDs after its own.
        let (_, request) = *self.submitted.iter().rfind(|(id, _)| *id <= lease.task.job).unwrap();
        let node = self.site.name(lease.parts[0].node);
        let gpu_type = TYPES.into_iter().find(|gpu_type| node.starts_with(gpu_type)).unwrap();
        let ends_ms = self.site.state.meta.clock_ms + request.minutes * MINUTE_MS;
        self.running.push(Running { token, request, gpu_type, ends_ms });
    }

    fn pass_a_minute(&mut self) {
        self.site.wait_ms(MINUTE_MS);
        let now_ms = self.site.state.meta.clock_ms;
        for ended in self.running.extract_if(.., |job| job.ends_ms <= now_ms) {
            self.site.finish(ended.token);
        }
    }

    fn is_exceeded(&self, cap: &Cap) -> bool {
        self.running.iter().any(|job| {
            let counted = self.running.iter().filter(|other| cap.counts(&job.request, &other.request));
            counted.map(|other| cap.amount(&other.request, other.gpu_type)).sum::<u64>() > cap.limit()
        })
    }
}

fn caps() -> impl Strategy<Value = Vec<Cap>> {
    let keys = select(&["gpus", "types.h100", "cores", "mem", "jobs"][..]);
    let cap = (select(&MATCHES[..]), select(&SCOPES[..]), keys, 0..=6u64);
    prop::collection::vec(cap.prop_map(|(matches, scope, key, units)| Cap { matches, scope, key, units }), 1..=3)
}

fn workload() -> impl Strategy<Value = Vec<Request>> {
    let owner = (select(&["a", "b"][..]), select(&["ann", "bob"][..]), select(&["", "low", "high"][..]));
    let size = (select(&["", "h100", "a100"][..]), select(&[1, 1, 2][..]), 1..=2u16, 2..=18u16, 2..=34u64);
    let request = (owner, size, select(&[1, 1, 1, 4][..]), 3..=12u64).prop_map(|(owner, size, tasks, minutes)| {
        let (tenant, user, class) = owner;
        let (gpu_type, nodes, gpus, cores, mem_gib) = size;
        Request { tenant, user, class, gpu_type, nodes, gpus, cores, mem_gib, tasks, minutes }
    });
    prop::collection::vec(request, 16)
}

/// Submits one job a minute, and calls `look` after each minute's starts until all that can start have ended.
fn play(caps: &[Cap], workload: &[Request], mut look: impl FnMut(&Lab)) -> Lab {
    let mut lab = Lab::new(caps);
    let mut arriving = workload.iter();
    loop {
        let arrived = arriving.next().map(|request| lab.submit(*request));
        lab.settle();
        look(&lab);
        if arrived.is_none() && lab.running.is_empty() {
            return lab;
        }
        lab.pass_a_minute();
    }
}

#[test]
fn no_cap_is_exceeded_and_every_job_within_its_caps_runs() {
    let mut runner = TestRunner::default();
    let mut reached = 0;
    for _ in 0..SCENARIOS {
        let (caps, workload) = (caps(), workload()).new_tree(&mut runner).unwrap().current();
        let mut is_exceeded_without_caps = false;
        play(&[], &workload, |lab| is_exceeded_without_caps |= caps.iter().any(|cap| lab.is_exceeded(cap)));
        reached += usize::from(is_exceeded_without_caps);
        let end = play(&caps, &workload, |lab| {
            assert!(caps.iter().all(|cap| !lab.is_exceeded(cap)), "{caps:#?} are exceeded by {workload:#?}");
        });
        for (id, job) in &end.submitted {
            let fits = |gpu_type: &&str| {
                caps.iter().all(|cap| !cap.counts(job, job) || cap.amount(job, gpu_type) <= cap.limit())
            };
            let may_run = TYPES.iter().filter(|gpu_type| ["", **gpu_type].contains(&job.gpu_type)).any(fits);
            let has_ended = end.site.state.jobs.get(id).is_none_or(|job| job.value.ended.is_some());
            assert_eq!(has_ended, may_run, "{job:?} under {caps:#?}");
        }
    }
    assert!(reached >= SCENARIOS / 2, "only {reached} workloads reach their caps");
}

/// The minutes for which a job that needs all of each cap waits, while small jobs of both users keep coming.
fn wait_of_large_job(caps: &[Cap]) -> Option<u64> {
    let mut lab = Lab::new(caps);
    let mut large = None;
    for minute in 0..120 {
        if minute == 10 {
            large = Some(lab.submit(Request { gpus: 4, cores: 32, mem_gib: 64, minutes: 5, class: "high", ..SMALL }));
        }
        for user in ["ann", "bob"] {
            lab.submit(Request { user, minutes: 5 + (minute + user.len() as u64 * minute) % 7, ..SMALL });
        }
        lab.settle();
        if large.is_some_and(|id| lab.site.state.lease_of(id).is_some()) {
            return Some(minute - 10);
        }
        lab.pass_a_minute();
    }
    None
}

#[test]
fn no_cap_and_no_pair_of_caps_starves_a_large_job() {
    let mut all = Vec::new();
    for scope in SCOPES {
        all.extend(["gpus", "types.h100", "cores", "mem"].map(|key| Cap { matches: MATCHES[0], scope, key, units: 4 }));
    }
    for (nth, first) in all.iter().enumerate() {
        for second in &all[nth..] {
            let caps = [*first, Cap { units: 6, ..*second }];
            for caps in [caps, [Cap { units: 6, ..*first }, *second]] {
                // Its user's caps, the shared ones and the nodes each drain within the longest small job.
                assert!(wait_of_large_job(&caps).is_some_and(|minutes| minutes <= 3 * 11), "{caps:#?}");
            }
        }
    }
}

#[test]
fn a_job_for_any_type_takes_the_one_whose_cap_has_room() {
    for scope in SCOPES {
        let mut lab = Lab::new(&[Cap { matches: MATCHES[0], scope, key: "types.h100", units: 1 }]);
        lab.submit(SMALL);
        lab.settle();
        // Best fit would choose the node that is partly used.
        lab.submit(Request { gpu_type: "", tasks: 9, ..SMALL });
        lab.settle();
        assert_eq!(lab.running.iter().filter(|job| job.gpu_type == "a100").count(), 8, "{scope}");
    }
}

#[test]
fn a_job_preempts_to_get_within_a_shared_cap_but_not_within_its_users() {
    for (scope, preempts) in [("total", true), ("per-tenant", true), ("per-user", false)] {
        let mut lab = Lab::new(&[Cap { matches: MATCHES[0], scope, key: "gpus", units: 1 }]);
        lab.submit(Request { class: "low", ..SMALL });
        lab.settle();
        let urgent = lab.submit(Request { class: "high", ..SMALL });
        lab.settle();
        assert_eq!(lab.site.state.lease_of(urgent).is_some(), preempts, "{scope}");
    }
}
