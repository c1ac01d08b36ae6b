//! A job that an operator has pushed precedes all but guaranteed ones, and preempts nothing. The other properties judge
//! one waiting job at a time; this one needs a queue, so it has scenarios of its own. All tasks take one GPU, so that
//! only the order decides which start.

use std::collections::BTreeMap;

use proptest::option::weighted;
use proptest::prelude::*;
use proptest::sample::select;
use statemachine::command::{SetPolicy, SetTenant, UpdateJob};
use statemachine::record::Array;
use statemachine::settings::OrderBy;
use statemachine::{Command, JobId, Outcome};

use super::scenario::TENANTS;
use crate::site::{Site, hgx, job_request, on_nodes};

const GPUS: usize = 8;
const HOUR_MS: u64 = 3_600_000;

#[derive(Clone, Copy, Debug)]
struct Waiter {
    tenant: &'static str,
    priority: i32,
    nice: i16,
    /// More than one makes an array.
    tasks: u32,
    /// The time until the next submission. Jobs age after an hour.
    then_ms: u64,
}

fn tenant() -> impl Strategy<Value = &'static str> {
    select(&TENANTS[..]).prop_map(|(name, _)| name)
}

fn waiter() -> impl Strategy<Value = Waiter> {
    let order = (select(&[-5, 0, 0, 1_000][..]), select(&[-10_000, 0, 0, 9][..]));
    (tenant(), order, select(&[1, 1, 3][..]), select(&[0, 1_000, HOUR_MS][..]))
        .prop_map(|(tenant, (priority, nice), tasks, then_ms)| Waiter { tenant, priority, nice, tasks, then_ms })
}

/// The GPUs that each tenant's guarantee still covers.
struct Guarantees(BTreeMap<&'static str, i32>);

impl Guarantees {
    fn chain(tenant: &'static str) -> impl Iterator<Item = &'static str> {
        let parent = TENANTS.iter().find(|(name, _)| *name == tenant).and_then(|(_, parent)| *parent);
        std::iter::once(tenant).chain(parent)
    }

    fn covers(&self, tenant: &'static str) -> bool {
        Self::chain(tenant).any(|name| self.0.get(name).is_some_and(|left| *left > 0))
    }

    fn take(&mut self, tenant: &'static str) {
        Self::chain(tenant).for_each(|name| *self.0.entry(name).or_default() -= 1);
    }
}

fn submit(site: &mut Site, Waiter { tenant, priority, nice, tasks, then_ms }: Waiter) -> JobId {
    let mut submit = job_request(tenant, on_nodes(1).gpus(1), priority, &[], 0);
    let options = submit.spec.terms.get_or_insert_default();
    options.nice = nice;
    options.array = (tasks > 1).then(|| Array { ranges: vec![(1, tasks)], throttle: 0 });
    let job = site.submitted(submit);
    site.wait_ms(then_ms);
    job
}

fn set_top(site: &mut Site, job: JobId, top: bool) {
    let outcome = site.command(Command::UpdateJob(UpdateJob { job, top: Some(top), ..UpdateJob::default() }));
    assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
}

fn started(site: &Site) -> Vec<JobId> {
    site.plan().places.iter().map(|place| place.task.job).collect()
}

proptest! {
    #[test]
    fn a_pushed_job_precedes_all_but_guaranteed_ones(
        guaranteed in prop::collection::vec(weighted(0.3, 1..=4u32), TENANTS.len()),
        running in prop::collection::vec(tenant(), 3..=GPUS),
        waiters in prop::collection::vec(waiter(), 2..8),
        picks in prop::collection::vec(any::<prop::sample::Index>(), 1..=2),
        order in select(&[OrderBy::Fair, OrderBy::Fair, OrderBy::Fifo][..]),
    ) {
        let mut site = Site::default();
        site.join("n1", hgx("h100"));
        let (order, aged_after_ms) = (Some(order), Some(HOUR_MS));
        site.policy(SetPolicy { order, aged_after_ms, turn_gpu_ms: Some(0), ..SetPolicy::default() });
        let mut guarantees = Guarantees(BTreeMap::new());
        for ((name, parent), gpus) in TENANTS.into_iter().zip(guaranteed) {
            let guaranteed = gpus.map(|gpus| [("h100".into(), gpus)].into());
            site.tenant(SetTenant { name: name.into(), parent: parent.map(String::from), guaranteed, ..SetTenant::default() });
            guarantees.0.extend(gpus.map(|gpus| (name, gpus as i32)));
        }
        for tenant in &running {
            site.submit_for(tenant, on_nodes(1).gpus(1), 0, &[]);
            site.start().into_iter().for_each(|token| site.started(token));
            guarantees.take(tenant);
        }
        let jobs: BTreeMap<JobId, Waiter> = waiters.iter().map(|waiter| (submit(&mut site, *waiter), *waiter)).collect();
        let (ids, usual) = (Vec::from_iter(jobs.keys().copied()), started(&site));
        let pushed: Vec<JobId> = picks.iter().map(|pick| *pick.get(&ids)).collect();
        pushed.iter().for_each(|job| set_top(&mut site, *job, true));

        let plan = site.plan();
        for preempt in plan.preempts.iter().filter(|preempt| pushed.contains(&preempt.task.job)) {
            prop_assert!(guarantees.covers(jobs[&preempt.task.job].tenant), "{preempt:?} has no guarantee");
        }
        prop_assert_eq!(plan.places.is_empty(), running.len() == GPUS);
        let mut tasks_left: BTreeMap<JobId, u32> = jobs.iter().map(|(id, waiter)| (*id, waiter.tasks)).collect();
        for job in plan.places.iter().map(|place| place.task.job) {
            // Of two pushes, the later counts.
            let top = pushed.iter().rev().find(|pushed| tasks_left[*pushed] > 0);
            let tenant = jobs[&job].tenant;
            prop_assert!(top.is_none_or(|top| *top == job) || guarantees.covers(tenant), "{job} precedes {top:?}");
            guarantees.take(tenant);
            *tasks_left.get_mut(&job).unwrap() -= 1;
        }

        pushed.iter().for_each(|job| set_top(&mut site, *job, false));
        prop_assert!(site.state.index.pushed.is_empty());
        prop_assert_eq!(started(&site).len(), usual.len());
        prop_assert_eq!(site.state.check(), Ok(()));
    }
}

#[test]
fn a_pushed_job_stays_behind_a_guarantee_until_that_is_used_up() {
    let mut site = Site::default();
    site.join("n1", hgx("h100"));
    site.tenant(SetTenant {
        name: "lab".into(),
        guaranteed: Some([("h100".into(), 1)].into()),
        ..SetTenant::default()
    });
    site.tenant(SetTenant { name: "guests".into(), ..SetTenant::default() });
    let [guest, pushed, first, second] =
        ["guests", "guests", "lab", "lab"].map(|tenant| site.submit_for(tenant, on_nodes(1).gpus(1), 0, &[]));
    let usual = started(&site);
    set_top(&mut site, pushed, true);
    assert_eq!(started(&site), [first, pushed, guest, second]);
    set_top(&mut site, pushed, false);
    assert_eq!(started(&site), usual);
}
