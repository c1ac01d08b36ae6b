//! Gang layout: a job may ask for a number of GPUs without a number of nodes. It is then split into equal parts, on the
//! fewest nodes that could hold it. A job that accepts two, four or more times its GPUs has a layout for each size.
//!
//! All known machines count, busy or idle, in service or not: if one machine could hold the job, the job waits for it
//! instead of being split. The planner recomputes layouts in each cycle, so a waiting job follows changes of the
//! machines. `apply` accepts any split into equal parts, as the choice among them is policy.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::id::GpuTypeId;
use crate::nodes::fit::MAX_GPUS;
use crate::nodes::network_domain::Path;
use crate::record::{Gpu, Node};
use crate::settings::Settings;
use crate::spec::{HostResources, JobSpec, Shape};
use crate::state::State;

/// For a number of GPUs that can't be split: the nearest numbers that can.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct NearestLayouts {
    pub fewer: Option<GangLayout>,
    pub more: Option<GangLayout>,
}

/// A number of nodes with the same number of GPUs each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GangLayout {
    pub nodes: u32,
    pub gpus_each: u32,
}

impl GangLayout {
    pub fn gpus(self) -> u32 {
        self.nodes.saturating_mul(self.gpus_each)
    }
}

/// "12 as 2 x 6", "8 on one node".
impl std::fmt::Display for GangLayout {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.nodes {
            1 => write!(f, "{} on one machine", self.gpus_each),
            nodes => write!(f, "{} as {nodes} x {}", self.gpus(), self.gpus_each),
        }
    }
}

/// "12 as 2 x 6 or 14 as 2 x 7 would fit", or "nothing would fit".
impl std::fmt::Display for NearestLayouts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.fewer, self.more) {
            (Some(fewer), Some(more)) => write!(f, "{fewer} or {more} would fit"),
            (Some(one), None) | (None, Some(one)) => write!(f, "{one} would fit"),
            (None, None) => f.write_str("nothing would fit"),
        }
    }
}

impl Shape {
    /// The same GPUs in equal parts on `nodes` machines; `None` if they can't be split so.
    fn over(&self, nodes: u32) -> Option<Self> {
        let nodes = u16::try_from(nodes).ok().filter(|nodes| *nodes > 0)?;
        let equal = self.gpus_per_rank.is_multiple_of(nodes);
        equal.then(|| Self { nodes, gpus_per_rank: self.gpus_per_rank / nodes, ..self.clone() })
    }

    /// The shape with its GPUs doubled `times` times.
    fn doubled(&self, times: u8) -> Option<Self> {
        let each = u32::from(self.gpus_per_rank).checked_shl(times.into())?;
        Some(Self { gpus_per_rank: u16::try_from(each).ok()?, ..self.clone() })
    }

    /// The shape with `gpus` on all nodes together, if those are more and its ranks can share them evenly.
    fn enlarged(&self, gpus: usize) -> Option<Self> {
        let ranks = self.ranks() as usize;
        let each = u16::try_from(gpus.checked_div(ranks)?).ok().filter(|_| gpus.is_multiple_of(ranks))?;
        (each > self.gpus_per_rank && self.share_request().is_none())
            .then(|| Self { gpus_per_rank: each, ..self.clone() })
    }

    /// Why an open shape can't be split, whatever nodes the cluster has within these limits.
    pub(crate) fn layout_error(&self, settings: &Settings) -> Option<String> {
        if !self.is_open() {
            return None;
        }
        let most = max_gang_nodes(self, settings);
        if most > 0 && (1..=MAX_GPUS).contains(&(self.gpus() as usize)) {
            return None;
        }
        let mut any = GpuCountHistogram::default();
        any.add(MAX_GPUS, most);
        if any.fewest(self, most).is_some() {
            return None;
        }
        let (each, gpus, nearest) = (self.gpus_per_rank, self.gpus(), any.nearest(self, most));
        Some(format!(
            "shape.gpus_per_rank is {each}: {gpus} GPUs can't be cut into equal parts on at most {most} machines of at most \
             {MAX_GPUS}; {nearest}"
        ))
    }
}

impl JobSpec {
    /// The shape of a placement with this number of parts and GPUs: the job's own, or for an open shape the layout that
    /// fits. On whole nodes it may have more GPUs than requested.
    pub fn shape_of(&self, parts: usize, gpus: usize) -> Option<Cow<'_, Shape>> {
        if self.shape.host == HostResources::Whole {
            let requested = self.layout_of(parts, self.shape.gpus() as usize)?;
            return Some(requested.enlarged(gpus).map_or(requested, Cow::Owned));
        }
        self.layout_of(parts, gpus)
    }

    fn layout_of(&self, parts: usize, gpus: usize) -> Option<Cow<'_, Shape>> {
        if !self.shape.is_open() {
            return Some(Cow::Borrowed(&self.shape));
        }
        let parts = u32::try_from(parts).ok()?;
        let mut sizes = (0..=self.doublings()).rev().filter_map(|times| self.shape.doubled(times));
        let size = sizes.find(|size| usize::try_from(size.gpus()) == Ok(gpus))?;
        size.over(parts).map(Cow::Owned)
    }

    /// The numbers of GPUs that the job may have, smallest first.
    pub fn sizes(&self) -> impl Iterator<Item = u32> {
        (0..=self.doublings()).filter_map(|times| self.shape.doubled(times)).map(|size| size.gpus())
    }
}

/// Nodes that one attempt may use.
fn max_gang_nodes(shape: &Shape, settings: &Settings) -> u32 {
    let by_ranks = settings.ranks_per_lease / u32::from(shape.ranks_per_node.max(1));
    settings.parts_per_lease.min(by_ranks)
}

impl State {
    /// An open shape (a number of GPUs on any number of nodes) is fixed to one node if a present node could hold
    /// it or it can't be split. Otherwise it stays open, and each plan splits it.
    pub(crate) fn nodes_for_good(&self, spec: &JobSpec) -> u16 {
        let is_whole = || spec.shape.gpus_per_rank == 1 || self.fits_one_node(spec);
        if spec.shape.is_open() && spec.doublings() == 0 && is_whole() { 1 } else { spec.shape.nodes }
    }

    /// An open shape in its smallest size, split over the fewest present nodes. If it can't be split: as one
    /// node, which can never hold it. Any other shape is returned as it is.
    pub fn smallest_layout<'a>(&self, spec: &'a JobSpec) -> Cow<'a, Shape> {
        if !spec.shape.is_open() {
            return Cow::Borrowed(&spec.shape);
        }
        let uncut = || Shape { nodes: 1, ..spec.shape.clone() };
        Cow::Owned(self.fewest_nodes(spec).and_then(|nodes| spec.shape.over(nodes)).unwrap_or_else(uncut))
    }

    /// The layouts of an open shape in all its sizes, largest first; the last one is that of `smallest_layout`. Larger
    /// sizes that can't be split are left out.
    pub fn layouts(&self, spec: &JobSpec) -> Vec<Shape> {
        layouts_over(&self.groups(spec), spec)
    }

    /// Like `layouts`, for a shape that requires no domain. Takes one representative node per GPU configuration, with
    /// the number of such nodes that the job may use.
    pub fn layouts_over_kinds<'a>(&self, spec: &JobSpec, kinds: impl Iterator<Item = (&'a Node, u32)>) -> Vec<Shape> {
        let most = max_gang_nodes(&spec.shape, &self.meta.settings);
        let mut groups: BTreeMap<Option<GpuTypeId>, GpuCountHistogram> = BTreeMap::new();
        for (node, nodes) in kinds {
            for (gpu_type, gpus) in counts_on(node, &spec.shape) {
                groups.entry(gpu_type).or_default().add(gpus, nodes);
            }
        }
        let groups: Vec<(u32, GpuCountHistogram)> = groups.into_values().map(|having| (most, having)).collect();
        layouts_over(&groups, spec)
    }

    /// The fewest nodes over which an open shape can be split; `None` if it can't.
    pub fn fewest_nodes(&self, spec: &JobSpec) -> Option<u32> {
        if self.fits_one_node(spec) { Some(1) } else { fewest(&self.groups(spec), &spec.shape) }
    }

    /// Whether a present node can hold an open shape in its smallest size. Each submission asks this, so the search
    /// ends at the first such node, and does not begin if no class of nodes has so many GPUs.
    pub(crate) fn fits_one_node(&self, spec: &JobSpec) -> bool {
        let shape = &spec.shape;
        let holds = |gpus: usize| {
            let mut one = GpuCountHistogram::default();
            one.add(gpus, 1);
            one.fewest(shape, max_gang_nodes(shape, &self.meta.settings)) == Some(1)
        };
        let is_large = |gpus: usize| gpus >= shape.gpus() as usize && holds(gpus);
        self.classes.iter().any(|(_, class)| is_large(class.gpus.into()))
            && self.allowed_nodes(spec).any(|node| counts_on(node, shape).iter().any(|(_, gpus)| is_large(*gpus)))
    }

    /// The nodes that the job's reservation and its selection allow.
    fn allowed_nodes(&self, spec: &JobSpec) -> impl Iterator<Item = &Node> {
        let window = self.reservation(spec.reservation()).map(|(_, window)| &window.nodes);
        let within = self.nodes.iter().filter(move |(id, _)| window.is_none_or(|nodes| nodes.contains(id)));
        within.map(|(_, node)| &node.value).filter(|node| spec.shape.allows(node))
    }

    /// For an open shape that can't be split: the nearest sizes that can.
    pub fn nearest_layouts(&self, spec: &JobSpec) -> NearestLayouts {
        let groups = self.groups(spec);
        let nearest: Vec<NearestLayouts> =
            groups.iter().map(|(most, having)| having.nearest(&spec.shape, *most)).collect();
        NearestLayouts {
            fewer: best_below(nearest.iter().filter_map(|cuts| cuts.fewer)),
            more: best_above(nearest.iter().filter_map(|cuts| cuts.more)),
        }
    }

    /// Groups of nodes that may form a gang: with one GPU type unless the shape may mix them, and in one domain if
    /// it requires that. Each group comes with the most nodes that the gang may have.
    fn groups(&self, spec: &JobSpec) -> Vec<(u32, GpuCountHistogram)> {
        let shape = &spec.shape;
        let most = max_gang_nodes(shape, &self.meta.settings);
        let level = shape.topology.filter(|topology| topology.required).map(|topology| topology.level);
        let mut groups: BTreeMap<(Option<Path<'_>>, Option<GpuTypeId>), GpuCountHistogram> = BTreeMap::new();
        for node in self.allowed_nodes(spec) {
            let domain = level.and_then(|level| node.domain(level));
            for (gpu_type, gpus) in counts_on(node, shape) {
                groups.entry((domain, gpu_type)).or_default().add(gpus, 1);
            }
        }
        // A node outside all domains can only hold the whole job.
        let may_have = |domain: Option<Path<'_>>| if level.is_some() && domain.is_none() { 1 } else { most };
        groups.into_iter().map(|((domain, _), having)| (may_have(domain), having)).collect()
    }
}

/// The layouts of an open shape in all its sizes, largest first.
fn layouts_over(groups: &[(u32, GpuCountHistogram)], spec: &JobSpec) -> Vec<Shape> {
    let cut = |size: &Shape| fewest(groups, size).and_then(|nodes| size.over(nodes));
    let larger = (1..=spec.doublings()).rev().filter_map(|times| spec.shape.doubled(times));
    let mut cuts: Vec<Shape> = larger.filter_map(|size| cut(&size)).collect();
    cuts.push(cut(&spec.shape).unwrap_or_else(|| Shape { nodes: 1, ..spec.shape.clone() }));
    cuts
}

/// The fewest nodes of any one group over which the shape can be split.
fn fewest(groups: &[(u32, GpuCountHistogram)], shape: &Shape) -> Option<u32> {
    groups.iter().filter_map(|(most, having)| having.fewest(shape, *most)).min()
}

/// The node's number of GPUs of each acceptable type. If types may be mixed, only the highest of these numbers.
fn counts_on(node: &Node, shape: &Shape) -> Vec<(Option<GpuTypeId>, usize)> {
    let accepted = |gpu: &&Gpu| shape.accepts(gpu.gpu_type);
    let mut counts: BTreeMap<GpuTypeId, usize> = BTreeMap::new();
    for gpu in node.gpus.iter().take(MAX_GPUS).filter(|gpu| gpu.is_present()).filter(accepted) {
        *counts.entry(gpu.gpu_type).or_default() += 1;
    }
    if shape.mix_types {
        return counts.into_values().max().map(|most| (None, most)).into_iter().collect();
    }
    counts.into_iter().map(|(gpu_type, count)| (Some(gpu_type), count)).collect()
}

/// At index n: the number of nodes with n or more GPUs.
struct GpuCountHistogram([u32; MAX_GPUS + 1]);

impl Default for GpuCountHistogram {
    fn default() -> Self {
        Self([0; MAX_GPUS + 1])
    }
}

impl GpuCountHistogram {
    fn add(&mut self, gpus: usize, nodes: u32) {
        self.0.iter_mut().take(gpus.saturating_add(1)).for_each(|count| *count = count.saturating_add(nodes));
    }

    /// The GPUs per node that the ranks can share evenly, from `most` down, each with the number of nodes that
    /// have them.
    fn parts(&self, shape: &Shape, most: u32) -> impl Iterator<Item = (u32, u32)> + use<'_> {
        let ranks = u32::from(shape.ranks_per_node.max(1));
        (1..=most.min(MAX_GPUS as u32) / ranks).rev().map(move |each| (each * ranks, self.0[(each * ranks) as usize]))
    }

    /// The fewest nodes, up to `most`, over which the shape can be split in equal parts.
    fn fewest(&self, shape: &Shape, most: u32) -> Option<u32> {
        let gpus = shape.gpus();
        // Each part divides 0.
        let largest = if gpus == 0 { u32::MAX } else { gpus };
        let mut equal = self.parts(shape, largest).filter(|(part, _)| gpus.is_multiple_of(*part));
        equal.find_map(|(part, machines)| Some(gpus / part).filter(|nodes| *nodes <= machines.min(most)))
    }

    /// The nearest numbers of GPUs that can be split, each on the fewest nodes.
    fn nearest(&self, shape: &Shape, most: u32) -> NearestLayouts {
        let gpus = shape.gpus();
        let fewer = self.parts(shape, u32::MAX).filter_map(|(gpus_each, machines)| {
            let nodes = (gpus.saturating_sub(1) / gpus_each).min(machines).min(most);
            (nodes > 0).then_some(GangLayout { nodes, gpus_each })
        });
        let more = self.parts(shape, u32::MAX).filter_map(|(gpus_each, machines)| {
            let nodes = (gpus / gpus_each).saturating_add(1);
            (nodes <= machines.min(most)).then_some(GangLayout { nodes, gpus_each })
        });
        NearestLayouts { fewer: best_below(fewer), more: best_above(more) }
    }
}

fn best_below(cuts: impl Iterator<Item = GangLayout>) -> Option<GangLayout> {
    cuts.max_by_key(|cut| (cut.gpus(), cut.gpus_each))
}

fn best_above(cuts: impl Iterator<Item = GangLayout>) -> Option<GangLayout> {
    cuts.min_by_key(|cut| (cut.gpus(), cut.nodes))
}
