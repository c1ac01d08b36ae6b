//! The manual's rules on needs, limits and the right to preempt, evaluated by enumeration. This file imports nothing from
//! the planner or the state machine, so that it cannot share their faults.

use super::scenario::{GPU, Node, Request, Tenant};

const MIB_PER_GIB: u32 = 1_024;

#[derive(Clone, Debug)]
pub struct Job {
    /// Its position in the scenario.
    pub id: usize,
    pub request: Request,
    /// What it holds on each of its nodes; empty while it waits.
    pub parts: Vec<Part>,
    /// The jobs for which it has been preempted.
    pub preempted_for: Vec<usize>,
}

#[derive(Clone, Debug)]
pub struct Part {
    pub node: usize,
    pub slots: Vec<u8>,
    pub milli_per_slot: u32,
    pub cores: u32,
    pub mem_mib: u32,
}

impl Job {
    pub fn requested_milli(&self) -> u32 {
        self.request.gpu_milli * self.request.nodes as u32
    }

    pub fn held_milli(&self) -> u32 {
        self.parts.iter().map(|part| part.milli_per_slot * part.slots.len() as u32).sum()
    }

    /// The value of its class, or 0 without one. Its user can lower that, but not raise it.
    pub fn priority(&self) -> i32 {
        let of_class = self.request.class.map_or(0, |class| class.value);
        self.request.number.map_or(of_class, |number| number.min(of_class))
    }

    /// The least cores and MiB that the job accepts on this node: what it named, or else half of its GPUs' share.
    pub fn floor_on(&self, node: Node) -> (u32, u32) {
        let Request { gpu_milli, cores, mem_gib, .. } = self.request;
        let half_share = |total: u32| total * gpu_milli / (node.gpus * GPU) / 2;
        let default_mem_gib = if gpu_milli == 0 { 1 } else { half_share(node.mem_gib) };
        (cores.unwrap_or(half_share(node.cores).max(1)), mem_gib.unwrap_or(default_mem_gib) * MIB_PER_GIB)
    }

    fn least_charge_on(&self, node: Node) -> u32 {
        if self.request.is_exclusive {
            return node.gpus * GPU;
        }
        let (cores, mem_mib) = self.floor_on(node);
        charge(node, self.request.gpu_milli, cores, mem_mib)
    }
}

/// A part counts as at least the whole GPUs whose share of the cores or memory it takes. One without GPUs counts only
/// if it takes all cores.
fn charge(node: Node, gpu_milli: u32, cores: u32, mem_mib: u32) -> u32 {
    if gpu_milli == 0 && cores < node.cores {
        return 0;
    }
    let by_cores = node.gpus * cores / node.cores;
    let by_memory = node.gpus * mem_mib / (node.mem_gib * MIB_PER_GIB);
    gpu_milli.max(by_cores.max(by_memory) * GPU)
}

pub fn ids(jobs: &[&Job]) -> Vec<usize> {
    jobs.iter().map(|job| job.id).collect()
}

/// The cluster at one moment.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    pub tenants: Vec<Tenant>,
    /// In the order in which they started.
    pub running: Vec<Job>,
}

impl Cluster {
    pub fn jobs(&self, ids: &[usize]) -> Vec<&Job> {
        self.running.iter().filter(|job| ids.contains(&job.id)).collect()
    }

    pub fn without(&self, stopped: &[&Job]) -> Self {
        let mut rest = self.clone();
        rest.running.retain(|job| stopped.iter().all(|other| other.id != job.id));
        rest
    }

    pub fn parts_on(&self, node: usize) -> impl Iterator<Item = &Part> {
        self.running.iter().flat_map(|job| &job.parts).filter(move |part| part.node == node)
    }

    /// Whether the job's stated needs and its floors fit beside the jobs on this node.
    pub fn has_room_on(&self, index: usize, job: &Job) -> bool {
        let (node, request) = (self.nodes[index], job.request);
        let is_exclusive_here = |other: &Job| other.request.is_exclusive && other.parts.iter().any(|p| p.node == index);
        if self.running.iter().any(is_exclusive_here) || request.is_exclusive && self.parts_on(index).next().is_some() {
            return false;
        }
        let taken_milli = |slot: u8| -> u32 {
            self.parts_on(index).filter(|part| part.slots.contains(&slot)).map(|part| part.milli_per_slot).sum()
        };
        let has_room = |slot: &u8| taken_milli(*slot) + request.gpu_milli.min(GPU) <= GPU;
        let gpus_with_room = (0..node.gpus as u8).filter(has_room).count() as u32;
        let (cores, mem_mib) = job.floor_on(node);
        gpus_with_room >= request.gpu_milli.div_ceil(GPU)
            && self.parts_on(index).map(|part| part.cores).sum::<u32>() + cores <= node.cores
            && self.parts_on(index).map(|part| part.mem_mib).sum::<u32>() + mem_mib <= node.mem_gib * MIB_PER_GIB
    }

    /// Whether enough nodes have room for the job, and no limit forbids it.
    pub fn can_start(&self, job: &Job) -> bool {
        let with_room = (0..self.nodes.len()).filter(|node| self.has_room_on(*node, job));
        with_room.count() >= job.request.nodes && self.is_within_limits(job)
    }

    /// The planner does not choose nodes by their charge, so the job must be within its limits on any that have room.
    fn is_within_limits(&self, job: &Job) -> bool {
        let with_room = (0..self.nodes.len()).filter(|node| self.has_room_on(*node, job));
        let highest = with_room.map(|node| job.least_charge_on(self.nodes[node])).max();
        let milli = highest.unwrap_or(job.request.gpu_milli) * job.request.nodes as u32;
        let stays_under =
            |tenant: &Tenant| tenant.limit_gpus.is_none_or(|gpus| self.charged_milli(tenant) + milli <= gpus * GPU);
        milli == 0 || self.tenants_of(job).all(stays_under)
    }

    /// What counts against the tenant's limit.
    fn charged_milli(&self, tenant: &Tenant) -> u32 {
        let parts = self.running.iter().filter(|job| self.is_in(job, tenant)).flat_map(|job| &job.parts);
        let held_milli = |part: &Part| part.milli_per_slot * part.slots.len() as u32;
        parts.map(|part| charge(self.nodes[part.node], held_milli(part), part.cores, part.mem_mib)).sum()
    }

    /// Whether the job belongs to this tenant or to one below it.
    pub fn is_in(&self, job: &Job, tenant: &Tenant) -> bool {
        let is_child = |child: &Tenant| child.name == job.request.tenant && child.parent == Some(tenant.name);
        job.request.tenant == tenant.name || self.tenants.iter().any(is_child)
    }

    pub fn tenants_of<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Tenant> {
        self.tenants.iter().filter(|tenant| self.is_in(job, tenant))
    }

    pub fn used_milli(&self, tenant: &Tenant) -> u32 {
        self.running.iter().filter(|job| self.is_in(job, tenant)).map(Job::held_milli).sum()
    }

    /// The tenants whose guarantees have room for this waiting job. An exclusive one counts as the largest nodes.
    pub fn guarantors<'a>(&'a self, job: &'a Job) -> impl Iterator<Item = &'a Tenant> {
        let largest_gpus = self.nodes.iter().map(|node| node.gpus).max().unwrap_or(0);
        let milli = if job.request.is_exclusive {
            largest_gpus * GPU * job.request.nodes as u32
        } else {
            job.requested_milli()
        };
        let has_room = move |tenant: &&Tenant| {
            tenant
                .guaranteed_gpus
                .is_some_and(|gpus| self.used_milli(tenant) + milli.max(job.requested_milli()) <= gpus * GPU)
        };
        self.tenants_of(job).filter(has_room).filter(|_| job.requested_milli() > 0)
    }

    /// The guarantees that protect the victim from the job, in thousandths: those of tenants that they do not share.
    pub fn guarantees_against<'a>(&'a self, job: &'a Job, victim: &'a Job) -> impl Iterator<Item = (&'a Tenant, u32)> {
        let others = self.tenants_of(victim).filter(|tenant| victim.held_milli() > 0 && !self.is_in(job, tenant));
        others.filter_map(|tenant| Some((tenant, tenant.guaranteed_gpus? * GPU)))
    }

    /// Jobs count against a guarantee in start order, and one that does not fit into the rest borrows.
    fn borrows(&self, job: &Job, (tenant, guaranteed_milli): (&Tenant, u32)) -> bool {
        let mut left = guaranteed_milli;
        for earlier in self.running.iter().take_while(|other| other.id != job.id) {
            if self.is_in(earlier, tenant) && earlier.held_milli() <= left {
                left -= earlier.held_milli();
            }
        }
        job.held_milli() > left
    }

    pub fn reclaims_from(&self, job: &Job, victim: &Job) -> bool {
        self.guarantors(job).any(|tenant| !self.is_in(victim, tenant))
    }

    /// Whether the job's class or a guarantee entitles it to preempt the victim.
    pub fn has_ground(&self, job: &Job, victim: &Job) -> bool {
        let by_class = job.request.class.is_some_and(|class| class.preempts)
            && victim.request.class.is_some_and(|class| class.preemptible)
            && victim.priority() < job.priority();
        (by_class || self.reclaims_from(job, victim)) && !job.preempted_for.contains(&victim.id)
    }

    /// Whether every other tenant that loses GPUs still has its guarantee afterwards.
    pub fn keeps_guarantees(&self, job: &Job, victims: &[&Job]) -> bool {
        let after = self.without(victims);
        let mut guarantees = victims.iter().flat_map(|victim| self.guarantees_against(job, victim));
        guarantees.all(|(tenant, guaranteed_milli)| after.used_milli(tenant) >= guaranteed_milli)
    }

    fn may_stop_together(&self, job: &Job, victims: &[&Job]) -> bool {
        let is_unprotected = |victim: &&Job| {
            let is_lifted = |guarantee| self.borrows(victim, guarantee) && self.reclaims_from(job, victim);
            self.guarantees_against(job, victim).all(is_lifted)
        };
        self.keeps_guarantees(job, victims) || victims.iter().all(is_unprotected)
    }

    /// Every set of running jobs that the job may preempt, and that makes room for it.
    pub fn victim_sets(&self, job: &Job) -> Vec<Vec<&Job>> {
        // A gang does not preempt to get under a limit.
        if job.request.nodes > 1 && !self.is_within_limits(job) {
            return Vec::new();
        }
        let candidates: Vec<&Job> = self.running.iter().filter(|victim| self.has_ground(job, victim)).collect();
        let subset = |bits: u32| -> Vec<&Job> {
            (0..candidates.len()).filter(|nth| bits & 1 << nth != 0).map(|nth| candidates[nth]).collect()
        };
        let makes_room = |set: &Vec<&Job>| self.without(set).can_start(job) && self.may_stop_together(job, set);
        (1..1 << candidates.len()).map(subset).filter(makes_room).collect()
    }
}
