//! Priority classes that rank across tenants.

use std::cmp::Reverse;

use proptest::prelude::*;
use proptest::sample::select;
use scheduling::plan::{Cache, Limits, plan};
use scheduling::queue::fair_share::{Order, Position, queue};
use statemachine::command::{SetPolicy, SetPriority, SetTenant};
use statemachine::{Command, JobId, Outcome};

use crate::site::*;

const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
/// Each class with its value, and whether it ranks across tenants.
const CLASSES: [(&str, i32, bool); 5] =
    [("top", 20, true), ("debug", 10, true), ("long", -10, true), ("local", 50, false), ("peer", 10, false)];

/// The tenants `rich` and `poor`, and `child` below `poor`.
fn site(nodes: usize) -> Site {
    let mut site = Site::default();
    for nth in 0..nodes {
        site.join(&format!("n{nth}"), hgx("h100"));
    }
    for (name, weight, parent) in [("rich", 100, None), ("poor", 1, None), ("child", 1, Some("poor".into()))] {
        site.tenant(SetTenant { name: name.into(), weight: Some(weight), parent, ..SetTenant::default() });
    }
    for (name, value, across_tenants) in CLASSES {
        let class = SetPriority { name: name.into(), create: true, value, across_tenants, ..SetPriority::default() };
        assert!(matches!(site.command(Command::SetPriority(class)), Outcome::Done(_)));
    }
    site
}

/// A job has both a class and its user's number only if the class is a default.
fn submit(site: &mut Site, tenant: &str, class: &str, number: i32) -> JobId {
    site.policy(SetPolicy { default_class: Some(class.into()), ..SetPolicy::default() });
    site.submit_limited(tenant, gpus(1), number, &[], 5 * HOUR)
}

fn order_of(site: &Site) -> Vec<JobId> {
    queue(&site.state).map(|key| key.task.job).collect()
}

#[test]
fn a_tier_goes_before_aged_jobs_and_behind_a_guarantee() {
    let mut site = site(1);
    let aged = submit(&mut site, "poor", "", 0);
    site.wait_ms(8 * DAY);
    let debug = submit(&mut site, "poor", "debug", 0);
    assert_eq!(order_of(&site), [debug, aged]);
    let guaranteed = Some([("h100".to_owned(), 1)].into());
    site.tenant(SetTenant { name: "owed".into(), guaranteed, ..SetTenant::default() });
    let owed = submit(&mut site, "owed", "long", 0);
    assert_eq!(order_of(&site), [owed, debug, aged]);
}

#[test]
fn age_lifts_a_negative_tier() {
    let mut site = site(1);
    let long = submit(&mut site, "rich", "long", 0);
    site.wait_ms(6 * DAY);
    let plain = submit(&mut site, "poor", "", 0);
    assert_eq!(order_of(&site), [plain, long]);
    site.wait_ms(2 * DAY);
    assert_eq!(order_of(&site), [long, plain]);
}

#[test]
fn all_tasks_of_an_array_in_a_tier_go_first_and_its_users_share() {
    let mut site = site(1);
    submit(&mut site, "rich", "", 0);
    submit(&mut site, "default", "local", 0);
    let arrays = ["ann", "bob"].map(|user| site.submit_array_by(user, "debug", gpus(1), 8, HOUR));
    let places = site.plan().places;
    assert_eq!(arrays.map(|array| places.iter().filter(|place| place.task.job == array).count()), [4, 4]);
}

#[test]
fn a_tier_does_not_take_the_gpus_that_idle_for_a_gang() {
    for tenant_of_tier in ["poor", "rich"] {
        let mut site = site(2);
        for _ in 0..2 {
            site.submit_limited("poor", gpus(8), 0, &[], HOUR);
        }
        let running = site.start();
        let gang = site.submit_limited("poor", on_nodes(2).gpus(8), 0, &[], HOUR);
        site.finish(running[0]);
        let limits = Limits { carryover: site.plan().carryover(&site.state), ..Limits::default() };
        // The gang is then not the first job of its tenant.
        site.submit_limited("poor", gpus(1), 5, &["a100"], HOUR);
        submit(&mut site, tenant_of_tier, "top", 0);
        assert_eq!(site.plan().places.len(), 1, "the tier would start, were no GPUs held");
        let next = |site: &Site| plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
        assert_eq!(next(&site).places, []);
        site.finish(running[1]);
        assert!(site.placed(&next(&site), gang).is_some());
    }
}

#[test]
fn a_tier_takes_the_gpus_that_idle_for_a_preemptible_job() {
    for tenant_of_tier in ["poor", "rich"] {
        let mut site = site(1);
        let spot = SetPriority { name: "spot".into(), create: true, preemptible: true, ..SetPriority::default() };
        assert!(matches!(site.command(Command::SetPriority(spot)), Outcome::Done(_)));
        submit(&mut site, "poor", "", 0);
        site.start();
        site.policy(SetPolicy { default_class: Some("spot".into()), ..SetPolicy::default() });
        site.submit_limited("poor", gpus(8), 0, &[], HOUR);
        let limits = Limits { carryover: site.plan().carryover(&site.state), ..Limits::default() };
        site.wait_ms(HOUR);
        let debug = submit(&mut site, tenant_of_tier, "debug", 0);
        let next = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
        assert!(site.placed(&next, debug).is_some(), "{tenant_of_tier}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    /// Positive tiers go first, the highest first, wherever they stand in their tenants. A high number buys none.
    #[test]
    fn positive_tiers_precede_all_other_jobs(
        jobs in prop::collection::vec(
            (select(&["rich", "poor", "child"][..]), select(&CLASSES[..]), any::<bool>(), select(&[0, 0, 0, 4 * DAY][..])),
            1..20,
        ),
        stop in any::<prop::sample::Index>(),
    ) {
        let mut site = site(1);
        let mut tiers = std::collections::BTreeMap::new();
        for (tenant, (class, value, across_tenants), has_number, then_ms) in jobs {
            let tier = if across_tenants { value.max(0) } else { 0 };
            // Such a number would reorder a tenant's own tiers.
            let number = if has_number && class != "debug" { 1_000 } else { 0 };
            tiers.insert(submit(&mut site, tenant, class, number), tier);
            site.wait_ms(then_ms);
        }
        let order = order_of(&site);
        prop_assert_eq!(order.len(), tiers.len());
        prop_assert!(order.iter().is_sorted_by_key(|job| Reverse(tiers[job])), "{:?} of {:?}", order, tiers);

        let whole: Vec<_> = Order::new(&site.state, Position::default()).collect();
        let mut stopped = Order::new(&site.state, Position::default());
        let mut resumed: Vec<_> = stopped.by_ref().take(stop.index(whole.len() + 1)).collect();
        resumed.extend(Order::new(&site.state, stopped.position()));
        prop_assert_eq!(resumed, whole);
    }
}
