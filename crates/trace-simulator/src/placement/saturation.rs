//! How much of a cluster can be filled: jobs drawn from a list arrive until their GPU demand is a multiple of the
//! cluster, nothing ends, what does not fit is dropped (Weng et al., ATC '23, section 6).

use crate::SimulationError;
use crate::placement::fragmentation::WorkloadMix;
use crate::placement::score::NodeScorer;
use crate::planner::fill::fill;
use crate::policy::{Policy, Scheduler};
use crate::resources::{MILLI_PER_GPU, NodePool, Request};
use crate::rng::Rng;
use crate::trace::Trace;

/// Allocated share of the cluster's GPUs, each time another percent of the cluster has arrived.
#[derive(Clone, Debug, Default)]
pub struct Saturation {
    /// (arrived percent, allocated hundredths of a percent).
    pub alloc: Vec<(u32, u32)>,
    pub placed: usize,
    pub dropped: usize,
}

/// Runs the experiment once. The published one has `arrive_percent` = 130. `shuffle_nodes` draws the order of the
/// nodes, too.
pub fn saturate(
    trace: &Trace,
    policy: &Policy,
    arrive_percent: u64,
    seed: u64,
    shuffle_nodes: bool,
) -> Result<Saturation, SimulationError> {
    let mut rng = Rng::new(seed);
    let mut nodes = trace.nodes.clone();
    nodes.retain(|machine| machine.gpus > 0);
    if shuffle_nodes {
        rng.shuffle(&mut nodes);
    }
    let requests: Vec<Request> = trace.jobs.iter().map(|job| job.request).collect();
    let mut world = NodePool::new(nodes);
    let capacity = world.gpus() * u64::from(MILLI_PER_GPU);
    let arrivals = draw(&requests, capacity * arrive_percent / 100, &mut rng);
    let placed = match policy.scheduler {
        Scheduler::Planner => fill(world.nodes, &arrivals)?,
        Scheduler::Baseline(_, score) => {
            let mut scorer = NodeScorer::new(score, WorkloadMix::of(requests.iter()), world.nodes.len());
            let place = |request| {
                let Some((node, slot)) = scorer.choose(&world, request, &mut |n| rng.below(n)) else { return false };
                world.take(node, request, slot);
                scorer.touched(node, request);
                true
            };
            arrivals.iter().map(place).collect()
        }
    };
    let (mut arrived, mut allocated) = (0u64, 0u64);
    let mut outcome = Saturation::default();
    for (request, is_placed) in arrivals.iter().zip(placed) {
        if is_placed {
            allocated += request.total_milli_of_gpus();
            outcome.placed += 1;
        } else {
            outcome.dropped += 1;
        }
        let before = arrived * 100 / capacity.max(1);
        arrived += request.total_milli_of_gpus();
        for percent in before + 1..=arrived * 100 / capacity.max(1) {
            outcome.alloc.push((percent as u32, (allocated * 10_000 / capacity.max(1)) as u32));
        }
    }
    Ok(outcome)
}

impl Request {
    /// Thousandths of GPUs in all; 0 without GPUs.
    fn total_milli_of_gpus(&self) -> u64 {
        if self.gpus == 0 { 0 } else { self.total_milli() }
    }
}

/// Draws jobs until the demand is reached, then their order.
fn draw(requests: &[Request], demand: u64, rng: &mut Rng) -> Vec<Request> {
    let mut drawn = Vec::new();
    let mut sum = 0;
    if requests.iter().all(|request| request.gpus == 0) {
        return drawn;
    }
    while sum < demand {
        let request = requests[rng.below(requests.len())];
        sum += request.total_milli_of_gpus();
        drawn.push(request);
    }
    rng.shuffle(&mut drawn);
    drawn
}
