//! The nodes of a site, and which of them a job may use: by the list of `scontrol`, and by what ran on them.

use std::cmp::Reverse;
use std::collections::{BTreeSet, BinaryHeap};

use super::parse::sacct::{JobRecord, Log};
use super::parse::scontrol::Node;
use crate::resources::{Capacity, Request, UNBOUNDED};

/// Names are numbers in the lists of `Log`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct LoggedNode {
    gpus: u64,
    /// In thousandths.
    cpus: u64,
    mem_mib: u64,
    partitions: BTreeSet<u32>,
    /// Includes the constraints of the jobs that ran there.
    features: BTreeSet<u32>,
    gpu_types: BTreeSet<u32>,
    is_out: bool,
    has_run: bool,
}

pub(super) struct Inventory {
    /// By their numbers in `Log::machines`.
    nodes: Vec<LoggedNode>,
}

/// The resources in use on one node during the scan of the log.
#[derive(Clone, Default)]
struct Load {
    gpus: u64,
    cpus: u64,
    mem_mib: u64,
    ends: BinaryHeap<Reverse<(u64, Request)>>,
}

impl Inventory {
    /// Every node that is listed or ran a job. Its capacity is at least its peak usage, since some sites
    /// oversubscribe and others record all memory for each job.
    pub fn of(log: &mut Log, nodes: &[Node<'_>]) -> Self {
        let listed: Vec<(u32, LoggedNode)> = nodes.iter().map(|node| listed(log, node)).collect();
        let mut machines = vec![LoggedNode::default(); log.nodes.names.len()];
        for (number, machine) in listed {
            machines[number as usize] = machine;
        }
        let mut loads = vec![Load::default(); machines.len()];
        let mut order: Vec<&JobRecord> = log.jobs.iter().collect();
        order.sort_by_key(|job| job.start_s);
        for job in order {
            for number in &log.lists[job.list as usize] {
                let machine = &mut machines[*number as usize];
                loads[*number as usize].begin(job, machine);
                machine.has_run = true;
                // The list may have changed since.
                machine.partitions.insert(job.partition);
                machine.features.insert(job.constraint);
                machine.gpu_types.insert(job.got_type);
            }
        }
        Self { nodes: machines }
    }

    /// A node that ran nothing and is out of service has no capacity.
    pub fn capacities(&self) -> Vec<Capacity> {
        let of = |node: &LoggedNode| {
            let is_there = node.has_run || !node.is_out;
            let most = |value: u64| if is_there { value.min(u64::from(UNBOUNDED)) as u32 } else { 0 };
            let (gpus, cpus, mem_mib) = (most(node.gpus), most(node.cpus), most(node.mem_mib));
            Capacity { gpus, gpu_type: 0, cpus, mem_mib }
        };
        self.nodes.iter().map(of).collect()
    }

    /// The nodes that a job may use, and whether its GPU type and its constraint had to be ignored.
    pub fn eligible_nodes(&self, log: &Log, job: &JobRecord) -> (Vec<u32>, bool) {
        let is_any = log.partitions.name(job.partition).is_empty();
        let any_type = log.gpu_types.name(job.requested_type).is_empty();
        let serves = |node: &LoggedNode| is_any || node.partitions.contains(&job.partition);
        let suits = |node: &LoggedNode| {
            (any_type || node.gpu_types.contains(&job.requested_type)) && node.meets(log, job.constraint)
        };
        let numbers = |suits: &dyn Fn(&LoggedNode) -> bool| -> Vec<u32> {
            let all = (0u32..).zip(&self.nodes);
            all.filter(|(_, node)| serves(node) && suits(node)).map(|(number, _)| number).collect()
        };
        let exact = numbers(&suits);
        let any = if exact.is_empty() { numbers(&|_| true) } else { Vec::new() };
        let is_relaxed = !any.is_empty();
        ([exact, any].concat(), is_relaxed)
    }
}

/// The number and the record of a node that `scontrol` lists.
fn listed(log: &mut Log, node: &Node<'_>) -> (u32, LoggedNode) {
    let machine = LoggedNode {
        gpus: node.gpus,
        cpus: node.cpus * 1_000,
        mem_mib: node.mem_mib,
        partitions: node.partitions.iter().map(|name| log.partitions.intern(name)).collect(),
        features: node.features.iter().map(|name| log.constraints.intern(name)).collect(),
        gpu_types: node.gpu_types.iter().map(|name| log.gpu_types.intern(name)).collect(),
        is_out: node.is_out,
        has_run: false,
    };
    (log.nodes.intern(node.name), machine)
}

impl Load {
    /// A job begins on the node.
    fn begin(&mut self, job: &JobRecord, node: &mut LoggedNode) {
        let has_ended = |Reverse((end_s, _)): &Reverse<(u64, Request)>| *end_s <= job.start_s;
        while let Some(Reverse((_, part))) = self.ends.peek().copied().filter(has_ended) {
            self.ends.pop();
            self.gpus -= u64::from(part.gpus);
            self.cpus -= u64::from(part.cpus);
            self.mem_mib -= u64::from(part.mem_mib);
        }
        self.gpus += u64::from(job.part.gpus);
        self.cpus += u64::from(job.part.cpus);
        self.mem_mib += u64::from(job.part.mem_mib);
        self.ends.push(Reverse((job.end_s.unwrap_or(u64::MAX), job.part)));
        node.gpus = node.gpus.max(self.gpus);
        node.cpus = node.cpus.max(self.cpus);
        node.mem_mib = node.mem_mib.max(self.mem_mib);
    }
}

impl LoggedNode {
    /// Evaluates features joined by `&` or by `|`. Any other constraint matches the nodes where such a job ran.
    fn meets(&self, log: &Log, constraint: u32) -> bool {
        let text = log.constraints.name(constraint);
        if text.is_empty() || self.features.contains(&constraint) {
            return true;
        }
        let has = |name: &str| log.constraints.find(name.trim()).is_some_and(|number| self.features.contains(&number));
        match (text.contains(['(', '[', '*', ':']), text.contains('|'), text.contains(['&', ','])) {
            (false, true, false) => text.split('|').any(has),
            (false, false, true) => text.split(['&', ',']).all(has),
            _ => false,
        }
    }
}
