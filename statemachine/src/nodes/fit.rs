//! Whether a part fits on a node. The planner uses it to make a plan, and `apply` to check the plan again.
//!
//! Covers GPUs (type, health, free), other devices, cores by NUMA domain, memory, and `cpu-job-share`. The planner
//! chooses among the GPUs that fit.

use std::cmp::Reverse;
use std::fmt::Display;
use std::ops::RangeInclusive;

pub use super::capacity::{
    DEFAULT_MEM_MIB, FreeResources, HostRange, MAX_GPUS, NodeCapacity, cores_of, range_on, request_on, share_on,
};
use super::cpu_job_share::room_in_share;
use crate::id::{GpuTypeId, Token};
use crate::record::{Alloc, CpuJobs, Devices, Gpu, GpuHealth, Node, NodeAdmin, Part, PartState, PlacementPart};
use crate::spec::{Shape, accepts};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoFit {
    #[error("node is out: {0}")]
    NotReady(String),
    #[error("{0}")]
    NotAllowed(&'static str),
    #[error("GPU slot {0} is not healthy ({1:?})")]
    Unhealthy(u8, GpuHealth),
    #[error("GPU slot {0} is taken")]
    Taken(u8),
    #[error("{0}")]
    Shape(String),
    #[error("needs {needs} of device {of}, {free} are free")]
    Devices { of: String, needs: u32, free: u32 },
    #[error("needs {needs} cores, {free} are free")]
    Cores { needs: u32, free: u32 },
    #[error("needs {needs} MiB of memory, {free} are free")]
    Memory { needs: u64, free: u64 },
    #[error("cpu-job-share leaves {cores} cores and {mem_mib} MiB to jobs without GPUs")]
    CpuJobShare { cores: u32, mem_mib: u64 },
}

/// GPUs that a new lease may take: free, healthy, and of an accepted type.
pub fn usable_gpus(node: &Node, alloc: &Alloc, types: &[GpuTypeId]) -> u128 {
    healthy_gpus(node, types) & alloc.free_gpus
}

/// Healthy GPUs of one type with room for the shape: free ones and, for a share, those with enough left.
pub fn gpus_for(node: &Node, alloc: &Alloc, shape: &Shape, gpu_type: GpuTypeId) -> u128 {
    let with_room = match shape.share_request() {
        None => alloc.free_gpus,
        Some(request) => request.on_node(node, gpu_type).map_or(0, |share| alloc.gpus_with_room(share)),
    };
    healthy_gpus(node, &[gpu_type]) & with_room
}

/// Healthy GPUs of an accepted type, free or not.
pub fn healthy_gpus(node: &Node, types: &[GpuTypeId]) -> u128 {
    gpus_that(node, types, |gpu| gpu.health == GpuHealth::Ok)
}

/// Present GPUs of an accepted type, healthy or not.
pub fn present_gpus(node: &Node, types: &[GpuTypeId]) -> u128 {
    gpus_that(node, types, Gpu::is_present)
}

fn gpus_that(node: &Node, types: &[GpuTypeId], are: impl Fn(&Gpu) -> bool) -> u128 {
    let gpus = node.gpus.iter().take(MAX_GPUS).enumerate();
    let wanted = gpus.filter(|(_, gpu)| are(gpu) && accepts(types, gpu.gpu_type));
    wanted.fold(0, |mask, (slot, _)| mask | 1 << slot)
}

/// Takes `cores` from the NUMA domains in the order of `prefer`, then from the others by number. Returns the cores
/// taken from each domain, or `None` if too few are free.
pub fn take_cores(alloc: &Alloc, cores: u32, prefer: &[u8]) -> Option<Vec<u16>> {
    let mut taken = vec![0u16; alloc.cores_free.len()];
    let mut missing = cores;
    let all = prefer.iter().map(|numa| usize::from(*numa)).chain(0..alloc.cores_free.len());
    for numa in all {
        let (Some(free), Some(taken)) = (alloc.cores_free.get(numa), taken.get_mut(numa)) else { continue };
        let more = u32::from(free.saturating_sub(*taken)).min(missing);
        *taken += u16::try_from(more).unwrap_or(0);
        missing -= more;
    }
    (missing == 0).then_some(taken)
}

/// Checks for enough usable GPUs of one acceptable type, cores and memory for a part of `shape`. Returns the usable
/// GPUs of the first acceptable type (in the shape's order) that has enough; 0 for a shape without GPUs.
pub fn room_for(node: &Node, alloc: &Alloc, shape: &Shape) -> Result<u128, NoFit> {
    room_beside_gpus(node, alloc, shape)?;
    let gpus = shape.gpus_per_node();
    if gpus == 0 {
        return Ok(0);
    }
    let mut most = 0;
    for gpu_type in acceptable_types(node, shape) {
        let usable = gpus_for(node, alloc, shape, gpu_type);
        if usable.count_ones() >= gpus {
            return Ok(usable);
        }
        most = most.max(usable.count_ones());
    }
    Err(NoFit::Shape(format!("needs {gpus} GPUs of one acceptable type, {most} are usable")))
}

/// Whether enough GPUs are usable, whatever else the node lacks.
pub fn has_gpus_for(node: &Node, alloc: &Alloc, shape: &Shape) -> bool {
    let gpus = shape.gpus_per_node();
    gpus == 0
        || acceptable_types(node, shape).into_iter().any(|it| gpus_for(node, alloc, shape, it).count_ones() >= gpus)
}

/// Checks the requirements other than GPUs: the node is in service and allowed, and has enough cores and memory.
pub fn room_beside_gpus(node: &Node, alloc: &Alloc, shape: &Shape) -> Result<(), NoFit> {
    ready(node)?;
    allowed(node, shape)?;
    enough_devices(&alloc.devices_free, shape)?;
    let (cores, mem_mib) = request_on(node, shape);
    let free = cores_of(&alloc.cores_free);
    if free < cores {
        return Err(NoFit::Cores { needs: cores, free });
    }
    if alloc.mem_free_mib < mem_mib {
        return Err(NoFit::Memory { needs: mem_mib, free: alloc.mem_free_mib });
    }
    fit_cpu_job_share(alloc, shape, cores, mem_mib)
}

fn fit_cpu_job_share(alloc: &Alloc, shape: &Shape, needs_cores: u32, needs_mem_mib: u64) -> Result<(), NoFit> {
    let (cores, mem_mib) = room_in_share(alloc.cpu_jobs, shape);
    if needs_cores > cores || needs_mem_mib > mem_mib {
        return Err(NoFit::CpuJobShare { cores, mem_mib });
    }
    Ok(())
}

/// The GPU types to try on this node, best first: the shape's, or else all types of whole GPUs on the node, by
/// slot.
pub fn acceptable_types(node: &Node, shape: &Shape) -> Vec<GpuTypeId> {
    if !shape.gpu_types.is_empty() {
        return shape.gpu_types.to_vec();
    }
    let mut types = Vec::new();
    for gpu in &node.gpus {
        if shape.accepts(gpu.gpu_type) && !types.contains(&gpu.gpu_type) {
            types.push(gpu.gpu_type);
        }
    }
    types
}

/// Checks a chosen part. Returns the mask of its GPUs and their type.
pub fn fit(
    node: &Node,
    alloc: &Alloc,
    shape: &Shape,
    part: &PlacementPart,
) -> Result<(u128, Option<GpuTypeId>), NoFit> {
    ready(node)?;
    allowed(node, shape)?;
    let (mask, gpu_type) = fit_gpus(node, alloc, shape, part)?;
    fit_devices(alloc, shape, &part.devices)?;
    let range = range_on(node, shape);
    fit_cores(alloc, &range.cores, &part.cores_by_numa)?;
    if !range.mem_mib.contains(&part.mem_mib) {
        return Err(NoFit::Shape(format!("mem_mib is {}, must be {}", part.mem_mib, describe(&range.mem_mib))));
    }
    if alloc.mem_free_mib < part.mem_mib {
        return Err(NoFit::Memory { needs: part.mem_mib, free: alloc.mem_free_mib });
    }
    fit_cpu_job_share(alloc, shape, cores_of(&part.cores_by_numa), part.mem_mib)?;
    Ok((mask, gpu_type))
}

fn ready(node: &Node) -> Result<(), NoFit> {
    match &node.admin {
        NodeAdmin::Ready => Ok(()),
        NodeAdmin::Out { reason, .. } => Err(NoFit::NotReady(reason.clone())),
    }
}

fn allowed(node: &Node, shape: &Shape) -> Result<(), NoFit> {
    let refusal = shape.node_selector.as_ref().and_then(|selector| selector.refusal(node));
    refusal.map_or(Ok(()), |why| Err(NoFit::NotAllowed(why)))
}

fn fit_gpus(
    node: &Node,
    alloc: &Alloc,
    shape: &Shape,
    part: &PlacementPart,
) -> Result<(u128, Option<GpuTypeId>), NoFit> {
    let order = &part.gpu_order;
    let with_room = part.share.map_or(alloc.free_gpus, |share| alloc.gpus_with_room(share));
    let needs = shape.gpus_per_node();
    if u32::try_from(order.len()) != Ok(needs) {
        return Err(NoFit::Shape(format!("gpu_order names {} slots, must be {needs}", order.len())));
    }
    let (mut mask, mut of_type) = (0u128, None);
    for slot in order {
        let gpu = node.gpus.get(usize::from(*slot)).filter(|_| usize::from(*slot) < MAX_GPUS);
        let gpu = gpu.ok_or_else(|| NoFit::Shape(format!("gpu_order names slot {slot}, the node has none such")))?;
        let bit = 1u128 << slot;
        if mask & bit != 0 {
            return Err(NoFit::Shape(format!("gpu_order names slot {slot} twice")));
        }
        if gpu.health != GpuHealth::Ok {
            return Err(NoFit::Unhealthy(*slot, gpu.health));
        }
        if with_room & bit == 0 {
            return Err(NoFit::Taken(*slot));
        }
        if !shape.accepts(gpu.gpu_type) {
            return Err(NoFit::Shape(format!("GPU slot {slot} is of a type that the job does not accept")));
        }
        if of_type.replace(gpu.gpu_type).is_some_and(|other| other != gpu.gpu_type) {
            return Err(NoFit::Shape(format!("GPU slot {slot} is of another type than the slots before it")));
        }
        mask |= bit;
    }
    let too_small = || NoFit::Shape("the GPU has less memory than the job requests".into());
    let share = shape.share_request().zip(of_type).map(|(request, of)| request.on_node(node, of).ok_or_else(too_small));
    let share = share.transpose()?;
    if part.share != share {
        return Err(NoFit::Shape(format!("share is {:?}, must be {share:?}", part.share)));
    }
    Ok((mask, of_type))
}

/// Checks for enough of each device that a part of `shape` needs.
pub fn enough_devices(free: &Devices, shape: &Shape) -> Result<(), NoFit> {
    for (of, needs) in shape.devices().into_iter().flatten() {
        let free = free.count(of);
        if free < *needs {
            return Err(NoFit::Devices { of: of.clone(), needs: *needs, free });
        }
    }
    Ok(())
}

/// The devices of a new part, of those that are free on the node. `None` if there are too few.
pub fn take_devices(node: &Node, free: &Devices, shape: &Shape) -> Option<Devices> {
    let requested = shape.devices().into_iter().flatten();
    requested
        .map(|(of, needs)| Some((of.clone(), closest(free.of_type(of), node.linked.of_type(of), *needs)?)))
        .collect()
}

/// Picks `count` free devices from as few groups as possible; an unlinked device is its own group. Among groups with
/// enough, avoids splitting a fully free one, then prefers the fewest free devices, then the lowest indices.
fn closest(free: u64, groups: &[u64], count: u32) -> Option<u64> {
    if groups.is_empty() || count == 0 {
        return lowest(free, count);
    }
    let alone = groups.iter().fold(free, |alone, group| alone & !group);
    let alone = (0..u64::BITS).map(|number| 1 << number).filter(|device| alone & device != 0);
    // What is free of each group, and whether that is all of it.
    let offers = groups.iter().copied().chain(alone).map(|group| (group & free, group & !free == 0));
    let enough = offers.clone().filter(|(bits, _)| bits.count_ones() >= count);
    let breaks = |bits: u64, is_whole: bool| is_whole && bits.count_ones() > count;
    match enough.min_by_key(|(bits, is_whole)| (breaks(*bits, *is_whole), bits.count_ones(), bits.trailing_zeros())) {
        Some((bits, _)) => lowest(bits, count),
        None => {
            let some = offers.filter(|(bits, _)| *bits != 0);
            let (most, _) =
                some.min_by_key(|(bits, is_whole)| (Reverse(bits.count_ones()), *is_whole, bits.trailing_zeros()))?;
            Some(most | closest(free & !most, groups, count.saturating_sub(most.count_ones()))?)
        }
    }
}

/// The lowest `count` bits of those that are set.
fn lowest(mut bits: u64, count: u32) -> Option<u64> {
    let all = bits;
    for _ in 0..count {
        if bits == 0 {
            return None;
        }
        bits &= bits - 1;
    }
    Some(all & !bits)
}

fn fit_devices(alloc: &Alloc, shape: &Shape, chosen: &Devices) -> Result<(), NoFit> {
    enough_devices(&chosen.common(&alloc.devices_free), shape)?;
    let needs = shape.devices().into_iter().flatten().fold(0u32, |sum, (_, needs)| sum.saturating_add(*needs));
    let named = chosen.iter().fold(0u32, |sum, (_, bits)| sum.saturating_add(bits.count_ones()));
    if named == needs {
        return Ok(());
    }
    Err(NoFit::Shape(format!("devices names {named}, must name {needs}")))
}

/// `8` or `4 to 8`.
fn describe<T: Display + PartialEq>(range: &RangeInclusive<T>) -> String {
    let (least, most) = (range.start(), range.end());
    if least == most { least.to_string() } else { format!("{least} to {most}") }
}

fn fit_cores(alloc: &Alloc, range: &RangeInclusive<u32>, by_numa: &[u16]) -> Result<(), NoFit> {
    let chosen = cores_of(by_numa);
    if !range.contains(&chosen) {
        return Err(NoFit::Shape(format!("cores_by_numa sums up to {chosen}, must be {}", describe(range))));
    }
    for (numa, cores) in by_numa.iter().enumerate() {
        let free = alloc.cores_free.get(numa).copied().unwrap_or(0);
        if *cores > free {
            return Err(NoFit::Cores { needs: u32::from(*cores), free: u32::from(free) });
        }
    }
    Ok(())
}

/// What is free on a node, given its parts. Never below zero: a node may register with less than its running
/// parts hold.
pub(crate) fn alloc_of<'a>(
    node: &Node,
    cpu_job_share_ppm: Option<u32>,
    parts: impl Iterator<Item = (Token, &'a Part)>,
    orphans: Vec<crate::record::Orphan>,
) -> Alloc {
    let slots = node.gpus.len().min(MAX_GPUS);
    let mut alloc = Alloc {
        free_gpus: if slots == MAX_GPUS { u128::MAX } else { (1 << slots) - 1 },
        cores_free: node.cores_by_numa.clone(),
        mem_free_mib: node.mem_mib,
        devices_free: node.devices.clone(),
        cpu_jobs: CpuJobs::on_idle_node(NodeCapacity::from_node(node), cpu_job_share_ppm),
        ..Alloc::default()
    };
    for (token, part) in parts.filter(|(_, part)| part.state != PartState::Released) {
        alloc.take(token, part);
    }
    for orphan in orphans {
        alloc.take_gpus(orphan.gpus, None);
        alloc.devices_free.take(&orphan.devices);
        alloc.orphans.push(orphan);
    }
    alloc
}

impl Alloc {
    /// Takes what a part holds. `leases` stays sorted by token.
    pub(crate) fn take(&mut self, token: Token, part: &Part) {
        self.take_resources(part);
        if part.share.is_none() {
            self.holders.extend(part.gpu_order.iter().map(|slot| (*slot, token)));
        }
        if let Err(place) = self.leases.binary_search(&token) {
            self.leases.insert(place, token);
        }
    }

    /// Like `take`, but does not record the lease.
    pub(crate) fn take_resources(&mut self, part: &Part) {
        self.take_gpus(part.gpus, part.share);
        self.take_cpu_job_share(part.gpus, &part.cores_by_numa, part.mem_mib);
        self.devices_free.take(&part.devices);
        for (free, cores) in self.cores_free.iter_mut().zip(&part.cores_by_numa) {
            *free = free.saturating_sub(*cores);
        }
        self.mem_free_mib = self.mem_free_mib.saturating_sub(part.mem_mib);
    }
}

#[cfg(test)]
#[path = "../../tests/world/shapes.rs"]
mod shapes;

#[cfg(test)]
mod tests {
    use super::shapes::{gpus, on_nodes};
    use super::*;
    use crate::id::*;
    use crate::nodes::selector::Selector;
    use crate::record::*;

    fn node(gpus: usize, cores_by_numa: Vec<u16>, mem_mib: u64) -> Node {
        let gpu = |slot: usize| Gpu {
            uuid: GpuUuid([u8::try_from(slot).unwrap(); 16]),
            gpu_type: GpuTypeId(u16::try_from(slot / 4).unwrap()),
            mem_mib: 80_000,
            numa: 0,
            health: if slot == 1 { GpuHealth::Quarantined } else { GpuHealth::Ok },
            reason: String::new(),
            xid: 0,
            recorded_cause: None,
        };
        Node {
            name: "n".into(),
            address: String::new(),
            host: String::new(),
            machine_id: [0; 16],
            boot_id: [0; 16],
            epoch: 1,
            version: String::new(),
            class: ClassId(1),
            cores_by_numa,
            mem_mib,
            gpus: (0..gpus).map(gpu).collect(),
            simulated: true,
            kill: KillStrength::Cgroup,
            admin: NodeAdmin::Ready,
            launch_fails: Vec::new(),
            labels: Default::default(),
            registered_clock_ms: 0,
            lacks: Default::default(),
            key: Default::default(),
            enforced: Default::default(),
            withheld: Default::default(),
            probation: Default::default(),
            fence_status: Default::default(),
            withheld_causes: Default::default(),
            fence_failed_wall_ms: None,
            last_outage: None,
            driver: String::new(),
            has_unified_memory: false,
            missing_gpus: Vec::new(),
            history: Default::default(),
            devices: [("fpga".to_owned(), 0b1101), ("tpu".to_owned(), 1)].into_iter().collect(),
            linked: Default::default(),
        }
    }

    #[test]
    fn default_cores_and_memory_are_proportional_to_the_gpus_requested() {
        let node = node(8, vec![48, 48], 2_000_000);
        assert_eq!(request_on(&node, &gpus(1)), (12, 250_000));
        assert_eq!(request_on(&node, &on_nodes(1).ranks(2).gpus(4)), (96, 2_000_000));
        assert_eq!(request_on(&node, &on_nodes(1).ranks(3).gpus(0)), (3, 3_072));
        let requested = Shape { cores_per_rank: 5, mem_mib_per_rank: 100, ..on_nodes(1).ranks(2).gpus(1) };
        assert_eq!(request_on(&node, &requested), (10, 200));
    }

    #[test]
    fn unified_memory_is_charged_for_the_gpu_too() {
        let node = Node { has_unified_memory: true, ..node(1, vec![20], 78_000) };
        let share = |size, mem_mib_per_rank| {
            let gpu_share = Some(ShareRequest { size, neighbours: Neighbours::Anyone });
            let node_selector = Some(Box::new(Selector { gpu_share, ..Selector::default() }));
            Shape { mem_mib_per_rank, node_selector, ..gpus(1) }
        };
        for (shape, mem_mib) in [
            (gpus(0), DEFAULT_MEM_MIB),
            (gpus(1), 78_000),
            (Shape { mem_mib_per_rank: 100, ..gpus(1) }, 78_000),
            (share(ShareSize::MemMib(8_000), 100), 8_100),
            (share(ShareSize::Milli(500), 0), 40_000 + DEFAULT_MEM_MIB),
        ] {
            for host in [crate::spec::HostResources::Exact, crate::spec::HostResources::UpTo] {
                assert_eq!(range_on(&node, &Shape { host, ..shape.clone() }).mem_mib, mem_mib..=mem_mib, "{shape:?}");
            }
        }
    }

    #[test]
    fn the_default_request_is_at_least_one_core() {
        assert_eq!(request_on(&node(8, vec![2], 4_000), &gpus(1)), (1, 500));
    }

    #[test]
    fn cores_come_from_the_preferred_numa_node_first() {
        let alloc = Alloc { cores_free: vec![4, 4, 4], ..Alloc::default() };
        assert_eq!(take_cores(&alloc, 6, &[2]), Some(vec![2, 0, 4]));
        assert_eq!(take_cores(&alloc, 13, &[]), None);
        assert_eq!(take_cores(&alloc, 3, &[9, 1, 1]), Some(vec![0, 3, 0]));
    }

    fn with_devices(counts: &[(&str, u32)]) -> Shape {
        let devices = counts.iter().map(|(of, count)| ((*of).to_owned(), *count)).collect();
        Shape { node_selector: Some(Box::new(Selector { devices, ..Selector::default() })), ..gpus(0) }
    }

    #[test]
    fn the_lowest_numbered_free_devices_are_allocated_first() {
        let node = node(0, vec![16], 64_000);
        let mut alloc = alloc_of(&node, None, std::iter::empty(), Vec::new());
        let shape = with_devices(&[("fpga", 2)]);
        assert_eq!(room_for(&node, &alloc, &shape), Ok(0));
        let first = take_devices(&node, &alloc.devices_free, &shape).expect("two are free");
        assert_eq!(first.iter().collect::<Vec<_>>(), [("fpga", 0b0101)]);
        alloc.devices_free.take(&first);
        let lack = Err(NoFit::Devices { of: "fpga".into(), needs: 2, free: 1 });
        assert_eq!(room_for(&node, &alloc, &shape), lack);
        assert_eq!(take_devices(&node, &alloc.devices_free, &shape), None);
        let both = with_devices(&[("fpga", 1), ("tpu", 1)]);
        let rest = take_devices(&node, &alloc.devices_free, &both).expect("one of each is free");
        assert_eq!(rest, alloc.devices_free);
        let never = with_devices(&[("fpga", 4)]);
        assert!(matches!(room_for(&node, &alloc, &never), Err(NoFit::NotAllowed(_))));
    }

    /// Each choice among seven devices, against all that could be made.
    #[test]
    fn linked_devices_are_chosen_from_the_fewest_groups() {
        let (groups, alone) = ([0b000_0101, 0b011_1000], [0b000_0010, 0b100_0000]);
        let spans = |bits: u64| groups.iter().chain(&alone).filter(|group| **group & bits != 0).count();
        let whole = |bits: u64| groups.iter().filter(|group| **group & !bits == 0).count();
        for (free, count) in (0..128u64).flat_map(|free| (1..=8).map(move |count| (free, count))) {
            let all = || (0..128u64).filter(move |bits| bits & !free == 0 && bits.count_ones() == count);
            let chosen = closest(free, &groups, count);
            assert_eq!(chosen.map(spans), all().map(spans).min(), "{count} of {free:b}");
            assert!(chosen.is_none_or(|chosen| all().any(|bits| bits == chosen)), "{count} of {free:b}");
            if count == 1 {
                let left = |bits: u64| whole(free & !bits);
                assert_eq!(chosen.map(left), all().map(left).max(), "one of {free:b}");
            }
        }
    }

    #[test]
    fn a_placement_must_list_exactly_the_requested_devices() {
        let node = node(0, vec![16], 64_000);
        let alloc = alloc_of(&node, None, std::iter::empty(), Vec::new());
        let shape = with_devices(&[("fpga", 1)]);
        let fits = |devices: &[(&str, u64)]| {
            let devices = devices.iter().map(|(of, bits)| ((*of).to_owned(), *bits)).collect();
            let part = PlacementPart {
                node: NodeId(1),
                epoch: 1,
                gpu_order: Vec::new(),
                cores_by_numa: vec![1],
                mem_mib: DEFAULT_MEM_MIB,
                devices,
                share: None,
            };
            fit(&node, &alloc, &shape, &part).map(|_| ())
        };
        assert_eq!(fits(&[("fpga", 0b1000)]), Ok(()));
        let lack = Err(NoFit::Devices { of: "fpga".into(), needs: 1, free: 0 });
        assert_eq!(fits(&[("fpga", 0b0010)]), lack, "the machine has no such number");
        assert_eq!(fits(&[]), lack);
        for too_many in [&[("fpga", 0b1001)][..], &[("fpga", 1), ("tpu", 1)]] {
            assert!(matches!(fits(too_many), Err(NoFit::Shape(_))), "{too_many:?}");
        }
    }

    #[test]
    fn room_for_returns_healthy_gpus_of_a_single_type() {
        let node = node(8, vec![16], 64_000);
        let alloc = alloc_of(&node, None, std::iter::empty(), Vec::new());
        assert_eq!(room_for(&node, &alloc, &gpus(3)), Ok(0b0000_1101));
        assert_eq!(room_for(&node, &alloc, &gpus(4)), Ok(0b1111_0000));
        assert!(matches!(room_for(&node, &alloc, &gpus(5)), Err(NoFit::Shape(_))));
        let wants = Shape { gpu_types: [GpuTypeId(1), GpuTypeId(0)].into(), ..gpus(2) };
        assert_eq!(room_for(&node, &alloc, &wants), Ok(0b1111_0000));
        let greedy = Shape { cores_per_rank: 17, ..gpus(0) };
        assert_eq!(room_for(&node, &alloc, &greedy), Err(NoFit::Cores { needs: 17, free: 16 }));
    }
}
