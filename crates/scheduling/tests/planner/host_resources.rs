//! Cores and memory that a job did not request, and jobs that take whole nodes. The nodes have 8 GPUs, 96 cores and
//! 1 TiB unless a test says otherwise.

use scheduling::explain::why::why;
use scheduling::{Cache, Reason};
use statemachine::command::{RegisterNode, SetTenant, SubmitJob};
use statemachine::record::{Part, ShareSize};
use statemachine::spec::{HostResources, Shape};
use statemachine::{Command, JobId, Outcome, Token};

use crate::gpu_shares::share;
use crate::site::{NodeModel, Site, any_nodes, cpu_only, gpus, hgx, job_request, on_nodes, pairs};

const GIB: u64 = 1_024;
const HOUR_MS: u64 = 3_600_000;

fn site(nodes: usize) -> Site {
    let mut site = Site::default();
    for nth in 1..=nodes {
        site.join(&format!("n{nth}"), hgx("h100"));
    }
    site
}

fn cpu_job(cores: u16, mem_mib: u64) -> Shape {
    Shape { cores_per_rank: cores, mem_mib_per_rank: mem_mib, ..gpus(0) }
}

fn whole(shape: Shape) -> Shape {
    Shape { host: HostResources::Whole, ..shape }
}

fn lab(site: &mut Site, set: SetTenant) {
    site.tenant(SetTenant { name: "lab".into(), ..set });
}

fn parts(site: &Site, job: JobId) -> &[Part] {
    let lease = site.state.leases.iter().map(|(_, lease)| &lease.value).find(|lease| lease.task.job == job);
    lease.map_or(&[], |lease| &lease.parts)
}

/// The GPUs, cores and GiB on each node of a job; empty while it waits.
fn granted(site: &Site, job: JobId) -> Vec<(usize, u16, u64)> {
    let amounts = |part: &Part| (part.gpu_order.len(), part.cores_by_numa.iter().sum(), part.mem_mib / GIB);
    parts(site, job).iter().map(amounts).collect()
}

fn nodes(site: &Site, job: JobId) -> Vec<String> {
    parts(site, job).iter().map(|part| site.name(part.node)).collect()
}

fn run(site: &mut Site, tenant: &str, shape: Shape) -> JobId {
    let job = site.submit_for(tenant, shape, 0, &[]);
    site.start();
    job
}

fn run_on(site: &mut Site, node: &str, shape: Shape) -> Token {
    site.submit_on(node, shape, HOUR_MS);
    site.start()[0]
}

/// Applies the planned preemptions, and lets their victims end.
fn preempt(site: &mut Site) -> usize {
    let preempts = site.plan().preempts;
    let victims: Vec<Token> = preempts.iter().flat_map(|preempt| preempt.victims.clone()).collect();
    for preempt in preempts {
        let outcome = site.command(Command::Preempt(preempt));
        assert!(matches!(outcome, Outcome::Done(_)), "{outcome:?}");
    }
    victims.iter().for_each(|victim| site.drain(*victim));
    victims.len()
}

#[test]
fn plain_jobs_use_all_gpus_beside_a_job_that_holds_up_to_half_of_the_node() {
    let kinds = [(gpus(8), 1), (gpus(4), 2), (gpus(1), 8), (on_nodes(1).ranks(2).gpus(1), 4), (any_nodes().gpus(2), 4)];
    for (shape, count) in kinds.into_iter().chain([(share(ShareSize::Milli(500)), 16)]) {
        for (cores, mem_gib) in [(1, 1), (48, 1), (1, 512), (48, 512), (31, 333)] {
            let mut site = site(1);
            run(&mut site, "default", cpu_job(cores, mem_gib * GIB));
            let jobs: Vec<JobId> = (0..count).map(|_| site.submit(shape.clone(), 0, &[])).collect();
            assert_eq!(site.start().len(), count, "{shape:?} beside {cores} cores and {mem_gib} GiB");
            let amounts: Vec<_> = jobs.iter().map(|job| granted(&site, *job)[0]).collect();
            let (full_cores, full_gib) = (96 / count as u16, 1_024 / count as u64);
            for (_, has_cores, has_gib) in &amounts {
                assert!((full_cores / 2..=full_cores).contains(has_cores), "{amounts:?}");
                assert!((full_gib / 2..=full_gib).contains(has_gib), "{amounts:?}");
            }
            let used: u16 = amounts.iter().map(|(_, cores, _)| cores).sum();
            assert_eq!(used, 96 - cores, "no core stays idle");
        }
    }
}

#[test]
fn cpu_only_jobs_strand_gpus_only_when_no_other_node_has_room() {
    for (shape, on_cpu_node) in [(cpu_job(8, GIB), 2), (cpu_job(1, 128 * GIB), 0)] {
        let mut site = site(2);
        site.join("cpu", cpu_only());
        let each = if on_cpu_node > 0 { 6 } else { 4 };
        let jobs: Vec<JobId> = (0..on_cpu_node + 2 * each).map(|_| run(&mut site, "default", shape.clone())).collect();
        let used: Vec<String> = jobs.iter().map(|job| nodes(&site, *job).concat()).collect();
        assert_eq!(used, [vec!["cpu"; on_cpu_node], vec!["n1"; each], vec!["n2"; each]].concat());

        (0..16).for_each(|_| _ = site.submit(gpus(1), 0, &[]));
        assert_eq!(site.plan().places.len(), 16);
    }
}

#[test]
fn a_cpu_only_job_prefers_a_node_without_gpus_to_one_whose_gpus_are_busy() {
    let mut site = site(1);
    site.join("cpu", cpu_only());
    run(&mut site, "default", Shape { cores_per_rank: 90, mem_mib_per_rank: GIB, ..gpus(8) });
    let job = run(&mut site, "default", cpu_job(1, GIB));
    assert_eq!(nodes(&site, job), ["cpu"]);
}

#[test]
fn the_tasks_of_an_array_and_the_largest_size_of_a_range_start_with_less() {
    let mut site = site(2);
    run_on(&mut site, "n1", cpu_job(40, GIB));
    run_on(&mut site, "n2", cpu_job(40, GIB));
    let range = site.submit_elastic("default", any_nodes().gpus(2), 2, 0);
    site.submit_array("default", gpus(1), 8, 0);
    assert_eq!(site.start().len(), 9);
    assert_eq!(granted(&site, range), [(8, 56, 1_023)]);
}

#[test]
fn a_job_waits_for_half_of_its_share_and_for_all_that_it_requested() {
    let mut site = site(1);
    let neighbour = run_on(&mut site, "n1", cpu_job(49, GIB));
    let plain = run(&mut site, "default", gpus(8));
    assert!(matches!(site.reason(plain), Reason::CoresBusy { needs, .. } if needs.cores == 48));
    site.cancel(plain);
    site.finish(neighbour);

    run_on(&mut site, "n1", cpu_job(1, GIB));
    for requested in [Shape { cores_per_rank: 96, ..gpus(8) }, Shape { mem_mib_per_rank: 1_024 * GIB, ..gpus(8) }] {
        let job = run(&mut site, "default", requested);
        assert_eq!(granted(&site, job), []);
        site.cancel(job);
    }
    let job = run(&mut site, "default", Shape { cores_per_rank: 5, ..gpus(8) });
    assert_eq!(granted(&site, job), [(8, 5, 1_023)]);
}

#[test]
fn memory_stays_exact_unless_the_agent_reports_that_it_is_no_limit() {
    for (report, expected) in [(Some("open"), vec![(8, 95, 1_023)]), (Some("limited"), vec![]), (None, vec![])] {
        let mut site = Site::default();
        let enforced = report.iter().map(|means| ("default_memory".to_owned(), (*means).to_owned())).collect();
        site.registered(RegisterNode { enforced, ..site.registration("n1", hgx("h100"), &[]) });
        run(&mut site, "default", cpu_job(1, GIB));
        let job = run(&mut site, "default", gpus(8));
        assert_eq!(granted(&site, job), expected, "{report:?}");
    }
}

#[test]
fn of_equally_full_nodes_a_job_takes_the_one_with_its_full_share() {
    let mut site = site(3);
    run_on(&mut site, "n1", cpu_job(40, GIB));
    run_on(&mut site, "n2", cpu_job(1, GIB));
    let jobs = [(); 3].map(|()| run(&mut site, "default", gpus(8)));
    assert_eq!(jobs.map(|job| nodes(&site, job).concat()), ["n3", "n2", "n1"]);
}

#[test]
fn a_gang_gets_the_same_cores_on_nodes_of_the_same_size() {
    let mut site = site(2);
    site.join("large", NodeModel { cores_by_numa: vec![64, 64], ..hgx("h100") });
    run_on(&mut site, "n2", cpu_job(7, GIB));
    let gang = run(&mut site, "default", on_nodes(3).gpus(8));
    let mut cores: Vec<u16> = granted(&site, gang).iter().map(|(_, cores, _)| *cores).collect();
    cores.sort_unstable();
    assert_eq!(cores, [89, 89, 128]);
}

#[test]
fn a_tenants_limit_reduces_unrequested_cores_and_memory_down_to_half() {
    for (shape, cores, mem_gib, expected) in [
        (gpus(8), 60, 2_000, vec![(8, 60, 1_024)]),
        (gpus(8), 200, 600, vec![(8, 96, 600)]),
        (gpus(8), 48, 512, vec![(8, 48, 512)]),
        (on_nodes(2).gpus(8), 121, 1_200, vec![(8, 60, 600); 2]),
        (gpus(8), 47, 2_000, vec![]),
        (gpus(8), 200, 511, vec![]),
        (whole(gpus(0)), 200, 600, vec![(8, 96, 600)]),
        (whole(gpus(1)), 200, 100, vec![(1, 96, 100)]),
        (whole(gpus(0)), 95, 2_000, vec![]),
    ] {
        let mut site = site(2);
        let (limit_cores, limit_mem_mib) = (Some(Some(cores)), Some(Some(mem_gib * GIB)));
        lab(&mut site, SetTenant { limit_cores, limit_mem_mib, ..SetTenant::default() });
        let job = run(&mut site, "lab", shape);
        assert_eq!(granted(&site, job), expected, "{cores} cores, {mem_gib} GiB");
        let waits = site.plan().reasons;
        assert!(waits.iter().all(|(_, reason)| reason.code() == "QUOTA" && reason.is_infeasible()), "{waits:?}");
    }
}

#[test]
fn small_jobs_do_not_starve_a_job_whose_full_share_exceeds_its_tenants_limit() {
    let mut site = site(2);
    lab(&mut site, SetTenant { limit_cores: Some(Some(60)), ..SetTenant::default() });
    site.submit_limited("lab", cpu_job(20, GIB), 0, &[], HOUR_MS);
    let first = site.start()[0];
    let large = site.submit_limited("lab", gpus(8), 1, &[], HOUR_MS);
    site.submit_limited("lab", cpu_job(20, GIB), 0, &[], 5 * HOUR_MS);
    assert_eq!(site.start(), []);
    site.finish(first);
    site.start();
    assert_eq!(granted(&site, large), [(8, 60, 1_024)]);
}

#[test]
fn nothing_is_preempted_for_cores_that_nobody_requested() {
    let mut site = site(1);
    site.urgent_and_low();
    lab(&mut site, SetTenant { limit_cores: Some(Some(80)), ..SetTenant::default() });
    let small = site.submit_of("low", "default", cpu_job(1, GIB));
    site.submit_of("low", "default", gpus(4));
    site.start();
    let urgent = site.submit_of("high", "lab", gpus(8));
    assert_eq!(preempt(&mut site), 1);
    site.start();
    assert_eq!((granted(&site, small).len(), granted(&site, urgent)), (1, vec![(8, 80, 1_023)]));
}

#[test]
fn a_start_is_planned_without_waiting_for_unrequested_cores() {
    let mut site = site(1);
    site.submit_limited("default", cpu_job(1, GIB), 0, &[], 20 * HOUR_MS);
    site.submit_limited("default", gpus(4), 0, &[], HOUR_MS);
    site.start();
    site.submit_limited("default", gpus(8), 0, &[], HOUR_MS);
    let in_ms = site.plan().planned_starts[0].start_ms - site.state.meta.clock_ms;
    assert!(in_ms < 2 * HOUR_MS, "{in_ms}");
}

#[test]
fn an_exclusive_job_takes_the_smallest_idle_node_that_fits_whatever_the_others_are() {
    let mut site = site(3);
    site.join("four", NodeModel { class: pairs(4, 2, 20_000), cores_by_numa: vec![20, 20], ..hgx("h100") });
    site.join("cpu", cpu_only());
    run_on(&mut site, "n1", cpu_job(1, 1));
    run_on(&mut site, "n2", gpus(1));
    for (shape, node, amounts) in [
        (gpus(0), "cpu", (0, 16, 32)),
        (Shape { mem_mib_per_rank: 2 * GIB, ..gpus(1) }, "four", (4, 40, 2)),
        (Shape { cores_per_rank: 2, ..gpus(0) }, "n3", (8, 96, 1_024)),
    ] {
        let job = run(&mut site, "default", whole(shape));
        assert_eq!((nodes(&site, job).concat().as_str(), granted(&site, job)), (node, vec![amounts]));
    }
    let small = run(&mut site, "default", cpu_job(1, 1));
    assert!(["n1", "n2"].contains(&nodes(&site, small).concat().as_str()));

    let waiting = run(&mut site, "default", whole(gpus(2)));
    assert!(matches!(site.reason(waiting), Reason::CoresBusy { needs, .. } if needs.whole_nodes));
    assert!(!site.reason(waiting).advice().contains("--cores"));
    let answer = why(&site.state, &mut Cache::default(), site.state.front_task(waiting), &site.silent_nodes);
    let asks: Vec<String> = answer.expect("it waits").changes.into_iter().map(|it| it.ask).collect();
    assert_eq!(asks, ["no --exclusive"]);
}

#[test]
fn an_exclusive_job_gets_the_gpus_that_all_its_nodes_have_and_its_ranks_can_share() {
    for (shape, has_faulty_gpu, each) in [
        (on_nodes(2).gpus(2), false, 8),
        (on_nodes(2).gpus(0), false, 8),
        (any_nodes().gpus(12), false, 8),
        (on_nodes(2).ranks(3).gpus(1), false, 6),
        (on_nodes(2).gpus(2), true, 7),
        (share(ShareSize::Milli(250)), false, 1),
    ] {
        let mut site = site(1);
        let second = site.join("n2", hgx("h100"));
        if has_faulty_gpu {
            site.sick(second, 3);
        }
        let job = run(&mut site, "default", whole(shape.clone()));
        let count = if shape.nodes == 1 { 1 } else { 2 };
        assert_eq!(granted(&site, job), vec![(each, 96, 1_024); count], "{shape:?}");
        site.state.check().expect("all invariants hold");
    }
}

#[test]
fn an_exclusive_job_counts_as_all_gpus_of_its_node_for_every_limit() {
    let none = SetTenant::default;
    let limits = [
        (none(), true),
        (SetTenant { limit_gpus: Some(Some(7)), ..none() }, false),
        (SetTenant { limit_by_type: Some([("h100".into(), 7)].into()), ..none() }, false),
        (SetTenant { limit_gpus_per_user: Some(Some(7)), ..none() }, false),
        (SetTenant { limit_jobs_per_user: Some(Some(1)), ..none() }, true),
        (SetTenant { budget_gpu_ms: Some(Some(4 * HOUR_MS)), ..none() }, false),
    ];
    for ((limit, starts), preempts) in limits.iter().flat_map(|limit| [(limit, false), (limit, true)]) {
        let mut site = site(1);
        site.urgent_and_low();
        lab(&mut site, limit.clone());
        if preempts {
            site.submit_of("low", "default", cpu_job(1, 1));
            site.start();
        }
        let request = job_request("lab", whole(gpus(2)), 0, &[], HOUR_MS);
        let job = site.submitted(SubmitJob { priority_class: "high".into(), ..request });
        assert_eq!(preempt(&mut site), usize::from(preempts && *starts));
        site.start();
        let expected = if *starts { vec![(8, 96, 1_024)] } else { Vec::new() };
        assert_eq!(granted(&site, job), expected, "{limit:?}, preempts: {preempts}");
    }
}

#[test]
fn an_exclusive_job_reclaims_only_if_its_guarantee_covers_the_node() {
    for (guaranteed_gpus, victims) in [(1, 0), (7, 0), (8, 8)] {
        let mut site = site(1);
        let guaranteed = Some([("h100".into(), guaranteed_gpus)].into());
        lab(&mut site, SetTenant { guaranteed, ..SetTenant::default() });
        (0..8).for_each(|_| _ = run(&mut site, "default", gpus(1)));
        site.wait_ms(HOUR_MS / 2);
        site.submit_for("lab", whole(gpus(1)), 0, &[]);
        assert_eq!(preempt(&mut site), victims, "with a guarantee of {guaranteed_gpus}");
    }
}

#[test]
fn the_tasks_of_an_exclusive_array_get_all_gpus_of_the_nodes_that_they_claimed() {
    let mut site = site(2);
    site.urgent_and_low();
    (0..2).for_each(|_| _ = site.submit_of("low", "default", gpus(8)));
    site.start();
    let array = site.submit_array_by("ada", "high", whole(gpus(1)), 2, HOUR_MS);
    assert_eq!(preempt(&mut site) + preempt(&mut site), 2);
    site.start();
    assert_eq!([0, 1].map(|nth| granted(&site, array.nth_task(nth))), [[(8, 96, 1_024)]; 2]);
}

#[test]
fn small_jobs_backfill_only_until_the_planned_start_of_an_exclusive_job() {
    let mut site = site(1);
    let running = run_on(&mut site, "n1", cpu_job(1, 1));
    let exclusive = site.submit_limited("default", whole(gpus(1)), 1, &[], HOUR_MS);
    site.submit_limited("default", gpus(1), 0, &[], 2 * HOUR_MS);
    site.submit_limited("default", cpu_job(1, 1), 0, &[], 2 * HOUR_MS);
    site.submit_limited("default", gpus(1), 0, &[], HOUR_MS / 2);
    let backfilled = site.start();
    assert_eq!(backfilled.len(), 1);
    [running, backfilled[0]].into_iter().for_each(|token| site.finish(token));
    assert_eq!(site.start().len(), 1);
    assert_eq!(granted(&site, exclusive), [(8, 96, 1_024)]);
}
