//! The input of a simulation with the planner: nodes, tenants and jobs.

use std::fmt;

use crate::resources::{Capacity, Free, Request};

#[derive(Clone, Debug, Default)]
pub struct Workload {
    pub nodes: Vec<Capacity>,
    /// The distinct sets of nodes that jobs accept, as ascending indexes into `nodes`.
    pub node_sets: Vec<Vec<u32>>,
    /// Guaranteed GPUs by user. A user with a guarantee is a tenant; all others share the default tenant.
    pub guarantees: Vec<u32>,
    /// In order of submission.
    pub jobs: Vec<Job>,
    /// Jobs submitted earlier wait until this time.
    pub first_cycle_s: u64,
    /// Nodes register their GPU types instead of a common one. Guarantees then have no effect.
    pub has_gpu_types: bool,
}

#[derive(Clone, Debug)]
pub struct Job {
    pub submission: Submission,
    /// The actual run time, which the planner does not see.
    pub runtime_s: u64,
    /// The cluster learns no run time from a job that fails.
    pub fails: bool,
    /// The nodes on which the job is already running when it is submitted.
    pub running_on: Option<Vec<u32>>,
}

/// What the cluster knows of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Submission {
    pub submit_s: u64,
    pub user: u32,
    pub gang: Gang,
    pub limit_s: Option<u64>,
    pub preemptible: bool,
    /// Consecutive jobs with an array ID and equal submissions are submitted as one array.
    pub array: Option<u64>,
}

/// The same resources on each of several nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gang {
    pub nodes: u32,
    pub per_machine: Request,
    /// Index into `Workload::node_sets`.
    pub node_set: usize,
}

impl Workload {
    /// Returns the index of the set, which is added if it is new.
    pub fn intern_node_set(&mut self, set: Vec<u32>) -> usize {
        self.node_sets.iter().position(|known| *known == set).unwrap_or_else(|| {
            self.node_sets.push(set);
            self.node_sets.len() - 1
        })
    }

    /// The nodes that could hold a part of the gang if they were idle.
    pub fn candidates(&self, gang: Gang) -> impl Iterator<Item = &Capacity> {
        let accepted = self.node_sets[gang.node_set].iter().map(|node| &self.nodes[*node as usize]);
        accepted.filter(move |node| Free::of(node).fits(&gang.per_machine))
    }

    pub fn is_feasible(&self, gang: Gang) -> bool {
        self.candidates(gang).count() >= gang.nodes as usize
    }
}

/// The workload exceeds a limit of a cluster, or the state machine rejected a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimulationError(pub(crate) String);

impl fmt::Display for SimulationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the cluster cannot be simulated: {}", self.0)
    }
}

impl std::error::Error for SimulationError {}
