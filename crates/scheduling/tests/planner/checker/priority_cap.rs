//! Under a cap, no priority or nice value that a user may set delays or stops another job. Each scenario is played twice:
//! with the values that its users try, and without those that would move a job ahead. The same jobs must start and stop
//! in the same order.

use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use scheduling::plan::{Cache, Limits, plan};
use statemachine::command::{NewOrder, SetPolicy, SetPriority, SetTenant, UpdateJob};
use statemachine::record::Role;
use statemachine::settings::OrderBy;
use statemachine::spec::JobOptions;
use statemachine::{Command, JobId, Outcome, Token};

use super::play::BANDWIDTHS;
use super::scenario::{CLASSES, Class};
use crate::site::{Site, gpus, job_request, mock_v100};

const SCENARIOS: usize = 40;
const TENANTS: [&str; 2] = ["vision", "speech"];
/// Far more cycles than a scenario's jobs need to settle.
const MAX_CYCLES: usize = 100;

#[derive(Clone, Copy, Debug)]
struct Request {
    user: &'static str,
    tenant: &'static str,
    gpus: u16,
    /// 0 names none.
    priority: i32,
    nice: i16,
    /// The user sets both after the submission.
    by_update: bool,
}

#[derive(Clone, Debug)]
struct Scenario {
    order: OrderBy,
    default_class: Option<Class>,
    requests: Vec<Request>,
}

#[derive(Debug, PartialEq)]
enum Event {
    Starts(JobId),
    IsPreempted(JobId),
}

impl Scenario {
    fn default_priority(&self) -> i32 {
        self.default_class.map_or(0, |class| class.value)
    }

    /// The scenario without the values that would move a job ahead of one that names none.
    fn without_jumps(&self) -> Self {
        let modest = |request: &Request| Request {
            priority: if request.priority > self.default_priority() { 0 } else { request.priority },
            nice: request.nice.max(0),
            ..*request
        };
        Self { requests: self.requests.iter().map(modest).collect(), ..self.clone() }
    }
}

fn scenario() -> impl Strategy<Value = Scenario> {
    let owner = (select(&["ann", "bob", "eve"][..]), select(&TENANTS[..]));
    let values = (select(&[0, 0, -20, -5, 1, 60, 1_000][..]), select(&[0, 0, -10_000, -1, 5][..]), any::<bool>());
    let request = (owner, 1..=4u16, values).prop_map(|((user, tenant), gpus, (priority, nice, by_update))| Request {
        user,
        tenant,
        gpus,
        priority,
        nice,
        by_update,
    });
    (select(OrderBy::ALL.to_vec()), weighted(0.7, select(&CLASSES[..])), prop::collection::vec(request, 7))
        .prop_map(|(order, default_class, requests)| Scenario { order, default_class, requests })
}

/// A secure cluster with one node. No time passes with a command, so that a refused one changes nothing.
fn site_for(scenario: &Scenario, cap: Option<i32>) -> Site {
    let mut site = Site { tick_ms: 0, ..Site::default() };
    site.join("n1", mock_v100());
    for name in TENANTS {
        site.tenant(SetTenant { name: name.into(), members: Some(vec!["*".into()]), ..SetTenant::default() });
    }
    if let Some(Class { name, value, preempts, preemptible }) = scenario.default_class {
        let class = SetPriority {
            name: name.into(),
            create: true,
            value,
            tenants: vec!["*".into()],
            preempts,
            preemptible,
            across_tenants: false,
        };
        site.command(Command::SetPriority(class));
    }
    site.command_of("root", Command::SetPerson { name: "root".into(), role: Role::Admin });
    site.policy(SetPolicy {
        order: Some(scenario.order),
        default_class: scenario.default_class.map(|class| class.name.into()),
        max_priority: Some(cap),
        ..SetPolicy::default()
    });
    site
}

/// A user whose priority is refused tries again without it.
fn submit(site: &mut Site, request: Request) {
    let id = JobId(site.state.meta.next_job);
    let submission = |priority: i32, nice: i16| {
        let mut job = job_request(request.tenant, gpus(request.gpus), priority, &[], 0);
        job.spec.terms = (nice != 0).then(|| Box::new(JobOptions { nice, ..JobOptions::default() }));
        Command::SubmitJob(Box::new(job))
    };
    let command = |priority: i32| {
        if !request.by_update {
            return submission(priority, request.nice);
        }
        let order = NewOrder { priority: Some(priority), nice: Some(request.nice), ..NewOrder::default() };
        Command::UpdateJob(UpdateJob { job: id, order, ..UpdateJob::default() })
    };
    let mut is_accepted = |command| matches!(site.command_of(request.user, command), Outcome::Done(_));
    assert!(!request.by_update || is_accepted(submission(0, 0)));
    assert!(is_accepted(command(request.priority)) || is_accepted(command(0)), "{request:?}");
}

fn job_of(site: &Site, token: Token) -> JobId {
    site.state.leases.get(&token).unwrap().value.task.job
}

/// Plans until nothing changes.
fn settle(site: &mut Site, events: &mut Vec<Event>) {
    let mut cache = Cache::with(&BANDWIDTHS);
    for _ in 0..MAX_CYCLES {
        let plan = plan(&site.state, &mut cache, &Limits::default(), &site.silent_nodes);
        if !plan.places.is_empty() {
            for token in site.grant(&plan) {
                site.started(token);
                events.push(Event::Starts(job_of(site, token)));
            }
        } else if let Some(preempt) = plan.preempts.first() {
            site.command(Command::Preempt(preempt.clone()));
            for token in &preempt.victims {
                events.push(Event::IsPreempted(job_of(site, *token)));
                site.drain(*token);
            }
        } else {
            return;
        }
    }
    panic!("the jobs never stop preempting each other");
}

/// Submits the jobs a minute apart, and then ends the oldest attempt each minute.
fn play(scenario: &Scenario, cap: Option<i32>) -> Vec<Event> {
    let (mut site, mut events) = (site_for(scenario, cap), Vec::new());
    for request in &scenario.requests {
        submit(&mut site, *request);
        settle(&mut site, &mut events);
        site.wait_ms(60_000);
    }
    let oldest = |site: &Site| site.state.leases.iter().map(|(token, _)| *token).next();
    while let Some(token) = oldest(&site) {
        site.finish(token);
        settle(&mut site, &mut events);
        site.wait_ms(60_000);
    }
    events
}

#[test]
fn under_a_cap_no_priority_or_nice_value_delays_or_stops_another_job() {
    let (mut runner, mut jumps_without_cap) = (TestRunner::default(), 0);
    for _ in 0..SCENARIOS {
        let scenario = scenario().new_tree(&mut runner).unwrap().current();
        let expected = play(&scenario.without_jumps(), None);
        assert_eq!(play(&scenario, Some(scenario.default_priority())), expected, "{scenario:#?}");
        jumps_without_cap += usize::from(play(&scenario, None) != expected);
    }
    assert!(jumps_without_cap >= SCENARIOS / 10, "the cap mattered in only {jumps_without_cap} scenarios");
}
