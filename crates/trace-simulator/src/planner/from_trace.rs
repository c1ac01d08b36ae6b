//! Converts one pool of a job trace into a workload.

use std::collections::BTreeMap;

use super::workload::{Gang, Job, Submission, Workload};
use crate::resources::{MILLI_PER_GPU, Request};
use crate::trace::Trace;
use crate::trace::pools::Pool;

/// `shares` are guaranteed GPU thousandths by tenant. Jobs without a time limit are preemptible, so they are time-sliced.
pub fn workload(trace: &Trace, pool: &Pool, shares: &[u64]) -> Workload {
    let guarantees = shares.iter().map(|milli| (milli / u64::from(MILLI_PER_GPU)) as u32).collect();
    let mut workload = Workload { machines: pool.machines.clone(), guarantees, ..Workload::default() };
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

/// One machine if any has enough GPUs. Otherwise the fewest that can hold the request in equal parts, rounded up.
pub(super) fn gang(workload: &mut Workload, request: Request) -> Gang {
    let machines = (0u32..).zip(&workload.machines);
    let accepted = machines.filter(|(_, machine)| request.gpus == 0 || request.accepts(machine.gpu_type));
    let largest = accepted.clone().map(|(_, machine)| machine.gpus).max().unwrap_or(0);
    let machine_set = workload.intern_machine_set(accepted.map(|(index, _)| index).collect());
    let over = |machines: u32| {
        let [gpus, cpus, mem_mib] = [request.gpus, request.cpus, request.mem_mib].map(|all| all.div_ceil(machines));
        Gang { machines, per_machine: Request { gpus, cpus, mem_mib, ..request }, machine_set }
    };
    if request.gpus <= largest {
        return over(1);
    }
    let mut splits = (1..=largest).rev().map(|gpus_each| over(request.gpus.div_ceil(gpus_each)));
    splits.find(|gang| workload.is_feasible(*gang)).unwrap_or_else(|| over(1))
}
