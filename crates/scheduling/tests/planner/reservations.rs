//! Reservations: the planner starts nothing that may overlap one, its jobs get its nodes when it begins, and a pending
//! job reports which reservation blocks it, and until when.

use std::collections::{BTreeMap, BTreeSet};

use crate::site::{Site, any_nodes, gpus, hgx, mock_v100, on_nodes};
use proptest::prelude::*;
use scheduling::explain::{infeasibility, why};
use scheduling::plan::{Cache, Plan};
use scheduling::{Forecast, Reason, Start, Why};
use statemachine::command::{CreateReservation, NodeSelection, SetTenant};
use statemachine::nodes::selector::Selector;
use statemachine::spec::Shape;
use statemachine::{Code, Command, JobId, NodeId, Outcome, ReservationId, TaskKey, Token};

const MINUTE: u64 = 60_000;
/// SIGTERM to SIGKILL of the site's jobs.
const GRACE: u64 = 10_000;

/// A maintenance of these nodes that begins in `from_ms`; all nodes where none are named.
pub fn maintenance(site: &Site, name: &str, nodes: &[&str], (from_ms, duration_ms): (u64, u64)) -> CreateReservation {
    CreateReservation {
        name: name.into(),
        maintenance: true,
        nodes: NodeSelection { names: nodes.iter().map(|name| (*name).into()).collect(), ..NodeSelection::default() },
        start_wall_ms: site.state.meta.wall_ms.saturating_add_unsigned(from_ms),
        duration_ms,
        ..CreateReservation::default()
    }
}

fn create(site: &mut Site, create: CreateReservation) -> bool {
    matches!(site.command(Command::CreateReservation(Box::new(create))), Outcome::Done(_))
}

fn site_of(nodes: u8) -> Site {
    let mut site = Site::default();
    for nth in 1..=nodes {
        site.join(&format!("n{nth}"), mock_v100());
    }
    site
}

fn submit(site: &mut Site, shape: Shape, limit_ms: u64) -> JobId {
    site.submit_limited("default", shape, 0, &[], limit_ms)
}

fn placed(plan: &Plan) -> Vec<JobId> {
    plan.places.iter().map(|place| place.task.job).collect()
}

fn ask(site: &Site, job: JobId) -> Why {
    why::why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).expect("it waits")
}

/// Sets nodes aside for the jobs that name the reservation.
fn reserve(site: &mut Site, name: &str, nodes: &[&str], times: (u64, u64)) {
    let window = maintenance(site, name, nodes, times);
    assert!(create(site, CreateReservation { maintenance: false, ..window }));
}

fn tenant(site: &mut Site, name: &str) {
    site.tenant(SetTenant { name: name.into(), parent: Some(String::new()), ..SetTenant::default() });
}

/// In how many ms a waiting job starts at the latest.
fn starts_in(site: &Site, job: JobId) -> Option<u64> {
    match Forecast::new(&site.state, &mut Cache::default(), &site.silent_nodes, 1_000_000).start(TaskKey::only(job)) {
        Start::At(at) => Some(at - site.state.meta.clock_ms),
        Start::Now | Start::Unknown => None,
    }
}

#[test]
fn a_job_that_would_overlap_maintenance_waits_until_it_is_over() {
    let mut site = site_of(1);
    let spring = maintenance(&site, "spring", &["n1"], (10 * MINUTE, 5 * MINUTE));
    assert!(create(&mut site, spring));
    let long = submit(&mut site, gpus(1), 10 * MINUTE);
    let endless = submit(&mut site, gpus(1), 0);
    let short = submit(&mut site, gpus(1), 9 * MINUTE);
    assert_eq!(placed(&site.plan()), [short]);
    site.start();
    let now_ms = site.state.meta.clock_ms;
    for job in [long, endless] {
        let reason = site.reason(job);
        assert_eq!(reason.code(), "MAINTENANCE");
        let text = reason.to_string();
        assert!(text.contains("held for maintenance spring, which begins in 10 min and ends in 15 min"), "{text}");
        assert!(text.contains("with a time limit of 9 min 49 s or less"), "{text}");
        let answer = why::why(&site.state, &mut Cache::default(), TaskKey::only(job), &site.silent_nodes).unwrap();
        assert!(matches!(answer.soonest, Start::At(at) if at >= now_ms + 15 * MINUTE - 100), "{:?}", answer.soonest);
        assert!(answer.changes.iter().any(|change| change.ask == "--time-limit 9m" && change.start == Start::Now));
    }
    // The estimate steps over the window.
    let at = starts_in(&site, long).expect("it can be told");
    assert!((15 * MINUTE - 100..=15 * MINUTE).contains(&at), "{at} from {now_ms}");
    site.wait_ms(10 * MINUTE);
    let text = site.reason(long).to_string();
    assert!(text.contains("held for maintenance spring, which ends in 5 min"), "{text}");
    assert!(!text.contains("time limit"), "{text}");
    site.wait_ms(5 * MINUTE);
    assert_eq!(placed(&site.plan()), [long, endless]);
}

#[test]
fn a_reservation_separates_its_jobs_from_all_other_jobs() {
    let mut site = site_of(2);
    let demo = maintenance(&site, "demo", &["n2"], (MINUTE, 5 * MINUTE));
    assert!(create(&mut site, CreateReservation { maintenance: false, ..demo }));
    let own = site.submit_inside("demo", gpus(4), 3 * MINUTE);
    let other = submit(&mut site, gpus(4), 0);
    let third = submit(&mut site, gpus(4), 2 * MINUTE);
    let plan = site.plan();
    assert_eq!(placed(&plan), [other]);
    assert_eq!(site.placed(&plan, other).unwrap()[0].0, "n1");
    site.start();
    assert_eq!(site.reason(own).code(), "RESERVATION_AHEAD");
    assert_eq!(site.reason(third).code(), "SET_ASIDE");
    assert!((MINUTE - 10..=MINUTE).contains(&starts_in(&site, own).unwrap()));
    assert!((6 * MINUTE - 10..=6 * MINUTE).contains(&starts_in(&site, third).unwrap()));
    site.wait_ms(MINUTE);
    let plan = site.plan();
    assert_eq!(placed(&plan), [own]);
    assert_eq!(site.placed(&plan, own).unwrap()[0].0, "n2");
    site.start();
    // A second one of its own finds its node busy, whatever else is free.
    let again = site.submit_inside("demo", gpus(1), MINUTE);
    assert_eq!(placed(&site.plan()), []);
    assert_eq!(site.reason(again).code(), "GPUS_BUSY");
    assert!(site.reason(again).to_string().contains("the best candidate, n2, has 0 free"), "{}", site.reason(again));
    site.wait_ms(5 * MINUTE);
    assert_eq!(site.reason(again).code(), "RESERVATION_GONE");
}

#[test]
fn a_gangs_start_estimate_precedes_a_reservation_only_if_it_ends_in_time() {
    let mut site = site_of(2);
    submit(&mut site, on_nodes(2).gpus(2), 5 * MINUTE);
    site.start();
    let gang = submit(&mut site, on_nodes(2).gpus(4), 5 * MINUTE);
    let spring = maintenance(&site, "spring", &[], (30 * MINUTE, 10 * MINUTE));
    assert!(create(&mut site, spring));
    let at = starts_in(&site, gang).unwrap();
    assert!((5 * MINUTE..=5 * MINUTE + GRACE).contains(&at), "{at}");
    let long = submit(&mut site, on_nodes(2).gpus(4), 29 * MINUTE);
    let at = starts_in(&site, long).unwrap();
    assert!((40 * MINUTE - 100..=40 * MINUTE).contains(&at), "{at}");
}

/// Half of the node is free. A job waits for all of it and starts before the reservation.
#[test]
fn the_suggested_time_limit_fits_before_the_next_job_and_the_reservation() {
    for (maintains, limit_ms, code) in
        [(true, 0, "MAINTENANCE"), (false, 0, "SET_ASIDE"), (false, 5 * MINUTE, "RESERVED")]
    {
        let mut site = site_of(1);
        submit(&mut site, gpus(2), 2 * MINUTE);
        assert_eq!(site.start().len(), 1);
        let show = maintenance(&site, "show", &["n1"], (6 * MINUTE, 30 * MINUTE));
        assert!(create(&mut site, CreateReservation { maintenance: maintains, ..show }));
        submit(&mut site, gpus(4), MINUTE);
        let job = submit(&mut site, gpus(1), limit_ms);
        let answer = ask(&site, job);
        let text = answer.reason.to_string();
        assert_eq!(answer.reason.code(), code);
        assert!(text.ends_with("with a time limit of 119 s or less"), "{text}");
        assert!(answer.changes.iter().any(|change| change.ask == "--time-limit 1m" && change.start == Start::Now));
        // The job's start is behind the reservation, which its reason does not always tell.
        let is_reported = answer.assumes.iter().any(|line| line.starts_with("it starts after reservation show"));
        assert_eq!(is_reported, code == "RESERVED", "{:?}", answer.assumes);
    }
}

#[test]
fn a_delaying_reservation_is_reported_with_a_time_limit_that_fits() {
    let mut site = site_of(1);
    submit(&mut site, gpus(4), 4 * MINUTE);
    site.start();
    let job = submit(&mut site, gpus(4), 4 * MINUTE);
    let before = starts_in(&site, job).expect("the other one has a limit");
    assert!((4 * MINUTE..=4 * MINUTE + GRACE).contains(&before), "{before}");
    reserve(&mut site, "demo", &["n1"], (6 * MINUTE, 30 * MINUTE));
    assert!(starts_in(&site, job).is_some_and(|at| at > 35 * MINUTE));
    let answer = ask(&site, job);
    assert_eq!(answer.reason.code(), "GPUS_BUSY");
    let expected = "it starts after reservation demo, which begins in 6 min and ends in 36 min";
    assert!(answer.assumes.iter().any(|line| line == expected), "{:?}", answer.assumes);
    let shorter = answer.changes.iter().find(|change| change.ask == "--time-limit 1m").expect("it ends before");
    let by_ms = site.state.meta.clock_ms + before;
    assert!(matches!(shorter.start, Start::At(at) if at <= by_ms), "{:?}", shorter.start);
}

/// The other job waits for the end of the window, and then never leaves.
#[test]
fn a_gang_starts_when_its_reservation_begins_despite_jobs_ahead_of_it() {
    let mut site = site_of(2);
    site.ran("alice", MINUTE, MINUTE);
    tenant(&mut site, "third");
    reserve(&mut site, "show", &[], (5 * MINUTE, 5 * MINUTE));
    let gang = site.submit_inside("show", on_nodes(2).gpus(4), MINUTE);
    let endless = site.submit_for("third", gpus(1), 0, &[]);
    assert_eq!(site.plan().reasons[0].0.job, endless, "its tenant has used nothing");
    let at = starts_in(&site, gang).expect("it is known");
    assert!((5 * MINUTE - 100..=5 * MINUTE).contains(&at), "{at}");
    let notes = site.why_notes(gang);
    assert!(notes.iter().all(|line| !line.contains("first")), "{notes:?}");
}

#[test]
fn why_does_not_blame_a_job_that_waits_for_other_reserved_nodes() {
    let mut site = site_of(3);
    tenant(&mut site, "other");
    let first = Selector { only: ["n1".to_owned()].into(), ..Selector::default() };
    let on_first = Shape { node_selector: Some(Box::new(first)), ..gpus(4) };
    site.submit_limited("other", on_first.clone(), 0, &[], 10 * MINUTE);
    assert_eq!(site.start().len(), 1);
    reserve(&mut site, "demo", &["n2", "n3"], (MINUTE, 5 * MINUTE));
    let own = site.submit_inside("demo", on_nodes(2).gpus(4), MINUTE);
    let job = site.submit_limited("other", on_first, 0, &[], MINUTE);
    assert_eq!(site.plan().reasons[0].0.job, own);
    let notes = site.why_notes(job);
    assert!(notes.iter().all(|line| !line.contains("first")), "{notes:?}");
    site.submit_on("n1", gpus(4), MINUTE);
    let notes = site.why_notes(job);
    assert!(notes.iter().any(|line| line.starts_with("1 job is ahead of it")), "{notes:?}");
    assert!(notes.iter().any(|line| line.starts_with("tenant default goes first")), "{notes:?}");
}

#[test]
fn a_job_too_large_for_its_reservation_is_reported_in_advance() {
    let mut site = site_of(3);
    site.join("h1", hgx("h100"));
    reserve(&mut site, "demo", &["n2"], (MINUTE, 5 * MINUTE));
    let parts = site.submit_inside("demo", any_nodes().gpus(8), MINUTE);
    let whole = site.submit_inside("demo", gpus(8), MINUTE);
    let fits = site.submit_inside("demo", gpus(4), MINUTE);
    let in_parts = "needs 8 GPUs split evenly across nodes in reservation demo; no set of nodes fits such a split, 4 \
         on one machine would fit";
    let on_one = "needs 8 GPUs on one node in reservation demo; no node is large enough; the largest, n2, has 4";
    for (job, wanted) in [(parts, in_parts), (whole, on_one)] {
        let record = &site.state.jobs.get(&job).expect("submitted").value;
        let at_submission = infeasibility(&site.state, &mut Cache::default(), record).expect("it can't run");
        let answer = ask(&site, job);
        assert_eq!((answer.reason.code(), answer.latest), ("NEVER", Start::Unknown));
        for reason in [&at_submission, &*answer.reason, &site.reason(job)] {
            assert_eq!(reason.to_string(), wanted);
        }
    }
    assert_eq!(site.reason(fits).code(), "RESERVATION_AHEAD");
    site.wait_ms(MINUTE);
    assert_eq!((site.reason(whole).code(), placed(&site.plan())), ("NEVER", vec![fits]));
}

// ---------------------------------------------------------------------------------------------------------- properties

#[derive(Clone, Debug)]
enum Step {
    Submit { nodes: u16, gpus: u16, limit_ms: u64, inside: usize },
    Reserve { nodes: u8, from_ms: u64, duration_ms: u64, maintenance: bool, requeue: bool },
    End(usize),
    Start,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    let limit = prop_oneof![1 => Just(0), 4 => 1_000..20 * MINUTE];
    let submit = (1u16..=2, 0u16..=4, limit, 0usize..8).prop_map(|(nodes, gpus, limit_ms, inside)| Step::Submit {
        nodes,
        gpus,
        limit_ms,
        inside,
    });
    let reserve = (1u8..8, 0..20 * MINUTE, 1_000..20 * MINUTE, any::<bool>(), any::<bool>()).prop_map(
        |(nodes, from_ms, duration_ms, maintenance, requeue)| Step::Reserve {
            nodes,
            from_ms,
            duration_ms,
            maintenance,
            requeue,
        },
    );
    prop_oneof![
        5 => submit,
        2 => reserve,
        1 => any::<usize>().prop_map(Step::End),
        4 => Just(Step::Start),
        4 => (1_000..10 * MINUTE).prop_map(Step::Wait),
    ]
}

/// A site whose jobs end at their limits, and what had been started when each reservation was made.
struct Story {
    site: Site,
    made: BTreeMap<ReservationId, Token>,
    names: u32,
}

impl Story {
    fn play(&mut self, step: Step) -> Result<(), TestCaseError> {
        match step {
            Step::Submit { nodes, gpus, limit_ms, inside } => self.submit(on_nodes(nodes).gpus(gpus), limit_ms, inside),
            Step::Reserve { nodes, from_ms, duration_ms, maintenance, requeue } => {
                let named: Vec<String> =
                    (1..=3u8).filter(|nth| nodes & (1 << (nth - 1)) != 0).map(|nth| format!("n{nth}")).collect();
                let named: Vec<&str> = named.iter().map(String::as_str).collect();
                self.names += 1;
                let name = format!("r{}", self.names);
                let window = self::maintenance(&self.site, &name, &named, (from_ms, duration_ms));
                if create(&mut self.site, CreateReservation { maintenance, requeue, ..window }) {
                    let (id, _) = self.site.state.reservation(&name).unwrap();
                    self.made.insert(id, self.site.state.meta.token);
                }
            }
            Step::End(nth) => {
                let names: Vec<String> =
                    self.site.state.reservations.iter().map(|(_, window)| window.name.clone()).collect();
                if let Some(name) = names.get(nth % names.len().max(1)) {
                    self.site.command(Command::EndReservation { name: name.clone() });
                }
            }
            Step::Start => self.start()?,
            Step::Wait(ms) => self.wait(ms),
        }
        self.check()
    }

    fn submit(&mut self, shape: Shape, limit_ms: u64, inside: usize) {
        let open = self.site.state.reservations.iter().filter(|(_, window)| !window.is_maintenance());
        let open: Vec<String> = open.map(|(_, window)| window.name.clone()).collect();
        // Half of the jobs name none.
        match open.get(inside / 2).filter(|_| inside % 2 == 1) {
            Some(name) => drop(self.site.try_submit_inside(name, shape, limit_ms)),
            None => drop(submit(&mut self.site, shape, limit_ms)),
        }
    }

    /// Everything that is planned is granted, but for what a millisecond pushed into a window; waiting jobs know why.
    fn start(&mut self) -> Result<(), TestCaseError> {
        for _ in 0..20 {
            let plan = self.site.plan();
            for (task, reason) in &plan.reasons {
                prop_assert_ne!(&**reason, &Reason::Soon, "job {}", task.job);
            }
            if plan.places.is_empty() {
                return Ok(());
            }
            for command in plan.commands() {
                let Outcome::Done(statemachine::Reply::Plan(answers)) = self.site.command(Command::Plan(command))
                else {
                    return Err(TestCaseError::fail("the plan was refused"));
                };
                for answer in answers {
                    let code = answer.err().map(|no| no.code);
                    prop_assert!(matches!(code, None | Some(Code::Reserved)), "{:?}", code);
                }
            }
        }
        Err(TestCaseError::fail("it plans again and again what is refused"))
    }

    /// Time passes, and each job ends at its limit and grace, or at once where it has been decided.
    fn wait(&mut self, ms: u64) {
        let until_ms = self.site.state.meta.clock_ms + ms;
        loop {
            let end = |(token, lease): (&Token, &statemachine::record::Versioned<statemachine::record::Lease>)| {
                let spec = &self.site.state.jobs.get(&lease.value.task.job)?.value.spec;
                let length_ms = if lease.value.verdict.is_some() { Some(0) } else { spec.length_ms() };
                Some((lease.value.granted_ms + length_ms?, *token))
            };
            let next = self.site.state.leases.iter().filter_map(end).min();
            let Some((end_ms, token)) = next.filter(|(end, _)| *end <= until_ms) else { break };
            let now_ms = self.site.state.meta.clock_ms;
            // The report comes a few commands later: these take milliseconds.
            self.site.state.meta.clock_ms = now_ms.max(end_ms.saturating_sub(10));
            self.site.finish(token);
        }
        self.site.wait_ms(until_ms.saturating_sub(self.site.state.meta.clock_ms));
    }

    /// No job without right is inside a window on its nodes, unless it was there before the window was made.
    fn check(&self) -> Result<(), TestCaseError> {
        let state = &self.site.state;
        state.check().map_err(|broken| TestCaseError::fail(broken.to_string()))?;
        for (id, window) in state.reservations.iter().filter(|(_, window)| window.begun.is_some()) {
            for (token, lease) in state.leases.iter() {
                let nodes: BTreeSet<NodeId> = lease.value.parts.iter().map(|part| part.node).collect();
                let spec = &state.jobs.get(&lease.value.task.job).unwrap().value.spec;
                let stranger = spec.reservation() != window.name && !nodes.is_disjoint(&window.nodes);
                let decided = lease.value.verdict.is_some();
                // One that started by the right of a window before this one may outlast that.
                let before = *token <= self.made[id];
                prop_assert!(!stranger || decided || before, "{:?} is inside {:?}", spec, window);
            }
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn no_job_is_placed_to_overlap_an_existing_reservation(steps in prop::collection::vec(step(), 1..60)) {
        let mut story = Story { site: site_of(3), made: BTreeMap::new(), names: 0 };
        for step in steps {
            story.play(step)?;
        }
    }
}
