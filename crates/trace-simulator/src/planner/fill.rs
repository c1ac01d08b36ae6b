//! Fills a cluster with the planner, for `placement::saturation`. No job ends, and one that does not fit is dropped.

use std::collections::{BTreeMap, BTreeSet};

use scheduling::{Cache, Limits, plan};
use statemachine::command::SetPolicy;
use statemachine::settings::OrderBy;
use statemachine::{Command, Reply};

use super::cluster::Cluster;
use super::from_trace::gang;
use super::workload::{Job, SimulationError, Submission, Workload};
use crate::resources::{Capacity, Request};

/// Arrivals between two planning cycles. They are placed in order, with no lookahead.
const JOBS_PER_CYCLE: usize = 32;
const USER: u32 = 0;

/// Returns whether each arrival was placed.
pub fn fill(mut nodes: Vec<Capacity>, arrivals: &[Request]) -> Result<Vec<bool>, SimulationError> {
    // The baselines allocate fractions of cores, so each core is registered as many as a node can have.
    let most_cores = nodes.iter().map(|node| node.cpus.div_ceil(1_000)).max().unwrap_or(0);
    let scale = (u32::from(u16::MAX) / most_cores.max(1)).max(1);
    nodes.iter_mut().for_each(|node| node.cpus *= scale);
    let mut workload = Workload { nodes, has_gpu_types: true, ..Workload::default() };
    let mut gangs = BTreeMap::new();
    for request in arrivals {
        let request = Request { cpus: request.cpus.saturating_mul(scale), ..*request };
        let gang = *gangs.entry(request).or_insert_with(|| gang(&mut workload, request));
        let submission = Submission { submit_s: 0, user: USER, gang, limit_s: None, preemptible: false, array: None };
        workload.jobs.push(Job { submission, runtime_s: 0, fails: false, running_on: None });
    }

    let mut cluster = Cluster::new(&workload)?;
    cluster.execute(Command::SetPolicy(Box::new(SetPolicy {
        order: Some(OrderBy::Fifo),
        reservations: Some(0),
        ..SetPolicy::default()
    })))?;
    let (mut cache, limits) = (Cache::default(), Limits { steps: u64::MAX, ..Limits::for_leader() });
    let mut placed = Vec::new();
    for jobs in workload.jobs.chunks(JOBS_PER_CYCLE) {
        let ids = jobs.iter().map(|job| cluster.submit(job, 1)).collect::<Result<Vec<_>, _>>()?;
        let plan = plan(&cluster.state, &mut cache, &limits, &BTreeSet::new());
        for command in plan.commands() {
            if !matches!(cluster.execute(Command::Plan(command))?, Reply::Plan(grants) if grants.iter().all(Result::is_ok))
            {
                return Err(SimulationError("the state machine rejected a placement of the planner".to_owned()));
            }
        }
        for id in ids {
            let is_placed = plan.places.iter().any(|place| Some(place.task.job) == id);
            placed.push(is_placed);
            if let Some(job) = id.filter(|_| !is_placed) {
                cluster.cancel(job, USER)?;
            }
        }
    }
    Ok(placed)
}
