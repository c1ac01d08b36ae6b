//! Chooses the domain (block, rack or switch) of a gang, and the order of its ranks.
//! `statemachine::nodes::network_domain` defines domains.
//!
//! A gang goes to the innermost domain that has room for it, or to one of the level that it prefers. Of several it
//! takes the one where the fewest nodes have room, so that emptier domains stay whole. A gang that no domain can
//! hold is spread over as few as possible, unless it requires one. Without labels all nodes count as equally near.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use statemachine::nodes::network_domain::{Level, Topology};
use statemachine::record::Node;
use statemachine::spec::Shape;
use statemachine::{NodeId, State};

use crate::placement::fragmentation::Loss;
use crate::placement::node_signature::Vacancy;
use crate::placement::stranding::GpuImpact;

/// A node with room, in the order of best fit, then the oldest node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate {
    pub offer: FitScore,
    pub node: NodeId,
}

/// How well a node fits: linked devices beside the GPUs, the fewest free such devices, the fewest free GPUs, the
/// highest bandwidth in GB/s among those, the fullest share of cores and memory, the fewest free cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FitScore {
    pub splits_devices: bool,
    /// A large job on a node on probation.
    pub is_risky: bool,
    pub devices_free: u32,
    /// Set for CPU-only jobs.
    pub gpu_impact: Option<GpuImpact>,
    /// Set for shares, which fill used nodes first: an empty node always has the least fragmentation.
    pub vacancy: Option<Vacancy>,
    /// Set for single-node jobs while GPUs are shared.
    pub loss: Option<Loss>,
    pub gpus_free: u32,
    pub gbps: Reverse<u32>,
    /// Of nodes that fit a small job equally well, those on probation come first.
    pub is_reliable: bool,
    /// How much the job would lack of its full share of cores or memory.
    pub missing_percent: u8,
    pub cores_free: u32,
}

/// A node's domain at each level. A missing label is `None`, because comparing empty strings passes dangling pointers to
/// `memcmp`, which is very slow with AVX-512.
pub(crate) type Path<'a> = [Option<&'a str>; Level::ALL.len()];

/// The path of a node without labels. It sorts before all others.
pub(crate) const NO_DOMAIN: Path<'static> = [None; Level::ALL.len()];

pub(crate) fn path_of(node: &Node) -> Path<'_> {
    if node.labels.is_empty() { NO_DOMAIN } else { node.path().map(non_empty) }
}

fn non_empty(name: &str) -> Option<&str> {
    (!name.is_empty()).then_some(name)
}

fn down_to(mut path: Path<'_>, level: Level) -> Path<'_> {
    path[level as usize + 1..].fill(None);
    path
}

/// The domain that a gang of this shape must share with the node: `NO_DOMAIN` if it requires none, `None` if the
/// node has no such domain.
pub(crate) fn domain_for<'a>(node: &'a Node, shape: &Shape) -> Option<Path<'a>> {
    shape.required_level().map_or(Some(NO_DOMAIN), |level| Some(node.domain(level)?.map(non_empty)))
}

/// Sort key for the nodes of a gang: ranks that follow each other get nodes of one domain.
pub(crate) fn rank_order_key(state: &State, id: NodeId) -> (Path<'_>, NodeId) {
    (state.nodes.get(&id).map_or(NO_DOMAIN, |node| path_of(&node.value)), id)
}

/// The candidates of one GPU type by domain, with the number in each domain.
#[derive(Debug, Default)]
pub(crate) struct Domains<'a> {
    candidates: BTreeMap<Path<'a>, BTreeSet<Candidate>>,
    counts: BTreeMap<(Level, Path<'a>), usize>,
    /// By level and count: the first domain that is large enough fits best.
    sizes: BTreeSet<(Level, usize, Path<'a>)>,
}

impl<'a> Domains<'a> {
    pub(crate) fn insert(&mut self, path: Path<'a>, candidate: Candidate) {
        if self.candidates.entry(path).or_default().insert(candidate) {
            self.recount(path, |count| count + 1);
        }
    }

    pub(crate) fn remove(&mut self, path: Path<'a>, candidate: &Candidate) {
        let Some(candidates) = self.candidates.get_mut(&path).filter(|candidates| candidates.contains(candidate))
        else {
            return;
        };
        candidates.remove(candidate);
        if candidates.is_empty() {
            self.candidates.remove(&path);
        }
        self.recount(path, |count| count - 1);
    }

    /// Updates the count of each domain on the path.
    fn recount(&mut self, path: Path<'a>, change: impl Fn(usize) -> usize) {
        for level in Level::ALL.into_iter().filter(|level| path[*level as usize].is_some()) {
            let domain = down_to(path, level);
            let before = self.counts.remove(&(level, domain)).unwrap_or(0);
            self.sizes.remove(&(level, before, domain));
            let after = change(before);
            if after > 0 {
                self.counts.insert((level, domain), after);
                self.sizes.insert((level, after, domain));
            }
        }
    }

    /// Picks `needed` candidates, as close together as possible or as the job prefers. Also returns their spread, from
    /// 0 (one domain of the best level) to `NO_COMMON_DOMAIN`. `None` if there are too few.
    pub(crate) fn pick(&self, needed: usize, wanted: Option<Topology>) -> Option<(usize, Vec<Candidate>)> {
        // A switch outside all racks is in no rack.
        let required = wanted.filter(|topology| topology.required).map(|topology| topology.level as usize);
        let has_required = |path: &Path<'_>| required.is_none_or(|level| path[level].is_some());
        for (spread, level) in levels(wanted).enumerate() {
            let large = self.sizes.range((level, needed, NO_DOMAIN)..);
            let mut large = large.take_while(|(at, ..)| *at == level);
            let Some((_, _, domain)) = large.find(|(.., path)| has_required(path)) else { continue };
            let inside = self.candidates.range(*domain..).take_while(|(path, _)| down_to(**path, level) == *domain);
            let inside: Vec<Leaf<'_>> = inside.map(|(path, candidates)| (*path, candidates)).collect();
            return Some((spread, fill(&inside, level as usize + 1, needed)));
        }
        if required.is_some() {
            return None;
        }
        let all: Vec<Leaf<'_>> = self.candidates.iter().map(|(path, candidates)| (*path, candidates)).collect();
        (room_in(&all) >= needed).then(|| (NO_COMMON_DOMAIN, fill(&all, 0, needed)))
    }
}

/// The spread that `Domains::pick` returns if the candidates share no domain.
pub(crate) const NO_COMMON_DOMAIN: usize = Level::ALL.len();

/// The levels at which the job accepts a domain, the best first.
fn levels(wanted: Option<Topology>) -> impl Iterator<Item = Level> {
    let will_do = move |level: &Level| wanted.is_none_or(|it| !it.required || *level >= it.level);
    let preferred = wanted.filter(|it| !it.required).map(|it| it.level);
    let others = Level::ALL.into_iter().rev().filter(move |level| will_do(level) && preferred != Some(*level));
    preferred.into_iter().chain(others)
}

/// The candidates of the nodes with one path.
type Leaf<'a> = (Path<'a>, &'a BTreeSet<Candidate>);

fn room_in(leaves: &[Leaf<'_>]) -> usize {
    leaves.iter().map(|(_, candidates)| candidates.len()).sum()
}

/// Picks `needed` of the candidates from as few domains as possible, at this level and below: the largest domains
/// whole, then the one that fits the rest best. There must be as many candidates.
fn fill(leaves: &[Leaf<'_>], level: usize, needed: usize) -> Vec<Candidate> {
    if leaves.len() < 2 || level == Level::ALL.len() {
        return leaves.iter().flat_map(|(_, candidates)| candidates.iter().copied()).take(needed).collect();
    }
    let mut groups: Vec<&[Leaf<'_>]> = leaves.chunk_by(|a, b| a.0[level] == b.0[level]).collect();
    let is_named = |group: &&[Leaf<'_>]| group.iter().all(|(path, _)| path[level].is_some());
    let (mut picked, mut missing) = (Vec::with_capacity(needed), needed);
    while missing > 0 && !groups.is_empty() {
        let numbered = || groups.iter().enumerate();
        // Nodes without a domain at this level are near no others: they come last.
        let best = numbered().filter(|(_, group)| is_named(group) && room_in(group) >= missing);
        let best = best.min_by_key(|(_, group)| room_in(group));
        let largest = || numbered().min_by_key(|(_, group)| (!is_named(group), Reverse(room_in(group))));
        let Some(at) = best.or_else(largest).map(|(at, _)| at) else { break };
        let group = groups.remove(at);
        let taken = missing.min(room_in(group));
        picked.extend(fill(group, level + 1, taken));
        missing -= taken;
    }
    picked
}
