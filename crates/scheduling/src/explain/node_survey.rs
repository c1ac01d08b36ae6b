//! Counts nodes by the first check that they fail for a shape, examining each group of equivalent nodes once.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use statemachine::nodes::cpu_job_share::room_in_share;
use statemachine::record::{CpuJobs, ShareRequest};
use statemachine::spec::Shape;
use statemachine::{GpuTypeId, NodeId, State};

use super::reason::{ClosestNode, UnavailableNodes};
use crate::placement::free_resources::gpu_request;
use crate::placement::node_groups::EquivalentNodes;
use crate::placement::node_signature::{GpusOfType, NodeSignature, ServiceState};
use crate::topology::gpu_selection::Shortage;
use crate::topology::gpu_selection_cache::GpuSelectionCache;
use crate::topology::links::Mask;
use crate::topology::network_domains::{Path, domain_for};

/// The requirements on a node, in the order in which they are checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    Gpus,
    /// Other devices.
    Devices,
    Cores,
    Memory,
    /// The cores that `cpu-job-share` leaves, and then the memory.
    CpuJobCores,
    CpuJobMemory,
    Links,
    /// Room for one more lease.
    Leases,
    /// Enough other nodes in its domain for the gang.
    Together,
    /// The job's selector allows the node.
    Allowed,
    /// All checks pass.
    Fits,
}

/// The steps at which a node can fall short.
const STEPS: [Step; 8] = [
    Step::Gpus,
    Step::Devices,
    Step::Cores,
    Step::Memory,
    Step::CpuJobCores,
    Step::CpuJobMemory,
    Step::Links,
    Step::Leases,
];

/// The nodes, counted at each step.
#[derive(Default)]
pub(crate) struct Survey<'a> {
    tallies: [Tally; STEPS.len()],
    pub all: FittingNodes,
    /// By domain, if the gang must be in one.
    pub rooms: BTreeMap<Path<'a>, FittingNodes>,
    must_be_together: bool,
    pub unhealthy: u32,
}

/// Nodes that pass every step.
#[derive(Clone, Copy, Default)]
pub(crate) struct FittingNodes {
    pub able: u32,
    /// Of these, out of service by an operator.
    pub out: u32,
    pub silent: u32,
    /// In service, with too few healthy GPUs.
    pub sick: u32,
}

impl FittingNodes {
    fn new(service: ServiceState, is_sick: bool, nodes: u32) -> Self {
        let if_it_is = |what| if service == what { nodes } else { 0 };
        let sick = if is_sick { if_it_is(ServiceState::In) } else { 0 };
        Self { able: nodes, out: if_it_is(ServiceState::Out), silent: if_it_is(ServiceState::Silent), sick }
    }

    fn add(&mut self, more: FittingNodes) {
        self.able += more.able;
        self.out += more.out;
        self.silent += more.silent;
        self.sick += more.sick;
    }

    pub fn away(&self) -> UnavailableNodes {
        UnavailableNodes { out: self.out + self.silent, sick: self.sick }
    }

    pub fn in_service(self) -> u32 {
        self.able - self.out - self.silent - self.sick
    }
}

/// The names of a domain, outermost first.
pub(crate) fn name_of(domain: &Path<'_>) -> String {
    domain.iter().flatten().copied().collect::<Vec<_>>().join("/")
}

/// One step: how many nodes pass it and all before it, and which of those that fail it comes nearest.
#[derive(Default)]
pub(crate) struct Tally {
    pub passed: u32,
    /// The failing node with the most of the scarce resource, and that amount. Ties go to the lowest id.
    nearest: Option<(u64, Reverse<NodeId>)>,
}

impl Tally {
    pub fn nearest(&self) -> Option<NodeId> {
        self.nearest.map(|(_, Reverse(node))| node)
    }

    pub fn best(&self, state: &State) -> ClosestNode {
        let Some((has, Reverse(node))) = self.nearest else { return ClosestNode::default() };
        ClosestNode { node: state.nodes.get(&node).map_or_else(String::new, |node| node.value.name.clone()), has }
    }

    /// How much the nearest node has.
    pub fn has(&self) -> u64 {
        self.nearest.map_or(0, |(has, _)| has)
    }
}

/// A shape and the GPU types to examine, any of which suffices on a node. A shape without GPUs has no types.
#[derive(Clone, Copy)]
pub(crate) struct SurveyQuery<'a> {
    pub shape: &'a Shape,
    pub types: &'a [GpuTypeId],
}

impl SurveyQuery<'_> {
    /// Counts these nodes as if they were in service, healthy and empty. The job's selection has left out those with
    /// too few devices.
    pub fn survey_idle<'a>(
        &self,
        state: &'a State,
        choices: &mut GpuSelectionCache,
        nodes: &[EquivalentNodes<'_>],
    ) -> Survey<'a> {
        let mut survey = self.new_survey();
        // Many groups differ only in what is free.
        let mut known: Option<(Mask, &NodeSignature, (Step, u64))> = None;
        for alike in nodes {
            let signature = alike.signature;
            let gpus = self.most(|gpu_type| {
                signature.kind(gpu_type).filter(|kind| self.is_large_enough(kind)).map_or(0, |kind| kind.present)
            });
            let same = known
                .filter(|(of, other, _)| (*of, other.class, other.total) == (gpus, signature.class, signature.total));
            let lack = same.map_or_else(
                || {
                    let cpu_jobs = CpuJobs::on_idle_node(signature.total, state.cpu_job_share_ppm());
                    self.first_lack(
                        state,
                        choices,
                        signature,
                        (gpus, signature.total.cores, signature.total.mem_mib),
                        cpu_jobs,
                    )
                },
                |(.., lack)| lack,
            );
            known = Some((gpus, signature, lack));
            let lack = self.for_share(signature, lack, |kind, _| kind.mem_mib.into());
            if survey.count(alike, lack) {
                let sound = |gpu_type| signature.kind(gpu_type).map_or(0, GpusOfType::healthy);
                let most = self.types.iter().map(|gpu_type| sound(*gpu_type)).max().unwrap_or(0);
                survey.add(state, self.shape, alike, most < self.shape.gpus_per_node());
            }
        }
        survey
    }

    /// Counts the nodes in service as the plan has left them.
    pub fn survey_now<'a>(
        &self,
        state: &'a State,
        choices: &mut GpuSelectionCache,
        nodes: &[EquivalentNodes<'_>],
    ) -> Survey<'a> {
        let mut survey = self.new_survey();
        for alike in nodes.iter().filter(|alike| alike.signature.service == ServiceState::In) {
            let signature = alike.signature;
            let gpus = self.most(|gpu_type| signature.kind(gpu_type).map_or(0, |kind| self.with_room(signature, kind)));
            let lack = match signature.short_device(self.shape) {
                Some((_, free)) if gpus.count_ones() >= self.shape.gpus_per_node() => (Step::Devices, free.into()),
                _ => self.first_lack(
                    state,
                    choices,
                    signature,
                    (gpus, signature.cores_free, signature.mem_free_mib),
                    signature.cpu_jobs,
                ),
            };
            let lack = self.for_share(signature, lack, |kind, request| {
                if self.is_large_enough(kind) { signature.largest_free_milli(kind, request.user()).into() } else { 0 }
            });
            let is_full = lack == (Step::Fits, 0) && signature.is_full;
            if survey.count(alike, if is_full { (Step::Leases, 0) } else { lack }) {
                survey.add(state, self.shape, alike, false);
            }
            let sick = signature.kinds.iter().filter(|kind| self.types.contains(&kind.gpu_type)).map(|kind| kind.sick);
            survey.unhealthy += sick.sum::<u32>() * count_of(alike);
        }
        survey
    }

    fn is_large_enough(&self, kind: &GpusOfType) -> bool {
        self.shape.share_request().is_none_or(|request| request.on_gpu(kind.mem_mib).is_some())
    }

    /// The usable GPUs. For a share it does not matter which GPU has room, so that is all or none.
    fn with_room(&self, signature: &NodeSignature, kind: &GpusOfType) -> Mask {
        let Some(request) = self.shape.share_request() else { return kind.usable };
        let fits = request
            .on_gpu(kind.mem_mib)
            .is_some_and(|share| share.milli <= signature.largest_free_milli(kind, share.user));
        if fits { kind.present } else { 0 }
    }

    /// For a share that lacks a GPU, replaces the number of GPUs by the best `measure` of one.
    fn for_share(
        &self,
        signature: &NodeSignature,
        lack: (Step, u64),
        measure: impl Fn(&GpusOfType, ShareRequest) -> u64,
    ) -> (Step, u64) {
        let (Some(request), Step::Gpus) = (self.shape.share_request(), lack.0) else { return lack };
        let kinds = self.types.iter().filter_map(|gpu_type| signature.kind(*gpu_type));
        (Step::Gpus, kinds.map(|kind| measure(kind, request)).max().unwrap_or(0))
    }

    fn new_survey<'a>(&self) -> Survey<'a> {
        Survey { must_be_together: self.shape.required_level().is_some(), ..Survey::default() }
    }

    /// The GPUs of the type that the node has most of.
    fn most(&self, of_type: impl Fn(GpuTypeId) -> Mask) -> Mask {
        self.types.iter().map(|gpu_type| of_type(*gpu_type)).max_by_key(|gpus| gpus.count_ones()).unwrap_or(0)
    }

    /// The first step that a node with these resources fails, and how much it has of the scarce one.
    fn first_lack(
        &self,
        state: &State,
        choices: &mut GpuSelectionCache,
        signature: &NodeSignature,
        (gpus, cores, mem_mib): (Mask, u32, u64),
        cpu_jobs: Option<CpuJobs>,
    ) -> (Step, u64) {
        if gpus.count_ones() < self.shape.gpus_per_node() {
            return (Step::Gpus, gpus.count_ones().into());
        }
        let (needs_cores, needs_mem_mib) = signature.total.request(self.shape);
        if cores < needs_cores {
            return (Step::Cores, cores.into());
        }
        if mem_mib < needs_mem_mib {
            return (Step::Memory, mem_mib);
        }
        let (share_cores, share_mem_mib) = room_in_share(cpu_jobs, self.shape);
        if share_cores < needs_cores {
            return (Step::CpuJobCores, share_cores.into());
        }
        if share_mem_mib < needs_mem_mib {
            return (Step::CpuJobMemory, share_mem_mib);
        }
        let Some(want) = gpu_request(self.shape) else { return (Step::Fits, 0) };
        match choices.choose(state, signature.class, gpus, want) {
            Ok(_) => (Step::Fits, 0),
            Err(Shortage::Bandwidth { best_mbps }) => (Step::Links, (*best_mbps).into()),
            // More GPUs than the class has links for: how they are linked is unknown.
            Err(Shortage::Gpus { .. }) => (Step::Links, 0),
        }
    }
}

fn count_of(alike: &EquivalentNodes<'_>) -> u32 {
    u32::try_from(alike.nodes.len()).unwrap_or(u32::MAX)
}

impl<'a> Survey<'a> {
    /// Counts nodes at the first step that they fail. Returns true if they fail none.
    fn count(&mut self, alike: &EquivalentNodes<'_>, (lacks, has): (Step, u64)) -> bool {
        let nodes = count_of(alike);
        for (step, tally) in STEPS.into_iter().zip(&mut self.tallies) {
            if step == lacks {
                tally.nearest = tally.nearest.max(alike.nodes.first().map(|first| (has, Reverse(first))));
                return false;
            }
            tally.passed += nodes;
        }
        true
    }

    /// The first step that too few nodes pass.
    pub fn short_step(&self, needed: u32) -> Option<(Step, &Tally)> {
        STEPS.into_iter().zip(&self.tallies).find(|(_, tally)| tally.passed < needed)
    }

    fn add(&mut self, state: &'a State, shape: &Shape, alike: &EquivalentNodes<'_>, is_sick: bool) {
        let service = alike.signature.service;
        self.all.add(FittingNodes::new(service, is_sick, count_of(alike)));
        if !self.must_be_together {
            return;
        }
        for node in alike.nodes.iter().filter_map(|id| state.nodes.get(&id)) {
            if let Some(domain) = domain_for(&node.value, shape) {
                self.rooms.entry(domain).or_default().add(FittingNodes::new(service, is_sick, 1));
            }
        }
    }

    /// The domain that comes nearest and how many nodes it has, if the gang must be in one and none has enough.
    pub fn short_domain(&self, needed: u32, count: impl Fn(FittingNodes) -> u32) -> Option<(String, u32)> {
        let counted = self.rooms.iter().map(|(domain, room)| (count(*room), domain));
        let most = counted.max_by_key(|(count, domain)| (*count, Reverse(*domain)));
        let (count, domain) = most.map_or((0, String::new()), |(count, domain)| (count, name_of(domain)));
        (self.must_be_together && count < needed).then_some((domain, count))
    }
}
