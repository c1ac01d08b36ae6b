//! The planner's decisions as stories, each named by what must hold.

use crate::site::{NodeModel, Site, cpu_only, gpus, hgx, mock_v100, on_nodes, pairs};
use scheduling::plan::{Cache, Limits, Plan, plan};
use scheduling::topology::describe::predict;
use scheduling::topology::links::Mask;
use scheduling::{BandwidthTable, Reason};
use statemachine::spec::Shape;
use statemachine::storage::codec::encode_entry;
use statemachine::{Command, Entry, TaskKey};

fn mask(slots: &[u8]) -> Mask {
    slots.iter().fold(0, |mask, slot| mask | 1 << slot)
}

#[test]
fn a_two_gpu_job_gets_an_nvlink_pair() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let job = site.submit(gpus(2), 0, &[]);
    assert_eq!(site.placed(&site.plan(), job), Some(vec![("n01".into(), vec![0, 1])]));

    let table = BandwidthTable::new(&mock_v100().class);
    assert_eq!(
        predict(&table, mask(&[0, 1])).text,
        "GPUs 0,1: NV2 pair, 40 GB/s predicted; the best pair on this node"
    );
    assert_eq!(
        predict(&table, mask(&[1, 2])).text,
        "GPUs 1,2: SYS pair, 10 GB/s predicted; the best 2 on this node reach 40 GB/s"
    );
    assert_eq!(predict(&table, mask(&[3])).text, "GPU 3: a single GPU, no traffic between GPUs");
    assert_eq!(
        predict(&table, mask(&[0, 1, 2, 3])).text,
        "GPUs 0,1,2,3: ring with SYS as its worst link, 10 GB/s predicted; the whole node"
    );
}

#[test]
fn a_single_gpu_job_does_not_split_a_free_nvlink_pair() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    site.submit(gpus(1), 0, &[]);
    let second = site.submit(gpus(1), 0, &[]);
    let pair = site.submit(gpus(2), 0, &[]);
    let plan = site.plan();
    assert_eq!(site.placed(&plan, second), Some(vec![("n01".into(), vec![1])]), "it goes beside the first");
    assert_eq!(site.placed(&plan, pair), Some(vec![("n01".into(), vec![2, 3])]));
}

#[test]
fn a_gang_gets_nodes_of_a_single_gpu_type() {
    let mut site = Site::default();
    site.join("a1", hgx("a100"));
    site.join("h1", hgx("h100"));
    site.join("h2", hgx("h100"));
    let job = site.submit(on_nodes(2).ranks(2).gpus(1), 0, &[]);
    let plan = site.plan();
    let nodes: Vec<String> = site.placed(&plan, job).unwrap().into_iter().map(|(node, _)| node).collect();
    assert_eq!(nodes, ["h1", "h2"]);

    let mixed = site.submit(on_nodes(3).gpus(1), 0, &[]);
    assert_eq!(
        site.reason(mixed).to_string(),
        "needs 3 nodes with 1 GPU each; the cluster has 2 of that kind, including any out of service"
    );
    assert_eq!(site.reason(mixed).code(), "NEVER");
}

#[test]
fn a_gang_that_may_mix_gpu_types_does_so_only_if_no_single_type_fits() {
    let mut site = Site::default();
    site.join("a1", hgx("a100"));
    site.join("h1", hgx("h100"));
    let mixing = |nodes| Shape { mix_types: true, ..on_nodes(nodes).ranks(2).gpus(1) };
    let job = site.submit(mixing(2), 0, &[]);
    let plan = site.plan();
    let nodes: Vec<String> = site.placed(&plan, job).unwrap().into_iter().map(|(node, _)| node).collect();
    assert_eq!(nodes, ["a1", "h1"]);
    assert_eq!(site.grant(&plan).len(), 1);

    site.join("h2", hgx("h100"));
    let job = site.submit(mixing(2), 0, &[]);
    let plan = site.plan();
    let nodes: Vec<String> = site.placed(&plan, job).unwrap().into_iter().map(|(node, _)| node).collect();
    assert_eq!(nodes, ["h1", "h2"]);

    let many = site.submit(mixing(4), 0, &[]);
    assert_eq!(site.reason(many).code(), "NEVER");
}

#[test]
fn a_gang_starts_whole_or_not_at_all() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    site.join("n02", mock_v100());
    site.submit(gpus(3), 0, &[]);
    let gang = site.submit(on_nodes(2).gpus(2), 0, &[]);
    let plan = site.plan();
    assert_eq!(plan.places.len(), 1);
    assert_eq!(plan.reasons[0].0, TaskKey::only(gang));
    assert_eq!(
        plan.reasons[0].1.to_string(),
        "needs 2 nodes with 2 GPUs each; 1 node has the GPUs free, the next candidate, n01, has 1 free"
    );
}

#[test]
fn a_higher_priority_job_starts_before_an_earlier_one() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let small = site.submit(gpus(1), 0, &[]);
    let large = site.submit(gpus(4), 5, &[]);
    let plan = site.plan();
    assert!(site.placed(&plan, large).is_some());
    assert!(site.placed(&plan, small).is_none());
    assert_eq!(plan.reasons.len(), 1);
    assert_eq!(plan.reasons[0].1.to_string(), "needs 1 GPU on one node; the best candidate, n01, has 0 free");
}

#[test]
fn jobs_of_one_priority_start_in_the_order_of_submission() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let jobs: Vec<_> = (0..6).map(|_| site.submit(gpus(1), 0, &[])).collect();
    let placed: Vec<_> = site.plan().places.iter().map(|place| place.task.job).collect();
    assert_eq!(placed, jobs[..4]);
}

#[test]
fn a_job_that_does_not_fit_does_not_block_those_behind_it() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let first = site.submit(gpus(3), 0, &[]);
    let blocked = site.submit(gpus(2), 0, &[]);
    let behind = site.submit(gpus(1), 0, &[]);
    let plan = site.plan();
    let placed: Vec<_> = plan.places.iter().map(|place| place.task.job).collect();
    assert_eq!(placed, [first, behind]);
    assert_eq!(plan.reasons[0].0.job, blocked);
}

#[test]
fn a_job_goes_to_the_fullest_node_that_fits() {
    let mut site = Site::default();
    site.join("n01", hgx("h100"));
    site.join("n02", hgx("h100"));
    site.submit(gpus(5), 0, &[]);
    site.start();
    let small = site.submit(gpus(2), 0, &[]);
    let whole = site.submit(gpus(8), 0, &[]);
    let plan = site.plan();
    assert_eq!(site.placed(&plan, small).unwrap()[0].0, "n01");
    assert_eq!(site.placed(&plan, whole).unwrap()[0].0, "n02");
}

#[test]
fn gpu_types_are_tried_in_the_order_of_preference() {
    let mut site = Site::default();
    site.join("a1", hgx("a100"));
    site.join("h1", hgx("h100"));
    let first = site.submit(gpus(8), 0, &["h100", "a100"]);
    let second = site.submit(gpus(8), 0, &["h100", "a100"]);
    let plan = site.plan();
    assert_eq!(site.placed(&plan, first).unwrap()[0].0, "h1");
    assert_eq!(site.placed(&plan, second).unwrap()[0].0, "a1");
}

#[test]
fn jobs_without_gpus_prefer_cpu_only_nodes() {
    let mut site = Site::default();
    site.join("g1", hgx("h100"));
    site.join("c1", cpu_only());
    let job = site.submit(on_nodes(1).ranks(2).gpus(0), 0, &[]);
    let plan = site.plan();
    assert_eq!(site.placed(&plan, job), Some(vec![("c1".into(), vec![])]));
    assert_eq!((plan.places[0].parts[0].cores_by_numa.clone(), plan.places[0].parts[0].mem_mib), (vec![2, 0], 2_048));
}

#[test]
fn cores_come_from_the_sockets_of_the_gpus() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let low = site.submit(gpus(2), 0, &[]);
    let high = site.submit(gpus(2), 0, &[]);
    let plan = site.plan();
    let cores = |job| {
        let place = plan.places.iter().find(|place| place.task.job == job).unwrap();
        (place.parts[0].cores_by_numa.clone(), place.parts[0].mem_mib)
    };
    assert_eq!(cores(low), (vec![16, 0], 65_536), "half of the machine's cores and memory, beside GPUs 0 and 1");
    assert_eq!(cores(high), (vec![0, 16], 65_536));

    let mut site = Site::default();
    site.join("n01", mock_v100());
    site.submit(Shape { cores_per_rank: 6, ..gpus(4) }, 0, &[]);
    assert_eq!(site.plan().places[0].parts[0].cores_by_numa, [3, 3], "split like the GPUs");
    site.submit(Shape { cores_per_rank: 20, ..gpus(2) }, 9, &[]);
    assert_eq!(site.plan().places[0].parts[0].cores_by_numa, [16, 4], "the rest from the other socket");
}

#[test]
fn a_node_that_failed_a_launch_is_retried_only_if_there_is_no_other() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let job = site.submit(gpus(2), 0, &[]);
    let token = site.start()[0];
    site.fail_launch(token);
    assert!(matches!(site.reason(job), Reason::Backoff { attempt: 2, .. }), "{}", site.reason(job));
    site.wait_ms(600_000);
    assert_eq!(site.placed(&site.plan(), job).unwrap()[0].0, "n01", "there is no other");
    assert_eq!(site.plan().places[0].attempt, 2);
    site.join("n02", mock_v100());
    assert_eq!(site.placed(&site.plan(), job).unwrap()[0].0, "n02");
}

#[test]
fn no_job_is_placed_on_an_unresponsive_node() {
    let mut site = Site::default();
    let silent = site.join("n01", mock_v100());
    let job = site.submit(gpus(1), 0, &[]);
    site.silent_nodes.insert(silent);
    assert!(site.plan().places.is_empty());
    assert_eq!(site.reason(job).to_string(), "needs 1 GPU on one node; 1 could run it, but it is silent");
}

#[test]
fn no_job_is_placed_on_an_out_of_service_node_or_an_unhealthy_gpu() {
    let mut site = Site::default();
    let out = site.join("n01", mock_v100());
    let sick = site.join("n02", mock_v100());
    site.out(out);
    site.sick(sick, 1);
    let pair = site.submit(gpus(2), 0, &[]);
    let four = site.submit(gpus(4), 0, &[]);
    let plan = site.plan();
    assert_eq!(site.placed(&plan, pair), Some(vec![("n02".into(), vec![2, 3])]));
    assert_eq!(
        site.reason(four).to_string(),
        "needs 4 GPUs on one node; 2 could run it, 1 of them out of service, 1 short of healthy GPUs"
    );
    assert_eq!(site.reason(four).code(), "NODES_OUT");
}

#[test]
fn min_bandwidth_excludes_nodes_with_slower_gpu_links() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let fast = Shape { min_bandwidth_mbps: 100_000, ..gpus(2) };
    let never = site.submit(fast.clone(), 0, &[]);
    assert_eq!(
        site.reason(never).to_string(),
        "needs 2 GPUs on one node; no node has fast enough GPU links; the best, n01, reaches 40 GB/s"
    );
    let mut bridged = pairs(4, 12, 20_000);
    bridged.pcie_mbps = 24_000;
    site.join("n02", NodeModel { class: bridged, ..mock_v100() });
    assert_eq!(site.placed(&site.plan(), never), Some(vec![("n02".into(), vec![0, 1])]));
}

#[test]
fn the_bandwidth_reason_names_the_best_free_set() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    let busy = Shape { cores_per_rank: 1, mem_mib_per_rank: 1, ..gpus(1) };
    let jobs: Vec<_> = (0..4).map(|_| site.submit(busy.clone(), 0, &[])).collect();
    let tokens = site.start();
    assert_eq!(jobs.len(), tokens.len());
    // One GPU of each pair falls free.
    for token in tokens {
        let lease = &site.state.leases.get(&token).unwrap().value;
        if [1, 2].contains(&lease.parts[0].gpu_order[0]) {
            site.finish(token);
        }
    }
    let fast = Shape { min_bandwidth_mbps: 30_000, cores_per_rank: 1, mem_mib_per_rank: 1, ..gpus(2) };
    let job = site.submit(fast, 0, &[]);
    assert!(site.plan().places.is_empty());
    assert_eq!(
        site.reason(job).to_string(),
        "needs 2 GPUs on one node at 30 GB/s or more; the best candidate, n01, has 10 GB/s between its free GPUs"
    );
    assert_eq!(site.reason(job).code(), "BANDWIDTH");
}

#[test]
fn pending_reasons_name_the_missing_resource() {
    let mut site = Site::default();
    let early = site.submit(gpus(1), 0, &[]);
    assert_eq!(site.reason(early).to_string(), "no node has joined the cluster");
    site.join("c1", cpu_only());
    assert_eq!(site.reason(early).to_string(), "needs GPUs; no node has any");
    assert_eq!(site.reason(early).code(), "NO_SUCH_GPU_TYPE");
    site.join("n01", mock_v100());
    assert_eq!(site.reason(early), Reason::Soon);

    let typed = site.submit(gpus(1), 0, &["h100", "a100"]);
    assert_eq!(site.reason(typed).to_string(), "needs h100 or a100 GPUs; the cluster has v100");
    let huge = site.submit(on_nodes(1).ranks(4).gpus(4), 0, &["v100"]);
    assert_eq!(
        site.reason(huge).to_string(),
        "needs 16 v100 on one node; no node is large enough; the largest, n01, has 4"
    );
    let cores = site.submit(Shape { cores_per_rank: 64, ..gpus(0) }, 0, &[]);
    assert_eq!(
        site.reason(cores).to_string(),
        "needs 64 cores on one node; no node is large enough; the largest, n01, has 32"
    );

    site.submit(Shape { cores_per_rank: 30, ..gpus(1) }, 9, &[]);
    site.start();
    let cores = site.submit(Shape { cores_per_rank: 4, ..gpus(1) }, 0, &[]);
    assert_eq!(site.reason(cores).code(), "CORES_BUSY");
    let memory = site.submit(Shape { cores_per_rank: 1, mem_mib_per_rank: 120_000, ..gpus(1) }, 0, &[]);
    assert_eq!(site.reason(memory).code(), "MEM_BUSY");
}

#[test]
fn a_running_job_has_no_pending_reason() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    site.join("n02", mock_v100());
    let job = site.submit(on_nodes(2).gpus(2), 0, &[]);
    let token = site.start()[0];
    assert_eq!(scheduling::reason_for(&site.state, TaskKey::only(job), &site.silent_nodes), None);
    assert_eq!(site.state.leases.get(&token).unwrap().value.parts.len(), 2);
}

#[test]
fn planning_identical_jobs_takes_linearly_many_steps() {
    let mut site = Site::default();
    for n in 0..100 {
        site.join(&format!("n{n:03}"), mock_v100());
    }
    for _ in 0..10_000 {
        site.submit(gpus(2), 0, &[]);
    }
    let limits = Limits::default();
    let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
    assert_eq!(plan.places.len(), 200);
    assert_eq!(plan.reasons.len(), 9_800);
    assert!(!plan.unfinished);
    // Each task once, each node once for the shape and once for the reason, and again after each placement on it; for
    // the starts of four, for none of which a node is kept, each node now and when its first job will have ended.
    let looks = 10_000 + 100 + 100 + 200 + 3 * 4 * 100;
    assert!(is_whole(&site, &plan, looks + 1), "it took more than {looks} looks");
}

#[test]
fn infeasible_jobs_cost_only_one_planning_step_each() {
    let mut site = Site::default();
    for n in 0..100 {
        site.join(&format!("n{n:03}"), mock_v100());
        site.submit(gpus(3), 9, &[]);
    }
    site.start();
    for _ in 0..10_000 {
        site.submit(gpus(1), 0, &["h100"]);
    }
    let plan = site.plan();
    assert_eq!((plan.places.len(), plan.reasons.len(), plan.planned_starts.len()), (0, 10_000, 0));
    let looks = 10_000 + 100 + 100;
    assert!(is_whole(&site, &plan, looks + 1), "it took more than {looks} looks");
}

/// So many steps suffice for this plan.
fn is_whole(site: &Site, expected: &Plan, steps: u64) -> bool {
    let limits = Limits { steps, ..Limits::default() };
    let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
    !plan.unfinished && plan == *expected
}

#[test]
fn a_cycle_that_runs_out_of_steps_resumes_where_it_stopped() {
    let mut site = Site::default();
    site.join("n01", mock_v100());
    for gpus in 5..15 {
        site.submit(on_nodes(1).gpus(gpus), 0, &[]);
    }
    let last = site.submit(gpus(1), 0, &[]);
    let mut limits = Limits { steps: 4, ..Limits::default() };
    let mut cycles = 0;
    let plan = loop {
        let plan = plan(&site.state, &mut Cache::default(), &limits, &site.silent_nodes);
        cycles += 1;
        if !plan.unfinished {
            break plan;
        }
        assert!(plan.places.is_empty());
        limits.after = plan.reached;
    };
    assert!(cycles > 3, "{cycles} cycles");
    assert_eq!(plan.places[0].task.job, last);
}

#[test]
fn a_large_plan_is_split_into_commands_of_bounded_size() {
    let mut site = Site::default();
    for n in 0..100 {
        site.join(&format!("c{n:03}"), NodeModel { cores_by_numa: vec![512, 512], mem_mib: 1 << 24, ..cpu_only() });
    }
    for _ in 0..40 {
        site.submit(on_nodes(100).gpus(0), 0, &[]);
    }
    let plan = site.plan();
    assert_eq!(plan.places.len(), 40);
    let commands = plan.commands();
    assert!(commands.len() > 1);
    let joined: Vec<_> = commands.iter().flat_map(|command| command.places.clone()).collect();
    assert_eq!(joined, plan.places);
    for command in &commands {
        let cmd = statemachine::Cmd { request: None, actor: String::new(), body: Command::Plan(command.clone()) };
        let entry = Entry { level: statemachine::LEVEL, clock_ms: 0, wall_ms: 0, salt: 0, cmds: vec![cmd] };
        let bytes = encode_entry(&entry).len();
        assert!(bytes <= 121 << 10, "{bytes} bytes");
    }
    site.grant(&plan);
}

/// "Any type" does not include slices of GPUs: a job gets one only if it names it, and waits for a whole GPU otherwise.
#[test]
fn mig_slices_go_only_to_jobs_that_name_them() {
    let mut site = Site::default();
    let slices = NodeModel { gpu_type: "a100-1g.5gb", class: pairs(4, 0, 0), ..mock_v100() };
    site.join("n01", slices);
    let any = site.submit(gpus(1), 0, &[]);
    let two = site.submit(on_nodes(1).ranks(2).gpus(1), 0, &["a100-1g.5gb"]);
    let plan = site.plan();
    assert_eq!(site.placed(&plan, any), None);
    assert_eq!(site.placed(&plan, two).map(|parts| parts[0].1.len()), Some(2));
    assert_eq!(
        site.reason(any).to_string(),
        "needs whole GPUs; the cluster has only MIG slices (a100-1g.5gb): request one with --gpu-type"
    );
    site.join("n02", mock_v100());
    let plan = site.plan();
    assert_eq!(site.placed(&plan, any).map(|parts| parts[0].0.clone()), Some("n02".into()));
}
