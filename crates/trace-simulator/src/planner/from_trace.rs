//! Converts one pool of a job trace into a workload.

use std::collections::BTreeMap;

use super::workload::{Gang, Job, Submission, Workload};
use crate::resources::{MILLI_PER_GPU, Request};
use crate::trace::Trace;
use crate::trace::pools::Pool;

/// `shares` are guaranteed GPU thousandths by tenant. Jobs without a time limit are preemptible, so they are time-sliced.
pub fn workload(trace: &Trace, pool: &Pool, shares: &[u64]) -> Workload {
    let guarantees = shares.iter().map(|milli| (milli / u64::from(MILLI_PER_GPU)) as u32).collect();
    let mut workload = Workload { nodes: pool.nodes.clone(), guarantees, ..Workload::default() };
    let mut gangs: BTreeMap<Request, Gang> = BTreeMap::new();
    for job in pool.jobs.iter().map(|job| &trace.jobs[*job]) {
        let submission = Submission {
            submit_s: job.submit_s,
            user: job.tenant,
            gang: *gangs.entry(job.request).or_insert_with(|| gang(&mut workload, job.request)),
            limit_s: job.requested_s,
            preemptible: job.requested_s.is_none(),
            array: None,
        };
        let runtime_s = job.duration_s.min(job.requested_s.unwrap_or(u64::MAX));
        workload.jobs.push(Job { submission, runtime_s, fails: false, running_on: None });
    }
    workload
}

/// One node if any has enough GPUs. Otherwise the fewest that can hold the request in equal parts, rounded up.
pub(super) fn gang(workload: &mut Workload, request: Request) -> Gang {
    let nodes = (0u32..).zip(&workload.nodes);
    let accepted = nodes.filter(|(_, node)| request.gpus == 0 || request.accepts(node.gpu_type));
    let largest = accepted.clone().map(|(_, node)| node.gpus).max().unwrap_or(0);
    let node_set = workload.intern_node_set(accepted.map(|(index, _)| index).collect());
    let over = |nodes: u32| {
        let [gpus, cpus, mem_mib] = [request.gpus, request.cpus, request.mem_mib].map(|all| all.div_ceil(nodes));
        Gang { nodes, per_machine: Request { gpus, cpus, mem_mib, ..request }, node_set }
    };
    if request.gpus <= largest {
        return over(1);
    }
    let mut splits = (1..=largest).rev().map(|gpus_each| over(request.gpus.div_ceil(gpus_each)));
    splits.find(|gang| workload.is_feasible(*gang)).unwrap_or_else(|| over(1))
}
