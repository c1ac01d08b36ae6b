//! What the users of a run submit: jobs of all kinds, drawn by the seed.

use statemachine::command::{SetPriority, SubmitJob};
use statemachine::nodes::network_domain::{Level, Topology};
use statemachine::nodes::selector::Selector;
use statemachine::record::{Array, ShareRequest, ShareSize};
use statemachine::spec::{Body, JobOptions, JobSpec, Retry, Shape};

use super::agent::{AGENTS_PER_RACK, DEVICE, SLICE};
use super::node::Script;
use crate::sim::features::Feature;
use crate::sim::random::Rng;
use crate::sim::setup::Setup;

/// The number of reservations that operators make in a run.
pub const WINDOWS: u64 = 6;
/// Jobs that are submitted before the named priorities exist.
const FIRST: usize = 20;

pub fn window_name(nth: u64) -> String {
    format!("window-{nth}")
}

/// A priority class whose jobs can be preempted.
pub const PREEMPTIBLE: &str = "preemptible";
pub const URGENT: &str = "urgent";

pub fn priority_of(name: &str) -> SetPriority {
    let urgent = name == URGENT;
    let (create, tenants) = (true, Vec::new());
    let value = if urgent { 100 } else { 0 };
    SetPriority {
        name: name.to_owned(),
        create,
        value,
        tenants,
        preempts: urgent,
        preemptible: !urgent,
        across_tenants: false,
    }
}

/// Draws optional node constraints, which always leave a gang some racks and a single-node job some nodes. The named
/// nodes need not have joined.
fn draw_nodes(rng: &mut Rng, setup: &Setup, nodes: u16) -> Option<Box<Selector>> {
    if !rng.chance(200) || setup.agents <= 2 * AGENTS_PER_RACK {
        return None;
    }
    let racks = setup.agents.div_ceil(AGENTS_PER_RACK) as u64;
    let (rack, first) = (rng.below(racks), rng.below(setup.agents as u64));
    let names = |count: u64| (first..first + count).map(|at| format!("n{}", at % setup.agents as u64)).collect();
    let by_labels = |text: String| Selector { constraint: text.parse().unwrap_or_default(), ..Selector::default() };
    let selector = match rng.below(4) {
        _ if nodes > 1 => by_labels(format!("rack!=r{rack}")),
        0 => by_labels(format!("rack!=r{rack}")),
        1 => by_labels(format!("rack=r{rack}|rack=r{}", (rack + 1) % racks)),
        2 => Selector { only: names(6), ..Selector::default() },
        _ => Selector { without: names(3), ..Selector::default() },
    };
    Some(Box::new(selector))
}

/// Returns a random job, and whether it runs until it is stopped.
pub fn draw_submission(rng: &mut Rng, setup: &Setup, n: usize) -> (SubmitJob, bool) {
    let endless = rng.chance(120);
    let script = Script {
        run_ms: match rng.below(10) {
            _ if endless => Script::ENDLESS_MS,
            0 => rng.range(1, 50),
            1..=6 => rng.range(200, 8_000),
            _ => rng.range(8_000, 30_000),
        },
        apart_ms: rng.pick(&[0, 0, 0, 1_500]),
        code: if rng.chance(200) { rng.pick(&[1, 2, 137]) } else { 0 },
        on_term: rng.chance(700).then(|| (rng.range(5, 4_000), rng.pick(&[143, 0]))),
        forks: rng.chance(150),
        ..Script::default()
    };
    // The first jobs are submitted before the priority classes exist.
    let classes = ["", "", PREEMPTIBLE, PREEMPTIBLE, PREEMPTIBLE, URGENT];
    let priority_class = if n < FIRST { String::new() } else { rng.pick(&classes).to_owned() };
    let nodes = rng.pick(&[1, 1, 1, 1, 1, 1, 1, 2, 2, 3]);
    let ttl_ms = rng.pick(&setup.ttls_ms);
    let argv = if rng.chance(20) && !endless { vec!["missing".to_owned()] } else { script.argv() };
    // Odd-numbered reservations are for jobs.
    let inside = rng.chance(120) && n >= FIRST && nodes == 1;
    let reservation = window_name(rng.below(WINDOWS / 2) * 2 + 1);
    // Arrays have a few short tasks, so that they finish in time even when run serially with all retries.
    let short = nodes == 1 && script.run_ms <= 3_000;
    let tasks = if rng.chance(50) && short { rng.range(2, 9) as u32 } else { 0 };
    let array = Array { ranges: vec![(3, 3), (7, 6 + tasks)], throttle: rng.pick(&[0, 1, 3]) };
    // Some jobs need more GPUs than one node has, and leave the node count flexible.
    let is_open = nodes == 1 && !inside && rng.chance(80);
    let ranks_per_node = rng.pick(&[1, 1, 2]);
    let gpus_per_rank = if is_open { (setup.gpus as u16 + 2) / ranks_per_node } else { rng.pick(&[0, 1, 1, 1, 2]) };
    let terms = JobOptions {
        reservation: if inside { reservation } else { String::new() },
        array: (tasks > 0).then_some(array),
        doublings: if is_open { rng.pick(&[0, 0, 1]) } else { 0 },
        nice: rng.pick(&[0, 0, 0, 0, 0, 0, 5, -5]),
        ..JobOptions::default()
    };
    let terms = (terms != JobOptions::default()).then(|| Box::new(terms));
    let mut spec = JobSpec {
        name: format!("job-{n}").into(),
        priority: if priority_class.is_empty() { rng.pick(&[0, 0, 0, 5]) } else { 0 },
        shape: Shape {
            nodes: if is_open { 0 } else { nodes },
            ranks_per_node,
            gpus_per_rank,
            gpu_types: [].into(),
            mix_types: false,
            cores_per_rank: 0,
            mem_mib_per_rank: 0,
            min_bandwidth_mbps: 0,
            host: Default::default(),
            topology: (nodes > 1 && rng.chance(600))
                .then(|| Topology { level: Level::Rack, required: rng.chance(700) }),
            node_selector: if n < FIRST { None } else { draw_nodes(rng, setup, nodes) },
        },
        limit_ms: if rng.chance(250) { rng.range(1_000, 12_000) } else { 0 },
        lease_ttl_ms: ttl_ms,
        kill_grace_ms: rng.range(100, ttl_ms / 4),
        retry: Retry {
            max: rng.pick(&[0, 0, 0, 1, 2, 3]),
            initial_ms: rng.range(100, 1_000),
            mult_milli: 2_000,
            max_ms: 2_000,
            on_exit: [].into(),
        },
        labels: Default::default(),
        terms,
    };
    let body = Body { argv, env: Default::default(), cwd: String::new(), ..Body::default() };
    // Some unconstrained jobs with one GPU per rank request slices.
    let free = nodes == 1 && !is_open && !inside && spec.shape.node_selector.is_none();
    let sliced = free && gpus_per_rank == 1 && rng.chance(200);
    if free && !sliced && n >= FIRST && n % 16 == 5 {
        spec.shape.node_selector.get_or_insert_default().devices = [(DEVICE.to_owned(), 1)].into();
    }
    if setup.has(Feature::Shares) && !sliced && spec.shape.gpus() == 1 && rng.chance(700) {
        let size = if rng.chance(250) {
            ShareSize::MemMib(10_240)
        } else {
            ShareSize::Milli(rng.pick(&[100, 250, 500, 500, 750]))
        };
        spec.shape.node_selector.get_or_insert_default().gpu_share = Some(ShareRequest::new(size));
    }
    let command = SubmitJob {
        tenant: "default".into(),
        queue: "default".into(),
        gpu_types: sliced.then(|| SLICE.to_owned()).into_iter().collect(),
        spec,
        body,
        hold: false,
        priority_class,
        request_digest: None,
        job_defaults: Vec::new(),
    };
    (command, endless)
}
