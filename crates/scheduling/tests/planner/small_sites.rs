//! Small clusters with default settings, and jobs as people submit them: nothing idles them, and nothing starves there.

use std::collections::BTreeMap;

use crate::site::{NodeModel, Site, gpus, hgx, on_nodes, pairs};
use scheduling::plan::{Cache, Limits, Plan, plan};
use scheduling::{Forecast, Reason, Start, why};
use statemachine::command::{SetPolicy, SetTenant};
use statemachine::settings::OrderBy;
use statemachine::spec::Shape;
use statemachine::{Command, JobId, Outcome, TaskKey, Token};

const DAY_MS: u64 = 24 * 3_600_000;

fn machines(count: usize) -> Site {
    let mut site = Site::default();
    for n in 0..count {
        site.join(&format!("n{n}"), hgx("h100"));
    }
    site
}

fn starts(site: &Site, job: JobId) -> bool {
    site.placed(&site.plan(), job).is_some()
}

#[test]
fn no_nodes_are_reserved_for_a_gang_blocked_by_a_job_without_a_time_limit() {
    let mut site = machines(2);
    site.submit(gpus(1), 0, &[]);
    site.start();
    let gang = site.submit(on_nodes(2).gpus(8), 0, &[]);
    let small = site.submit(gpus(1), 0, &[]);
    assert!(starts(&site, small) && !starts(&site, gang));
    let nothing = "no nodes are reserved for it, since jobs without a time limit must end first; that changes once \
         it has waited for 7 days";
    assert!(site.why_notes(gang).iter().any(|line| line == nothing), "{:?}", site.why_notes(gang));
    // Nor once it has aged: what has run for a week without a limit will run on.
    site.wait_ms(7 * DAY_MS);
    assert!(starts(&site, small));
}

#[test]
fn nodes_are_reserved_only_for_a_start_within_a_day() {
    for (limit_ms, kept) in [(DAY_MS / 2, true), (2 * DAY_MS, false)] {
        let mut site = machines(2);
        site.submit_limited("default", gpus(1), 0, &[], limit_ms);
        site.start();
        site.submit_limited("default", on_nodes(2).gpus(8), 0, &[], 60_000);
        let small = site.submit_limited("default", gpus(1), 0, &[], 5 * DAY_MS);
        assert_eq!(starts(&site, small), !kept, "{limit_ms}");
    }
}

/// Notebooks without a limit hold a GPU of two nodes, so no start of the gangs is known. That of the smaller job is.
#[test]
fn gangs_without_a_known_start_do_not_cost_a_smaller_job_its_planned_start() {
    const HOUR_MS: u64 = 3_600_000;
    let mut site = machines(3);
    for (node, count, limit_ms) in [("n0", 1, 0), ("n1", 1, 0), ("n2", 4, 2 * HOUR_MS)] {
        site.submit_on(node, gpus(count), limit_ms);
    }
    site.start();
    (0..3).for_each(|_| _ = site.submit_limited("default", on_nodes(3).gpus(8), 0, &[], HOUR_MS));
    let whole = site.submit_limited("default", gpus(8), 0, &[], HOUR_MS);
    let notebook = site.submit(gpus(1), 0, &[]);
    let plan = site.plan();
    assert_eq!(plan.planned_starts.iter().map(|start| start.task.job).collect::<Vec<_>>(), [whole]);
    let placed = site.placed(&plan, notebook).expect("two other machines have room");
    assert_ne!(placed[0].0, "n2", "that one is kept");
}

/// The start of the first job is kept in any case. The urgent one behind it needs the GPUs beside a notebook, of which a second
/// notebook would leave too few for ever.
#[test]
fn an_unlimited_job_cannot_take_gpus_that_a_second_urgent_job_waits_for() {
    const HOUR_MS: u64 = 3_600_000;
    let mut site = machines(2);
    for (node, count, limit_ms) in [("n0", 8, HOUR_MS / 6), ("n1", 4, 0), ("n1", 2, HOUR_MS)] {
        site.submit_on(node, gpus(count), limit_ms);
    }
    assert_eq!(site.start().len(), 3);
    let first = site.submit_limited("default", gpus(8), 200, &[], 2 * HOUR_MS);
    let urgent = site.submit_limited("default", gpus(4), 100, &[], HOUR_MS);
    let kept = |site: &Site| site.plan().planned_starts.iter().map(|start| start.task.job).collect::<Vec<_>>();
    assert_eq!(kept(&site), [first], "no job is in its way");
    let granted = "no node fails, and no other job moves ahead of it";
    let line = format!("{granted}: nodes are reserved for job {first}, but not yet for this job");
    assert!(site.why_notes(urgent).contains(&line), "{:?}", site.why_notes(urgent));
    let notebook = site.submit(gpus(1), 0, &[]);
    assert_eq!((kept(&site), site.plan().places.len()), (vec![first, urgent], 0));
    assert!(matches!(site.reason(notebook), Reason::Reserved { job, .. } if job == urgent));
    assert!(site.why_notes(urgent).iter().any(|line| line == granted), "{:?}", site.why_notes(urgent));
    // One that has a limit leaves in time.
    let short = site.submit_limited("default", gpus(1), 0, &[], HOUR_MS / 2);
    assert!(starts(&site, short) && !starts(&site, notebook));
}

/// `count` nodes, and the tenant `lab` with a limit of `limit` GPUs.
fn with_limit(count: usize, limit: u32) -> Site {
    let mut site = machines(count);
    let (parent, limit_gpus) = (Some(String::new()), Some(Some(limit)));
    site.tenant(SetTenant { name: "lab".into(), parent, limit_gpus, ..SetTenant::default() });
    site
}

#[test]
fn small_jobs_do_not_take_the_quota_that_their_tenants_large_job_waits_for() {
    const HOUR_MS: u64 = 3_600_000;
    let mut site = with_limit(2, 8);
    (0..8).for_each(|_| _ = site.submit_limited("lab", gpus(1), 0, &[], HOUR_MS));
    let running = site.start();
    site.wait_ms(HOUR_MS / 2);
    let large = site.submit_limited("lab", gpus(8), 0, &[], HOUR_MS);
    site.finish(running[0]);
    let long = site.submit_limited("lab", gpus(1), 0, &[], HOUR_MS);
    assert!(site.plan().places.is_empty(), "{long} would run on when the others have ended");
    let text = "tenant \"lab\" uses 7 of its 8 GPUs, 1 more would pass the limit on top of the jobs ahead of it";
    assert_eq!(site.reason(long).to_string(), text);
    let short = site.submit_limited("lab", gpus(1), 0, &[], HOUR_MS / 3);
    assert!(starts(&site, short) && !starts(&site, long));
    site.cancel(short);
    running[1..].iter().for_each(|token| site.finish(*token));
    assert!(starts(&site, large));
}

#[test]
fn a_planned_start_counts_against_the_quota_only_from_its_start_time() {
    const HOUR_MS: u64 = 3_600_000;
    let mut site = with_limit(3, 16);
    for (tenant, count, limit_ms) in [("lab", 8, HOUR_MS), ("default", 8, 0), ("default", 4, 0)] {
        site.submit_limited(tenant, gpus(count), 0, &[], limit_ms);
        site.start();
    }
    let large = site.submit_limited("lab", gpus(8), 0, &[], HOUR_MS);
    let small = site.submit_for("lab", gpus(4), 0, &[]);
    let plan = site.plan();
    assert_eq!(plan.planned_starts.iter().map(|start| start.task.job).collect::<Vec<_>>(), [large]);
    assert!(site.placed(&plan, small).is_some(), "the large job follows one that ends");
}

#[test]
fn a_job_pinned_to_a_node_does_not_cost_a_gang_its_planned_start() {
    let mut site = machines(4);
    site.policy(SetPolicy { order: Some(OrderBy::Fifo), ..SetPolicy::default() });
    for _ in 0..4 {
        site.submit_limited("default", gpus(5), 0, &[], 3_600_000);
    }
    site.start();
    let bound = site.submit_on("n0", gpus(8), 3_600_000);
    let gang = site.submit_limited("default", on_nodes(3).gpus(8), 0, &[], 3_600_000);
    let long = site.submit_limited("default", gpus(3), 0, &[], 5 * 3_600_000);
    assert!(!starts(&site, bound) && !starts(&site, gang));
    assert!(!starts(&site, long), "it would delay the gang");
}

#[test]
fn an_array_does_not_starve_other_users() {
    let mut site = machines(1);
    let array = site.submit_array("default", gpus(1), 200, 0);
    assert_eq!(site.start().len(), 8);
    site.wait_ms(3_000);
    let other = site.submit_by("bob", gpus(1), 0, 0);
    site.wait_ms(1_000);
    let first = *site.state.leases.iter().next().expect("it runs").0;
    site.finish(first);
    assert!(starts(&site, other), "the next place is the other user's");
    // Age gives an array no right to all that comes free, either.
    site.start();
    site.wait_ms(8 * DAY_MS);
    let other = site.submit_by("bob", gpus(1), 0, 0);
    site.wait_ms(60_000);
    let running = site.state.jobs.get(&array).expect("it lives").value.array().expect("an array").1.open;
    assert!(running > 0);
    let next = *site.state.leases.iter().next().expect("it runs").0;
    site.finish(next);
    assert!(starts(&site, other));
}

#[test]
fn infeasible_jobs_do_not_count_as_aged() {
    let mut site = machines(1);
    site.submit_limited("default", gpus(8), 0, &[], 20 * DAY_MS);
    let running = site.start()[0];
    for _ in 0..70 {
        site.submit_limited("default", gpus(9), 0, &[], DAY_MS);
    }
    let aged = site.submit_limited("default", gpus(8), 0, &[], 9 * DAY_MS);
    site.wait_ms(8 * DAY_MS);
    let urgent = site.submit_limited("default", gpus(8), 10, &[], 60_000);
    site.finish(running);
    assert!(starts(&site, aged) && !starts(&site, urgent));
}

#[test]
fn a_failing_script_does_not_affect_runtime_estimates() {
    let mut site = machines(1);
    let user = {
        let job = site.submit_by("ann", gpus(1), 0, DAY_MS);
        site.state.jobs.get(&job).expect("submitted").value.user
    };
    while site.state.runs.is_empty() && !site.state.index.queue.is_empty() {
        let token = site.start()[0];
        site.started(token);
        site.wait_ms(1_000);
        site.fail(token);
        site.wait_ms(DAY_MS / 24);
    }
    assert_eq!(site.state.guess_ms(user, DAY_MS), DAY_MS);
}

#[test]
fn an_often_preempted_job_is_protected_for_longer() {
    let mut site = machines(1);
    site.urgent_and_low();
    let low = site.submit_of("low", "default", gpus(8));
    let mut least_ms = Vec::new();
    for _ in 0..5 {
        let token = site.start()[0];
        site.started(token);
        assert_eq!(site.state.leases.get(&token).expect("granted").value.task.job, low);
        let mut ran_ms = 0;
        let urgent = site.submit_of_limited("high", gpus(8), 60_000);
        let notes = site.why_notes(urgent);
        let made = loop {
            if let Some(made) = site.plan().preempts.pop() {
                break made;
            }
            site.wait_ms(600_000);
            ran_ms += 600_000;
            assert!(ran_ms < DAY_MS, "it never makes room");
        };
        assert_eq!(notes.iter().any(|line| line.contains("was preempted")), ran_ms > 0, "{notes:?}");
        least_ms.push(ran_ms / 3_600_000);
        assert!(matches!(site.command(Command::Preempt(made)), Outcome::Done(_)));
        site.drain(token);
        let next = site.start()[0];
        assert_eq!(site.state.leases.get(&next).expect("granted").value.task.job, urgent);
        site.finish(next);
    }
    assert_eq!(least_ms, [0, 0, 0, 1, 2]);
}

/// Plays a cluster as its leader does: jobs end after `lasts_ms`, and each cycle knows for which jobs the last one kept
/// nodes.
pub struct Afternoon {
    pub site: Site,
    pub limits: Limits,
    ends: BTreeMap<Token, u64>,
    now_ms: u64,
}

impl Afternoon {
    pub fn new(nodes_of_eight: usize) -> Self {
        Self { site: machines(nodes_of_eight), limits: Limits::default(), ends: BTreeMap::new(), now_ms: 0 }
    }

    /// One second, with a cycle at its end. Each job lasts 5 to 12 s.
    fn second(&mut self) -> Plan {
        self.now_ms += 1_000;
        self.site.wait_ms(1_000);
        let over: Vec<Token> =
            self.ends.iter().filter(|(_, end)| **end <= self.now_ms).map(|(token, _)| *token).collect();
        for token in over {
            self.ends.remove(&token);
            self.site.finish(token);
        }
        let plan = plan(&self.site.state, &mut Cache::default(), &self.limits, &self.site.silent_nodes);
        self.limits.carryover = plan.carryover(&self.site.state);
        for token in self.site.grant(&plan) {
            self.site.started(token);
            self.ends.insert(token, self.now_ms + 5_000 + token.0 * 7_919 % 8 * 1_000);
        }
        plan
    }

    /// Like `second`, with preemptions that complete at once.
    pub fn second_with_preemptions(&mut self) {
        for made in self.second().preempts {
            let victims = made.victims.clone();
            if matches!(self.site.command(Command::Preempt(made)), Outcome::Done(_)) {
                for token in victims {
                    self.ends.remove(&token);
                    self.site.drain(token);
                }
            }
        }
    }

    pub fn busy_gpus(&self) -> u32 {
        self.site.state.leases.iter().flat_map(|(_, lease)| &lease.value.parts).map(|part| part.gpus.count_ones()).sum()
    }

    pub fn has_started(&self, job: JobId) -> bool {
        self.site.state.tasks.get(&TaskKey::only(job)).is_some_and(|task| task.value.attempt > 0)
    }
}

#[test]
fn users_with_equal_arrays_get_equal_gpu_counts() {
    let mut noon = Afternoon::new(2);
    let sweeps = ["ann", "bob", "cem"].map(|user| noon.site.submit_array_by(user, "", gpus(1), 500, 0));
    (0..60).for_each(|_| _ = noon.second());
    let open =
        sweeps.map(|id| noon.site.state.jobs.get(&id).and_then(|job| job.value.array()).map_or(0, |(_, at)| at.open));
    assert!(open.iter().sum::<u32>() == 16 && open.iter().all(|open| (5..=6).contains(open)), "{open:?}");
}

#[test]
fn a_gang_starts_promptly_despite_a_large_array() {
    let mut noon = Afternoon::new(2);
    noon.site.submit_array_by("ann", "", gpus(1), 600, 13_000);
    (0..10).for_each(|_| _ = noon.second());
    let gang = noon.site.submit_by("bob", on_nodes(2).gpus(8), 0, 30_000);
    let waits = (0..120).take_while(|_| {
        noon.second();
        !noon.has_started(gang)
    });
    let waited = waits.count();
    assert!(waited <= 25, "{waited} s");
}

/// All fourteen jobs of a user end at once, while another user's gang waits for all nodes: how many jobs start then.
fn starts_when_many_end(mut site: Site, gang: Shape) -> usize {
    for _ in 0..2 {
        site.submit_by("cem", gpus(1), 0, 600_000);
    }
    site.start().into_iter().for_each(|token| site.started(token));
    for _ in 0..40 {
        site.submit_by("ann", gpus(1), 0, 600_000);
    }
    let running = site.start();
    running.iter().for_each(|token| site.started(*token));
    site.wait_ms(60_000);
    let gang = site.submit_by("bob", gang, 0, 3_600_000);
    let limits = Limits { carryover: site.plan().carryover(&site.state), ..Limits::default() };
    running.iter().for_each(|token| site.finish(*token));
    let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
    assert_eq!(plan.planned_starts[0].task.job, gang);
    plan.places.len()
}

/// Nodes with one GPU each. A job there holds up no other GPU; the published job logs are played on such nodes.
fn single_gpus(count: usize) -> Site {
    let mut site = Site::default();
    for n in 0..count {
        let one = NodeModel { class: pairs(1, 0, 0), cores_by_numa: vec![1, 1], ..hgx("h100") };
        site.join(&format!("n{n}"), one);
    }
    site
}

#[test]
fn a_user_whose_jobs_end_at_once_cannot_take_nodes_reserved_for_a_gang() {
    assert_eq!(starts_when_many_end(machines(2), on_nodes(2).gpus(8)), 0);
    assert_eq!(starts_when_many_end(single_gpus(16), on_nodes(16).gpus(1)), 14);
}

/// A gang of all sixteen GPUs that waits for a two-minute job, and the last cycle's memory. The recent jobs of `cem`
/// were very short, so the next ones are predicted to be. `of` builds a shape from a GPU count.
fn before_a_gang(mut site: Site, of: fn(u16) -> Shape) -> (Site, JobId, Limits) {
    site.submit_by("ann", of(8), 0, 120_000);
    site.start();
    let gang = site.submit_by("bob", of(16), 0, 120_000);
    (0..2).for_each(|_| site.ran("cem", 20_000, 100));
    let limits = Limits { carryover: site.plan().carryover(&site.state), ..Limits::default() };
    (site, gang, limits)
}

#[test]
fn an_unlimited_job_does_not_overtake_a_gang_with_a_known_start() {
    let (mut site, gang, limits) = before_a_gang(machines(2), |gpus| on_nodes(gpus / 8).gpus(8));
    let notebook = site.submit_by("cem", gpus(4), 0, 0);
    site.wait_ms(12_000);
    assert!(starts(&site, notebook), "it has the higher ratio by now");
    let Site { state, silent_nodes, .. } = &site;
    let plan = plan(state, &mut Cache::default(), &limits, silent_nodes);
    assert_eq!((plan.places, plan.planned_starts[0].task.job), (vec![], gang));
    // All replicas answer as the leader plans, without its memory.
    let explain = |job: JobId| why(state, &mut Cache::default(), TaskKey::only(job), silent_nodes).expect("it waits");
    assert_eq!((explain(notebook).reason.code(), explain(notebook).holders[0].job), ("RESERVED", gang));
    let outlook = Forecast::new(state, &mut Cache::default(), silent_nodes, 10_000);
    assert_eq!(outlook.start(TaskKey::only(gang)), explain(gang).latest);
    assert!(matches!(explain(gang).latest, Start::At(_)));
}

#[test]
fn an_unlimited_job_stays_behind_a_gang_that_a_shorter_job_overtook() {
    let mut site = single_gpus(16);
    site.submit_by("dan", gpus(1), 0, 600_000);
    site.start();
    let (mut site, gang, limits) = before_a_gang(site, |gpus| on_nodes(gpus).gpus(1));
    let short = site.submit_by("cem", on_nodes(8).gpus(1), 0, 100_000);
    site.submit_by("cem", on_nodes(4).gpus(1), 0, 0);
    site.wait_ms(12_000);
    let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
    let kept: Vec<JobId> = plan.planned_starts.iter().map(|start| start.task.job).collect();
    assert_eq!((plan.places, kept), (vec![], vec![short, gang]));
}

/// With all six nodes the gang would have four beside what is guaranteed to the other group.
#[test]
fn no_nodes_are_reserved_for_a_gang_that_needs_an_unresponsive_node() {
    const HOUR_MS: u64 = 3_600_000;
    let mut site = machines(6);
    let silent = *site.state.index.node_by_name.get("n5").expect("it has joined");
    site.silent_nodes.insert(silent);
    for (name, guaranteed) in [("vision", 16), ("robotics", 8)] {
        let guaranteed = Some([("h100".to_owned(), guaranteed)].into());
        site.tenant(SetTenant { name: name.into(), guaranteed, ..SetTenant::default() });
    }
    for _ in 0..60 {
        site.submit_limited("vision", gpus(1), 0, &[], HOUR_MS);
    }
    let running = site.start();
    assert_eq!(running.len(), 40);
    site.wait_ms(60_000);
    let gang = site.submit_limited("robotics", on_nodes(4).gpus(8), 0, &[], HOUR_MS);
    site.finish(running[0]);
    assert_eq!(site.plan().places.len(), 1);
    let notes = site.why_notes(gang);
    assert!(
        notes.iter().any(|line| line.contains("the GPUs that it needs are guaranteed to tenants with pending jobs")),
        "{notes:?}"
    );
    assert!(notes.iter().any(|line| line == "n5 is not responding"), "{notes:?}");
}

/// Two groups always use what is guaranteed to them, so a gang of the third never finds four nodes.
#[test]
fn no_nodes_are_reserved_for_a_gang_that_other_tenants_guarantees_block() {
    let mut noon = Afternoon::new(5);
    for (name, guaranteed) in [("vision", 16), ("language", 16), ("robotics", 8)] {
        let guaranteed = Some([("h100".to_owned(), guaranteed)].into());
        noon.site.tenant(SetTenant {
            name: name.into(),
            parent: Some(String::new()),
            guaranteed,
            ..SetTenant::default()
        });
    }
    for tenant in ["vision", "language"] {
        noon.site.submit_array(tenant, gpus(1), 5_000, 0);
    }
    (0..14).for_each(|_| _ = noon.second());
    let gang = noon.site.submit_limited("robotics", on_nodes(4).gpus(8), 0, &[], 30_000);
    for second in 0..40 {
        noon.second();
        assert_eq!(noon.busy_gpus(), 40, "after {second} s");
    }
    assert!(!noon.has_started(gang));
    let expected = format!("{OUTRANKED}: vision, language");
    assert!(noon.site.why_notes(gang).contains(&expected), "{:?}", noon.site.why_notes(gang));
}

const OUTRANKED: &str =
    "no nodes are reserved for it, since the GPUs that it needs are guaranteed to tenants with pending jobs";

/// Full nodes: one tenant's unlimited notebook holds `notebook` GPUs, and another's sweep the rest, `guaranteed` of
/// them by guarantee. Then a third tenant submits a job for `wants` GPUs.
fn beside_a_sweep((nodes, notebook, guaranteed, wants): (usize, u16, u32, u16)) -> (Afternoon, JobId) {
    let mut noon = Afternoon::new(nodes);
    let set = |name: &str| SetTenant { name: name.into(), parent: Some(String::new()), ..SetTenant::default() };
    let guaranteed = Some([("h100".to_owned(), guaranteed)].into());
    noon.site.tenant(set("a"));
    noon.site.tenant(set("b"));
    noon.site.tenant(SetTenant { guaranteed, default_limit_ms: Some(13_000), ..set("v") });
    if notebook > 0 {
        noon.site.submit_for("a", gpus(notebook), 0, &[]);
        let token = noon.site.start()[0];
        noon.site.started(token);
    }
    noon.site.submit_array("v", gpus(1), 400, 0);
    (0..12).for_each(|_| _ = noon.second());
    let job = noon.site.submit_limited("b", gpus(wants), 0, &[], 60_000);
    (noon, job)
}

#[test]
fn no_gpus_are_reserved_for_a_job_that_needs_an_arrays_guaranteed_gpus() {
    for case in [(1, 3, 2, 5), (1, 0, 2, 8), (2, 8, 8, 1)] {
        let (mut noon, job) = beside_a_sweep(case);
        for second in 0..25 {
            noon.second();
            assert_eq!(noon.busy_gpus(), case.0 as u32 * 8, "{case:?} after {second} s");
        }
        assert!(!noon.has_started(job), "{case:?}");
        let Site { state, silent_nodes, .. } = &noon.site;
        let report = why(state, &mut Cache::default(), TaskKey::only(job), silent_nodes).expect("it waits");
        let outlook = Forecast::new(state, &mut Cache::default(), silent_nodes, 10_000);
        assert_eq!((report.latest, outlook.start(TaskKey::only(job))), (Start::Unknown, Start::Unknown), "{case:?}");
        assert!(report.assumes.contains(&format!("{OUTRANKED}: v")), "{case:?}: {:?}", report.assumes);
    }
}

#[test]
fn a_job_that_fits_beside_an_arrays_guaranteed_gpus_starts() {
    for case in [(1, 3, 2, 3), (1, 0, 2, 6), (2, 8, 7, 1)] {
        let (mut noon, job) = beside_a_sweep(case);
        (0..15).for_each(|_| _ = noon.second());
        assert!(noon.has_started(job), "{case:?}");
    }
}
