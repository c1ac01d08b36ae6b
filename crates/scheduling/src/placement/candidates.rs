//! The nodes with room for a part of one shape, best fit first. Updated as a plan takes resources, so that the next job
//! of that shape costs a lookup rather than a scan. The *bar* is a time at which the task would still run: resources
//! reserved for other tasks from then or earlier count as taken.
//!
//! Equivalent nodes score the same, so a single-node job that may run almost anywhere ranks whole groups. Other jobs
//! list individual nodes, and `network_domains` chooses those of a gang.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use smallvec::{SmallVec, smallvec};
use statemachine::nodes::cpu_job_share::room_in_share;
use statemachine::nodes::fit;
use statemachine::nodes::network_domain::Level;
use statemachine::record::{Alloc, Node, NodeAdmin};
use statemachine::spec::{HostResources, Shape};
use statemachine::{GpuTypeId, NodeId, State};

use super::fragmentation::Loss;
use super::free_resources::{PlanNodes, gpu_request};
use super::node_filter::AllowedNodes;
use super::node_groups::{Fleet, Group};
use super::node_signature::{self, NodeSignature, Vacancy};
use super::stranding::GpuImpact;
use crate::plan::cache::Cache;
use crate::topology::gpu_selection_cache::GpuSelectionCache;
use crate::topology::network_domains::{Candidate, Domains, FitScore, NO_COMMON_DOMAIN, Path, path_of, rank_order_key};

/// Scores by GPU type; `None` for a shape without GPUs.
type FitScores = SmallVec<[(Option<GpuTypeId>, FitScore); 1]>;

pub(crate) struct Candidates<'a> {
    shape: &'a Shape,
    bar: u64,
    state: &'a State,
    kind: Kind<'a>,
}

enum Kind<'a> {
    Ranked(RankedGroups),
    Listed(RankedNodes<'a>),
}

/// Groups of nodes, the best first.
#[derive(Default)]
struct RankedGroups {
    /// Nodes that the job may use, nearly all; `None` = all.
    among: Option<AllowedNodes>,
    by_type: BTreeMap<Option<GpuTypeId>, BTreeSet<(FitScore, usize)>>,
    /// How far `Fleet::populated` was read.
    read: usize,
}

/// Individual nodes, best first.
#[derive(Default)]
struct RankedNodes<'a> {
    /// Nodes that the job may use; `None` = all.
    among: Option<AllowedNodes>,
    by_type: BTreeMap<Option<GpuTypeId>, BTreeSet<Candidate>>,
    of_node: BTreeMap<NodeId, FitScores>,
    /// The same as `by_type`, for gangs.
    domains: BTreeMap<Option<GpuTypeId>, Domains<'a>>,
    /// How far `PlanNodes::touched` was read.
    read: usize,
}

impl<'a> Candidates<'a> {
    /// Scores each group of nodes once, and returns the cost in steps. Call `Fleet::follow` first.
    pub(crate) fn new(nodes: &PlanNodes<'a>, cache: &mut Cache, shape: &'a Shape, bar: u64) -> (Self, u64) {
        let among = among(nodes, &mut cache.fleet, shape);
        let (choices, fleet) = (&mut cache.choices, &cache.fleet);
        let is_ranked = shape.nodes == 1 && among.as_ref().is_none_or(|among| among.is_deny_list);
        // Rank all groups: one without an allowed node now may gain one later.
        let groups = fleet.alike(among.as_ref().filter(|_| !is_ranked));
        let mut cost = groups.len() as u64;
        let mut with_room = Vec::new();
        for alike in &groups {
            let offers = offers_of(nodes, choices, fleet.group(alike.number), (shape, bar));
            if !offers.is_empty() {
                with_room.push((alike, offers));
            }
        }
        if is_ranked {
            let read = fleet.populated().len();
            let mut ranking = RankedGroups { among: among.clone(), read, ..RankedGroups::default() };
            for (alike, offers) in &with_room {
                ranking.enter(alike.number, offers);
            }
            return (Self { shape, bar, state: nodes.state, kind: Kind::Ranked(ranking) }, cost);
        }
        let mut listing = RankedNodes { among: among.clone(), read: nodes.touched.len(), ..RankedNodes::default() };
        let count: usize = with_room.iter().map(|(alike, _)| alike.nodes.len()).sum();
        cost += count as u64;
        // Resources only shrink within a cycle, so there is no point in sorting too few nodes.
        if count >= usize::from(shape.nodes) {
            for (alike, offers) in &with_room {
                for node in alike.nodes.iter() {
                    listing.enter(path_for(nodes.state, shape, node), node, offers);
                }
            }
        }
        (Self { shape, bar, state: nodes.state, kind: Kind::Listed(listing) }, cost)
    }

    /// Rescores what has changed, and returns the cost in steps. Call `Fleet::follow` first.
    pub(crate) fn refresh(&mut self, nodes: &PlanNodes<'a>, cache: &mut Cache) -> u64 {
        let (choices, fleet) = (&mut cache.choices, &cache.fleet);
        let request = (self.shape, self.bar);
        match &mut self.kind {
            Kind::Ranked(ranking) => {
                let populated = &fleet.populated()[ranking.read..];
                ranking.read += populated.len();
                for number in populated {
                    ranking.enter(*number, &offers_of(nodes, choices, fleet.group(*number), request));
                }
                populated.len() as u64
            }
            Kind::Listed(listing) => {
                let touched: BTreeSet<NodeId> = nodes.touched[listing.read..].iter().copied().collect();
                listing.read = nodes.touched.len();
                for node in &touched {
                    let path = path_for(self.state, self.shape, *node);
                    listing.leave(path, *node);
                    if listing.among.as_ref().is_none_or(|among| among.allows(*node)) {
                        let group = fleet.group_of(*node).map(|number| fleet.group(number));
                        let offers = group.map(|group| offers_of(nodes, choices, group, request));
                        listing.enter(path, *node, &offers.unwrap_or_default());
                    }
                }
                touched.len() as u64
            }
        }
    }

    /// Nodes for the whole gang with the types of their GPUs, in the order of the ranks. `None` if too few have
    /// room.
    ///
    /// All get GPUs of one type if possible: the first that will do in the shape's order. A shape that accepts any type
    /// gets the one whose nodes are nearest to each other, then fit best. Types are mixed only if the shape allows
    /// it and no single type is enough. Nodes in `avoid` are taken only if the others are not enough.
    pub(crate) fn pick(&mut self, fleet: &Fleet, avoid: &VecDeque<NodeId>) -> Option<Vec<(NodeId, Option<GpuTypeId>)>> {
        if let Kind::Ranked(ranking) = &mut self.kind {
            ranking.forget_empty(fleet);
        }
        let of = |gpu_type: &Option<GpuTypeId>| Some((*gpu_type, self.pick_type(fleet, gpu_type, avoid)?));
        let of_one_type = if self.shape.gpus_per_node() == 0 {
            of(&None)
        } else if self.shape.gpu_types.is_empty() {
            self.types()
                .into_iter()
                .filter_map(|gpu_type| of(&gpu_type))
                .min_by_key(|(_, (spread, candidates))| (*spread, fit_of(candidates)))
        } else {
            self.shape.gpu_types.iter().find_map(|gpu_type| of(&Some(*gpu_type)))
        };
        let mut nodes: Vec<(NodeId, Option<GpuTypeId>)> = match of_one_type {
            Some((gpu_type, (_, candidates))) => {
                candidates.into_iter().map(|candidate| (candidate.node, gpu_type)).collect()
            }
            None if self.shape.mix_types => self.pick_mixed(avoid)?,
            None => return None,
        };
        nodes.sort_by_cached_key(|(id, _)| rank_order_key(self.state, *id));
        Some(nodes)
    }

    /// Types that may have candidates.
    fn types(&self) -> Vec<Option<GpuTypeId>> {
        match &self.kind {
            Kind::Ranked(ranking) => ranking.by_type.keys().copied().collect(),
            Kind::Listed(listing) => listing.by_type.keys().copied().collect(),
        }
    }

    /// Candidates of one type, and how near they are, as in `Domains::pick`.
    fn pick_type(
        &self,
        fleet: &Fleet,
        gpu_type: &Option<GpuTypeId>,
        avoid: &VecDeque<NodeId>,
    ) -> Option<(usize, Vec<Candidate>)> {
        let listing = match &self.kind {
            Kind::Ranked(ranking) => {
                return ranking.first(fleet, gpu_type, avoid).map(|candidate| (NO_COMMON_DOMAIN, vec![candidate]));
            }
            Kind::Listed(listing) => listing,
        };
        let candidates = listing.by_type.get(gpu_type)?;
        if self.shape.nodes > 1 && avoid.is_empty() {
            return listing.domains.get(gpu_type)?.pick(usize::from(self.shape.nodes), self.shape.topology);
        }
        self.nearest(candidates.iter().map(|candidate| (*candidate, ())), avoid).map(|(spread, picked)| {
            let candidates = picked.into_iter().map(|(candidate, ())| candidate);
            (spread, candidates.collect())
        })
    }

    /// The best candidate of each node, whatever its type. A single node never mixes types.
    fn pick_mixed(&self, avoid: &VecDeque<NodeId>) -> Option<Vec<(NodeId, Option<GpuTypeId>)>> {
        let Kind::Listed(listing) = &self.kind else { return None };
        let best = listing.of_node.iter().filter_map(|(node, offers)| {
            let (gpu_type, offer) = offers.iter().min_by_key(|(_, offer)| *offer)?;
            Some((Candidate { offer: *offer, node: *node }, *gpu_type))
        });
        let sorted: BTreeSet<(Candidate, Option<GpuTypeId>)> = best.collect();
        let (_, picked) = self.nearest(sorted.iter().copied(), avoid)?;
        Some(picked.into_iter().map(|(candidate, gpu_type)| (candidate.node, gpu_type)).collect())
    }

    /// Picks a gang's candidates as close together as possible, outside `avoid`. Falls back to the best fit if it needs
    /// avoided nodes, and for a single node.
    fn nearest<T: Copy>(
        &self,
        candidates: impl Iterator<Item = (Candidate, T)> + Clone,
        avoid: &VecDeque<NodeId>,
    ) -> Option<(usize, Vec<(Candidate, T)>)> {
        if self.shape.nodes > 1 {
            let liked: BTreeMap<Candidate, T> =
                candidates.clone().filter(|(candidate, _)| !avoid.contains(&candidate.node)).collect();
            let mut domains = Domains::default();
            for candidate in liked.keys() {
                domains.insert(rank_order_key(self.state, candidate.node).0, *candidate);
            }
            if let Some((spread, picked)) = domains.pick(usize::from(self.shape.nodes), self.shape.topology) {
                return Some((spread, picked.into_iter().map(|candidate| (candidate, liked[&candidate])).collect()));
            }
        }
        let picked = match self.shape.required_level() {
            Some(level) => self.first_inside(level, candidates, avoid),
            None => self.first(candidates, avoid),
        };
        picked.map(|picked| (NO_COMMON_DOMAIN, picked))
    }

    /// Candidates of the domain that needs the fewest nodes in `avoid`, and has the fewest nodes among equals.
    fn first_inside<T: Copy>(
        &self,
        level: Level,
        candidates: impl Iterator<Item = (Candidate, T)>,
        avoid: &VecDeque<NodeId>,
    ) -> Option<Vec<(Candidate, T)>> {
        let mut inside: BTreeMap<_, Vec<(Candidate, T)>> = BTreeMap::new();
        for (candidate, what) in candidates {
            if let Some(domain) = self.state.nodes.get(&candidate.node).and_then(|node| node.value.domain(level)) {
                inside.entry(domain).or_default().push((candidate, what));
            }
        }
        let picked = inside
            .into_values()
            .filter_map(|candidates| Some((candidates.len(), self.first(candidates.into_iter(), avoid)?)));
        let avoided = |candidates: &[(Candidate, T)]| {
            candidates.iter().filter(|(candidate, _)| avoid.contains(&candidate.node)).count()
        };
        picked.min_by_key(|(size, candidates)| (avoided(candidates), *size)).map(|(_, candidates)| candidates)
    }

    /// The first candidates, as many as the gang has nodes. Those in `avoid` come last, beginning with the one that
    /// has been there for longest.
    fn first<T>(
        &self,
        candidates: impl Iterator<Item = (Candidate, T)>,
        avoid: &VecDeque<NodeId>,
    ) -> Option<Vec<(Candidate, T)>> {
        let needed = usize::from(self.shape.nodes);
        let (mut picked, mut avoided) = (Vec::with_capacity(needed), Vec::new());
        for (candidate, what) in candidates {
            if picked.len() == needed {
                break;
            }
            if avoid.contains(&candidate.node) {
                avoided.push((candidate, what))
            } else {
                picked.push((candidate, what))
            }
        }
        avoided.sort_by_key(|(candidate, _)| avoid.iter().position(|node| *node == candidate.node));
        picked.extend(avoided.into_iter().take(needed - picked.len()));
        (picked.len() == needed).then_some(picked)
    }
}

impl RankedGroups {
    fn enter(&mut self, number: usize, offers: &FitScores) {
        for (gpu_type, offer) in offers {
            self.by_type.entry(*gpu_type).or_default().insert((*offer, number));
        }
    }

    /// Removes groups in front that have no node left. A group that gets one again is entered again.
    fn forget_empty(&mut self, fleet: &Fleet) {
        for ranked in self.by_type.values_mut() {
            while ranked.first().is_some_and(|(_, number)| fleet.group(*number).nodes.is_empty()) {
                ranked.pop_first();
            }
        }
    }

    /// The best candidate, outside `avoid` if possible. Ties go to the rack with the fewest idle nodes.
    fn first(&self, fleet: &Fleet, gpu_type: &Option<GpuTypeId>, avoid: &VecDeque<NodeId>) -> Option<Candidate> {
        let ranked = self.by_type.get(gpu_type)?;
        let best = |may_be: &dyn Fn(&NodeId) -> bool| {
            let mut best: Option<(FitScore, usize, NodeId)> = None;
            for (offer, number) in ranked {
                if best.is_some_and(|(known, ..)| known < *offer) {
                    break;
                }
                let first = fleet.first_of(*number, may_be);
                best = best.into_iter().chain(first.map(|(idle, node)| (*offer, idle, node))).min();
            }
            best.map(|(offer, _, node)| Candidate { offer, node })
        };
        let allows = |node: &NodeId| self.among.as_ref().is_none_or(|among| among.allows(*node));
        best(&|node| !avoid.contains(node) && allows(node)).or_else(|| best(&allows))
    }
}

impl<'a> RankedNodes<'a> {
    fn enter(&mut self, path: Option<Path<'a>>, node: NodeId, offers: &FitScores) {
        for (gpu_type, offer) in offers {
            let candidate = Candidate { offer: *offer, node };
            self.by_type.entry(*gpu_type).or_default().insert(candidate);
            if let Some(path) = path {
                self.domains.entry(*gpu_type).or_default().insert(path, candidate);
            }
        }
        if !offers.is_empty() {
            self.of_node.insert(node, offers.clone());
        }
    }

    fn leave(&mut self, path: Option<Path<'a>>, node: NodeId) {
        for (gpu_type, offer) in self.of_node.remove(&node).unwrap_or_default() {
            let candidate = Candidate { offer, node };
            self.by_type.entry(gpu_type).or_default().remove(&candidate);
            if let Some(path) = path {
                self.domains.entry(gpu_type).or_default().remove(path, &candidate);
            }
        }
    }
}

/// Whether the shape has enough candidates, ignoring what is reserved for other tasks. Call `Fleet::follow` first.
pub(crate) fn has_enough(nodes: &PlanNodes<'_>, cache: &mut Cache, shape: &Shape) -> bool {
    let among = among(nodes, &mut cache.fleet, shape);
    let (choices, fleet) = (&mut cache.choices, &cache.fleet);
    let mut counts: BTreeMap<Option<GpuTypeId>, usize> = BTreeMap::new();
    fleet.alike(among.as_ref()).iter().any(|alike| {
        let offers = offers_of(nodes, choices, fleet.group(alike.number), (shape, 0));
        // If types may be mixed, each node counts once.
        let kinds = offers.iter().map(|(gpu_type, _)| gpu_type.filter(|_| !shape.mix_types));
        let most = if shape.mix_types { 1 } else { offers.len() };
        kinds.take(most).any(|kind| {
            let count = counts.entry(kind).or_default();
            *count += alike.nodes.len();
            *count >= usize::from(shape.nodes)
        })
    })
}

/// Whether the shape had too few candidates and no node has become one since. Call `Fleet::follow` first.
pub(crate) fn is_still_unplaceable(nodes: &PlanNodes<'_>, cache: &mut Cache, shape: &Shape) -> bool {
    let Cache { choices, fleet, unplaceable, .. } = cache;
    let entered = unplaceable.since(shape).and_then(|moves| fleet.entered_since(moves));
    let is_unplaceable = entered.is_some_and(|groups| {
        groups.into_iter().all(|number| offers_of(nodes, choices, fleet.group(number), (shape, 0)).is_empty())
    });
    if is_unplaceable {
        unplaceable.note(shape, fleet.moves());
    }
    is_unplaceable
}

/// The nodes that a job may use, if its own selection or its reservation restricts them.
fn among(nodes: &PlanNodes<'_>, fleet: &mut Fleet, shape: &Shape) -> Option<AllowedNodes> {
    let chosen = fleet.chosen_by(shape);
    fleet.in_window(nodes, chosen.as_ref()).or(chosen)
}

/// The domains of the node, for a gang.
fn path_for<'a>(state: &'a State, shape: &Shape, node: NodeId) -> Option<Path<'a>> {
    if shape.nodes < 2 {
        return None;
    }
    state.nodes.get(&node).map(|node| path_of(&node.value))
}

/// How well the candidates of a gang fit, less is better: vacancy, fragmentation, free GPUs, then the lowest bandwidth.
fn fit_of(candidates: &[Candidate]) -> (Option<Vacancy>, Option<Loss>, u32, Reverse<u32>, Option<NodeId>) {
    let free = candidates.iter().map(|candidate| candidate.offer.gpus_free).sum();
    let slowest = candidates.iter().map(|candidate| candidate.offer.gbps.0).min().unwrap_or(0);
    // Equal losses go by node, because using up one GPU type first packs worse.
    let (loss, node) = candidates.first().and_then(|candidate| Some((candidate.offer.loss?, candidate.node))).unzip();
    (candidates.first().and_then(|candidate| candidate.offer.vacancy), loss, free, Reverse(slowest), node)
}

/// Scores the nodes of a group for the shape at this bar.
fn offers_of(
    nodes: &PlanNodes<'_>,
    choices: &mut GpuSelectionCache,
    group: &Group,
    (shape, bar): (&Shape, u64),
) -> FitScores {
    // Reserved parts only take resources away, so they need not be examined on a busy node.
    let signature = &group.signature;
    if !signature.has_room() || signature.kinds.iter().all(|kind| kind.usable == 0) && shape.whole_gpus_per_node() > 0 {
        return FitScores::new();
    }
    let Some(id) = group.reserved.filter(|_| bar > 0) else { return offers(nodes, choices, signature, shape) };
    nodes.signature_at_bar(id, bar).map_or_else(FitScores::new, |beside| offers(nodes, choices, &beside, shape))
}

/// Scores a node with this signature for the shape, assuming that the job may use the node.
fn offers(
    nodes: &PlanNodes<'_>,
    choices: &mut GpuSelectionCache,
    signature: &NodeSignature,
    shape: &Shape,
) -> FitScores {
    let (cores, mem_mib) = signature.total.request(shape);
    if !signature.has_room() || signature.cores_free < cores || signature.mem_free_mib < mem_mib {
        return FitScores::new();
    }
    let (share_cores, share_mem_mib) = room_in_share(signature.cpu_jobs, shape);
    if share_cores < cores || share_mem_mib < mem_mib || signature.short_device(shape).is_some() {
        return FitScores::new();
    }
    let (cores, missing_percent) = match shape.host {
        HostResources::UpTo => signature.share_for(shape),
        HostResources::Exact | HostResources::Whole => (cores, 0),
    };
    let splits_devices = signature.splits_devices(shape);
    let devices_free: u32 = signature.devices_free.values().sum();
    let gpus_present = || signature.kinds.iter().map(|kind| kind.present.count_ones()).sum::<u32>();
    let is_risky = signature.is_on_probation && (shape.nodes > 1 || shape.gpus_per_node() > gpus_present() / 2);
    let is_reliable = !signature.is_on_probation;
    let vacancy = shape.share_request().map(|_| signature.vacancy());
    let offer_of = |loss: Option<Loss>, gpus_free, gbps| FitScore {
        splits_devices,
        is_risky,
        devices_free,
        gpu_impact: None,
        vacancy,
        loss,
        gpus_free,
        gbps,
        is_reliable,
        missing_percent,
        // The loss covers cores; packing them as well would strand GPUs.
        cores_free: if loss.is_some() { 0 } else { signature.cores_free },
    };
    let mix = (shape.nodes == 1 && nodes.has_shares()).then(|| nodes.mix());
    let loss = |kind: &node_signature::GpusOfType, gpus| mix.map(|mix| mix.loss_of_whole(signature, kind, gpus, cores));
    let Some(want) = gpu_request(shape) else {
        // Jobs without GPUs go where the fewest GPUs are free: those may need the cores.
        let gpus_free = signature.kinds.iter().map(|kind| kind.usable.count_ones()).sum();
        let loss = signature.kinds.iter().filter_map(|kind| loss(kind, 0)).max();
        let gpu_impact = Some(GpuImpact::of(signature.total, signature.free(), (cores, mem_mib)));
        return smallvec![(None, FitScore { gpu_impact, ..offer_of(loss, gpus_free, Reverse(0)) })];
    };
    let offer = |kind: &node_signature::GpusOfType| {
        let gpus_free = kind.usable.count_ones();
        if let Some(request) = shape.share_request() {
            let (loss, _) = nodes.mix().best_gpu(signature, kind, request.on_gpu(kind.mem_mib)?, cores)?;
            return Some((Some(kind.gpu_type), offer_of(Some(loss), gpus_free, Reverse(0))));
        }
        if gpus_free < want.gpus {
            return None;
        }
        let choice = choices.choose(nodes.state, signature.class, kind.usable, want).as_ref().ok()?;
        let gbps = Reverse(choice.mbps / 1_000);
        Some((Some(kind.gpu_type), offer_of(loss(kind, want.gpus), gpus_free, gbps)))
    };
    // In the order of the shape's types, else of the slots.
    match shape.gpu_types.is_empty() {
        true => signature.kinds.iter().filter(|kind| shape.accepts(kind.gpu_type)).filter_map(offer).collect(),
        false => shape.gpu_types.iter().filter_map(|gpu_type| signature.kind(*gpu_type)).filter_map(offer).collect(),
    }
}

/// Like `offers`, for one node with the given free resources.
fn offers_on(
    nodes: &PlanNodes<'_>,
    choices: &mut GpuSelectionCache,
    shape: &Shape,
    (node, alloc): (&Node, &Alloc),
) -> FitScores {
    if node.admin != NodeAdmin::Ready || !shape.allows(node) {
        return FitScores::new();
    }
    offers(nodes, choices, &NodeSignature::with_free(nodes.state, node, alloc), shape)
}

/// The candidates on a node with the given free resources, by GPU type.
pub(crate) fn candidates_on(
    nodes: &PlanNodes<'_>,
    cache: &mut Cache,
    shape: &Shape,
    (id, node, alloc): (NodeId, &Node, &Alloc),
) -> impl Iterator<Item = (Option<GpuTypeId>, Candidate)> + use<> {
    let offers = offers_on(nodes, &mut cache.choices, shape, (node, alloc));
    offers.into_iter().map(move |(gpu_type, offer)| (gpu_type, Candidate { offer, node: id }))
}

/// Whether a node with the given free resources fits the shape, using this GPU type if it needs GPUs.
pub(crate) fn is_candidate(
    nodes: &PlanNodes<'_>,
    cache: &mut Cache,
    (shape, gpu_type): (&Shape, Option<GpuTypeId>),
    (node, alloc): (&Node, &Alloc),
) -> bool {
    if fit::room_beside_gpus(node, alloc, shape).is_err() {
        return false;
    }
    let (Some(want), Some(gpu_type)) = (gpu_request(shape), gpu_type) else { return true };
    let usable = fit::gpus_for(node, alloc, shape, gpu_type);
    usable.count_ones() >= want.gpus && cache.choices.choose(nodes.state, node.class, usable, want).is_ok()
}
