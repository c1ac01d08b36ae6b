//! `cpu-job-share`. The GPU nodes have 8 GPUs, 96 cores and 1 TiB unless a test says otherwise.

use std::collections::BTreeSet;

use proptest::collection::vec;
use proptest::prelude::*;
use scheduling::explain::why::why;
use scheduling::explain::{feasibility_view, infeasibility};
use scheduling::{Cache, Limits, Reason, plan};
use statemachine::command::SetPolicy;
use statemachine::record::PartState;
use statemachine::spec::{HostResources, Shape};
use statemachine::{Command, JobId, Outcome, Token};

use crate::site::{NodeModel, Site, cpu_only, gpus, hgx, on_nodes};

const GIB: u64 = 1_024;
const HOUR_MS: u64 = 3_600_000;
const HALF: u32 = 500_000;

fn site(gpu_nodes: usize, share_ppm: u32) -> Site {
    let mut site = Site::default();
    for nth in 1..=gpu_nodes {
        site.join(&format!("n{nth}"), hgx("h100"));
    }
    set_share(&mut site, share_ppm);
    site
}

fn set_share(site: &mut Site, share_ppm: u32) {
    site.policy(SetPolicy { cpu_job_share_ppm: Some(share_ppm), ..SetPolicy::default() });
}

fn cpu_job(cores: u16, mem_gib: u64) -> Shape {
    Shape { cores_per_rank: cores, mem_mib_per_rank: mem_gib * GIB, ..gpus(0) }
}

fn exclusive(shape: Shape) -> Shape {
    Shape { host: HostResources::Whole, ..shape }
}

fn never_fits(site: &Site, cache: &mut Cache, job: JobId) -> Option<Reason> {
    infeasibility(&feasibility_view(&site.state), cache, &site.state.jobs.get(&job).unwrap().value)
}

/// The cores and GiB that parts without GPUs hold on a node, counted from the leases.
fn held_by_cpu_jobs(site: &Site, node: &str) -> (u64, u64) {
    let parts = site.state.leases.iter().flat_map(|(_, lease)| &lease.value.parts);
    let here = parts.filter(|part| site.name(part.node) == node && part.state != PartState::Released);
    here.filter(|part| part.gpu_order.is_empty()).fold((0, 0), |(cores, gib), part| {
        (cores + u64::from(part.cores_by_numa.iter().sum::<u16>()), gib + part.mem_mib / GIB)
    })
}

/// Applies the planned preemptions, and returns their victims.
fn preempt(site: &mut Site) -> Vec<Token> {
    let preempts = site.plan().preempts;
    let victims = preempts.iter().flat_map(|preempt| preempt.victims.clone()).collect();
    for preempt in preempts {
        let outcome = site.command(Command::Preempt(preempt));
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
    }
    victims
}

#[test]
fn a_sweep_without_gpus_leaves_every_gpu_usable_for_jobs_that_come_later() {
    for (task, started, code) in [(cpu_job(8, 1), 6, "CORES_BUSY"), (cpu_job(1, 128), 4, "MEM_BUSY")] {
        let mut site = site(1, HALF);
        site.submit_array("default", task.clone(), 40, 0);
        assert_eq!(site.start().len(), started);
        let waiting = site.submit(task, 0, &[]);
        let reason = site.reason(waiting);
        assert_eq!(reason.code(), code);
        assert!(reason.to_string().contains("cpu-job-share"), "{reason}");
        site.submit_array("default", gpus(1), 8, 0);
        assert_eq!(site.start().len(), 8);
    }
}

#[test]
fn nodes_without_gpus_are_filled_whatever_the_share() {
    let mut site = site(1, 0);
    site.join("cpu", cpu_only());
    site.submit_array("default", cpu_job(1, 1), 40, 0);
    site.start();
    assert_eq!([held_by_cpu_jobs(&site, "cpu"), held_by_cpu_jobs(&site, "n1")], [(16, 16), (0, 0)]);
}

#[test]
fn a_job_that_requests_nothing_runs_on_the_smallest_gpu_node() {
    let mut site = site(0, 10_000);
    site.join("desk", NodeModel { cores_by_numa: vec![1, 1], mem_mib: 1_500, ..hgx("h100") });
    site.submit_array("default", gpus(0), 2, 0);
    assert_eq!(site.start().len(), 1);
}

#[test]
fn a_job_above_the_share_never_fits_until_it_is_exclusive_or_the_share_is_raised() {
    let gang = Shape { cores_per_rank: 25, ..on_nodes(2).ranks(2).gpus(0) };
    for shape in [cpu_job(49, 1), cpu_job(1, 513), gang] {
        let mut site = site(2, 1_000_000);
        let cache = &mut Cache::default();
        let job = site.submit(shape.clone(), 0, &[]);
        assert_eq!(never_fits(&site, cache, job), None);
        set_share(&mut site, HALF);
        let reason = never_fits(&site, cache, job).expect("the cache follows the policy");
        assert_eq!(reason.code(), "NEVER");
        assert!(reason.to_string().contains("cpu-job-share") && reason.advice().contains("--exclusive"), "{reason}");
        let answer = why(&site.state, cache, site.state.front_task(job), &site.silent_nodes).unwrap();
        assert!(answer.changes.iter().any(|change| change.ask.contains("--exclusive")), "{shape:?}");
        assert_eq!(site.start(), []);

        let whole = site.submit(exclusive(shape), 0, &[]);
        assert_eq!(never_fits(&site, cache, whole), None);
        assert_eq!(site.start().len(), 1);
    }
}

#[test]
fn a_share_of_zero_keeps_even_exclusive_jobs_off() {
    let mut site = site(1, 0);
    for shape in [gpus(0), exclusive(gpus(0))] {
        let job = site.submit(shape, 0, &[]);
        assert!(never_fits(&site, &mut Cache::default(), job).is_some());
    }
    assert_eq!(site.start(), []);
}

#[test]
fn small_jobs_do_not_take_the_share_that_a_planned_start_needs() {
    let mut site = site(1, HALF);
    site.submit_limited("default", cpu_job(24, 1), 0, &[], HOUR_MS);
    let first = site.start()[0];
    site.submit_limited("default", cpu_job(48, 1), 1, &[], HOUR_MS);
    site.submit_limited("default", cpu_job(8, 1), 0, &[], 5 * HOUR_MS);
    assert_eq!(site.start(), []);
    site.submit_limited("default", cpu_job(8, 1), 0, &[], HOUR_MS / 2);
    let backfilled = site.start();
    assert_eq!(backfilled.len(), 1);
    site.finish(backfilled[0]);
    site.finish(first);
    site.start();
    assert_eq!(held_by_cpu_jobs(&site, "n1"), (48, 1));
}

#[test]
fn an_urgent_job_preempts_only_jobs_that_hold_the_share_and_keeps_what_they_free() {
    let mut site = site(1, HALF);
    site.urgent_and_low();
    site.submit_of("low", "default", Shape { cores_per_rank: 1, mem_mib_per_rank: GIB, ..gpus(1) });
    site.start();
    site.submit_of("low", "default", cpu_job(30, 1));
    let holder = site.start();
    site.submit_of("high", "default", cpu_job(40, 2));
    assert_eq!(preempt(&mut site), holder);
    site.submit_of("low", "default", cpu_job(10, 1));
    assert_eq!(site.start(), []);
    site.drain(holder[0]);
    site.start();
    assert_eq!(held_by_cpu_jobs(&site, "n1"), (40, 2));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn the_share_holds_and_every_job_within_it_runs(
        percent in 0..=100u64,
        jobs in vec((0..3u16, 1..60u16, 1..600u64, 1..3u16, 0..3usize), 1..20),
    ) {
        let mut site = site(2, percent as u32 * 10_000);
        site.urgent_and_low();
        let most_cores = if percent == 0 { 0 } else { (96 * percent / 100).max(1) };
        let most_gib = 1_024 * percent / 100;
        let mut too_large = BTreeSet::new();
        let mut cache = Cache::default();
        let mut jobs = jobs.into_iter();
        for round in 0..200 {
            if let Some((gpu_count, cores, gib, nodes, class)) = jobs.next() {
                let shape = on_nodes(nodes).gpus(gpu_count / 2);
                let shape = Shape { cores_per_rank: cores, mem_mib_per_rank: gib * GIB, ..shape };
                let is_too_large = shape.gpus() == 0 && (u64::from(cores) > most_cores || gib > most_gib);
                let job = site.submit_of_limited(["low", "high", ""][class], shape, HOUR_MS);
                prop_assert_eq!(never_fits(&site, &mut Cache::default(), job).is_some(), is_too_large);
                too_large.extend(is_too_large.then_some(job));
            }
            for victim in preempt(&mut site) {
                site.drain(victim);
            }
            let next = plan(&site.state, &mut cache, &Limits::default(), &site.silent_nodes);
            site.grant(&next);
            for node in ["n1", "n2"] {
                let (cores, gib) = held_by_cpu_jobs(&site, node);
                prop_assert!(cores <= most_cores && gib <= most_gib, "{node}: {cores} cores, {gib} GiB");
            }
            let oldest = site.state.leases.iter().next().map(|(token, _)| *token);
            if let Some(token) = oldest && round % 3 == 2 {
                site.finish(token);
            }
        }
        site.state.check().expect("all invariants hold");
        let live = site.state.jobs.iter().filter(|(_, job)| job.value.ended.is_none());
        prop_assert_eq!(live.map(|(id, _)| *id).collect::<BTreeSet<JobId>>(), too_large);
    }
}
