//! When jobs leave for a partner cluster, and for which one.

use std::collections::BTreeSet;

use crate::site::{Site, gpus, hgx, job_request};
use scheduling::Cache;
use scheduling::spillover::{self, CandidatePartner, Estimate, GpuSupply, SpilloverChoice, SpilloverGroup};
use statemachine::Command;
use statemachine::record::{Array, FederationPolicy};

const MIN: u64 = 60_000;

/// One node that is busy for `limit_ms`; 0 = without a limit.
fn full_for(limit_ms: u64) -> Site {
    let mut site = Site::default();
    site.join("n1", hgx("h100"));
    site.submit_limited("default", gpus(8), 0, &[], limit_ms);
    site.start().into_iter().for_each(|token| site.started(token));
    site
}

fn submit(site: &mut Site, policy: FederationPolicy, tasks: u32) {
    let mut job = job_request("default", gpus(8), 0, &[], 4 * MIN);
    let terms = job.spec.terms.get_or_insert_default();
    terms.abroad = Some(Box::new(policy));
    terms.array = (tasks > 1).then(|| Array { ranges: vec![(0, tasks - 1)], throttle: 0 });
    site.command(Command::SubmitJob(Box::new(job)));
}

fn parties(site: &Site) -> Vec<SpilloverGroup> {
    let outlook = spillover::outlook(&site.state, &mut Cache::default(), &BTreeSet::new());
    spillover::spillover_groups(&site.state, Some(&outlook), |_| false)
}

fn partner(name: &str, free: u64, price: u32) -> CandidatePartner {
    let gpus = vec![GpuSupply { gpu_type: "h100".into(), free, price }];
    CandidatePartner { name: name.into(), region: "eu".into(), gpus, ..CandidatePartner::default() }
}

/// Where a job goes if it would wait `wait_ms` here. `starts` has each partner's wait in minutes.
fn choice(wait_ms: u64, policy: FederationPolicy, starts: &[(CandidatePartner, u64)]) -> Option<SpilloverChoice> {
    let mut site = full_for(wait_ms);
    submit(&mut site, policy, 1);
    let (party, partners): (_, Vec<CandidatePartner>) =
        (parties(&site).pop()?, starts.iter().map(|it| it.0.clone()).collect());
    let estimate = |queried: &CandidatePartner| {
        let start_ms =
            starts.iter().find(|(partner, _)| partner.name == queried.name).map(|(_, minutes)| minutes * MIN);
        Estimate { start_ms, free_gpus: queried.free_gpus(&[]) }
    };
    let answers: Vec<_> =
        party.partners_to_query(&partners, 0).into_iter().map(|queried| (queried, estimate(queried))).collect();
    party.choose(&partners, &answers)
}

#[test]
fn a_job_spills_over_only_to_save_ten_minutes_and_a_quarter_of_its_wait() {
    let goes = |wait: u64, there: u64| {
        choice(wait * MIN, FederationPolicy::default(), &[(partner("berlin", 8, 0), there)]).is_some()
    };
    assert_eq!([goes(9, 0), goes(11, 0), goes(30, 21), goes(30, 19)], [false, true, false, true]);
    assert_eq!([goes(400, 301), goes(400, 299)], [false, true]);
    assert_eq!([goes(0, 1), goes(0, 0)], [false, true], "without a start here only one at once is a gain");
}

#[test]
fn a_job_that_can_start_at_home_does_not_spill_over() {
    let mut idle = Site::default();
    idle.join("n1", hgx("h100"));
    submit(&mut idle, FederationPolicy::default(), 1);
    assert!(parties(&idle).is_empty());
}

#[test]
fn partners_are_ranked_by_start_time_including_data_transfer_then_by_price() {
    let goes_to = |policy: FederationPolicy, starts: &[(CandidatePartner, u64)]| {
        choice(120 * MIN, policy, starts).map(|it| it.partner)
    };
    let (dear, cheap) = (partner("dear", 8, 300), partner("cheap", 8, 200));
    assert_eq!(
        goes_to(FederationPolicy::default(), &[(dear.clone(), 0), (cheap.clone(), 4)]).as_deref(),
        Some("cheap")
    );
    let starts = [(dear.clone(), 0), (cheap.clone(), 6)];
    assert_eq!(goes_to(FederationPolicy::default(), &starts).as_deref(), Some("dear"));
    assert_eq!(
        goes_to(FederationPolicy { max_price: Some(250), ..FederationPolicy::default() }, &starts).as_deref(),
        Some("cheap")
    );
    assert_eq!(goes_to(FederationPolicy { region: "asia".into(), ..FederationPolicy::default() }, &starts), None);

    let with_data = FederationPolicy { data: [("imagenet".into(), 150 << 10)].into(), ..FederationPolicy::default() };
    let has_it = CandidatePartner { data: ["imagenet".into()].into(), ..dear };
    assert_eq!(goes_to(with_data, &[(cheap, 0), (has_it, 10)]).as_deref(), Some("dear"));
}

#[test]
fn array_tasks_that_would_wait_spill_over_up_to_the_partners_free_gpus() {
    let mut site = full_for(3 * MIN);
    submit(&mut site, FederationPolicy::default(), 10);
    let (party, partners) = (parties(&site).remove(0), [partner("berlin", 24, 0)]);
    assert_eq!(party.jobs.len(), 8, "two start here within ten minutes");
    let choice = party.choose(&partners, &[(&partners[0], Estimate { start_ms: Some(0), free_gpus: 24 })]);
    assert_eq!(choice, Some(SpilloverChoice { partner: "berlin".into(), jobs: 3, within_ms: Some(0) }));
}

#[test]
fn spillover_queries_a_random_two_of_the_five_best_partners() {
    let mut site = full_for(0);
    submit(&mut site, FederationPolicy::default(), 1);
    let party = parties(&site).remove(0);
    let partners: Vec<CandidatePartner> = (1..=9).map(|nth| partner(&format!("c{nth}"), 8 * nth, 0)).collect();
    let queried = (0..100).flat_map(|lot| party.partners_to_query(&partners, lot)).map(|partner| partner.name.as_str());
    assert_eq!(queried.clone().count(), 200);
    assert_eq!(queried.collect::<BTreeSet<_>>(), ["c5", "c6", "c7", "c8", "c9"].into());
}
