//! RegisterNode: a machine joins, or its agent has restarted. The node gets a new epoch and the machine's facts, and
//! the parts that the state knows there are compared with the agent's lists:
//!
//! | a part of this node is | then |
//! |---|---|
//! | listed running | kept, in the new epoch |
//! | listed finished | its exits and release are recorded as by a report |
//! | listed dead, or the machine has booted since | released; LOST unless all ranks had exited |
//! | not listed, only Held, same fence file, not left out before | kept for the new agent, which may still start it |
//! | anything else | LOST; its GPUs stay taken until silence or an operator frees them |
//!
//! An attempt from before a restore is PREEMPTED if its part here has not started.
//!
//! A running attempt without a live lease is an orphan: its GPUs stay taken and its job on hold until it is gone.
//!
//! Refuses INVALID_SPEC, LIMIT, IDENTITY_CONFLICT (the name is another machine's, or a GPU is leased on another node),
//! MACHINE_REMOVED, EPOCH_STALE (written before the newest registration; such a late one, perhaps of an earlier boot,
//! would free parts that run).

use std::collections::{BTreeMap, BTreeSet};

use super::remove::forget_class;
use super::{missing_gpus, rename};
use crate::apply::interning::is_slug;
use crate::apply::leases::report;
use crate::apply::restore;
use crate::command::context::Ctx;
use crate::command::*;
use crate::id::*;
use crate::jobs::lease::Ruling;
use crate::nodes::fit::{MAX_GPUS, cores_of};
use crate::record::*;
use crate::state::State;

/// NUMA domains of one node.
pub const MAX_NUMA_DOMAINS: usize = 64;
/// The longest name of a node.
pub const MAX_NODE_NAME_BYTES: usize = 128;
const MAX_NICS: usize = 64;
/// Attempts in each list of a registration.
const MAX_LISTED_ATTEMPTS: usize = 4_096;
const MAX_ADDRESS_BYTES: usize = 256;
const MAX_LABELS: usize = 32;
const MAX_LABEL_BYTES: usize = 128;
/// Types of devices on one node.
const MAX_DEVICE_TYPES: usize = 16;
/// Bounds on a node's report of how it enforces limits: the number of resources, and bytes per string.
const MAX_ENFORCED_RESOURCES: usize = 8;
const MAX_ENFORCED_BYTES: usize = 32;

pub(crate) fn apply(state: &mut State, ctx: &mut Ctx<'_>, register: &RegisterNode) -> Result<Reply, Rejection> {
    check_fields(register)?;
    check_lists(register)?;
    state.gpu_types_left(register.gpus.iter().map(|gpu| gpu.gpu_type.as_str()), 0)?;
    let known = state.index.node_by_name.get(&register.name).copied();
    state.check_key(register)?;
    check_identity(state, register, known)?;
    check_gpus_elsewhere(state, register, known)?;
    check_epoch(state, register)?;
    let slots = Slots::assign(state, register, known)?;
    let class = slots.class(&register.class);
    check_limits(state, register, known, &class)?;

    state.meta.token = state.meta.token.max(register.max_token);
    let former = rename::former(state, register, known);
    take_gpus_over(state, ctx, register, known);
    let before = known.and_then(|id| state.nodes.get(&id)).map(|node| node.value.class);
    let class = intern_class(state, class);
    let (id, booted) = write_node(state, register, known, class, slots, ctx.rev);
    if let Some(before) = before.filter(|before| *before != class) {
        forget_class(state, before);
    }
    if let Some(former) = former {
        rename::carry_over(state, id, &former);
    }
    reconcile(state, ctx, register, id, booted);
    state.note_node_return(id);
    find_orphans(state, ctx, register, id);
    state.show_node(ctx, id);
    let epoch = state.nodes.get(&id).map_or(0, |node| node.value.epoch);
    Ok(Reply::Registered { node: id, epoch })
}

// --------------------------------------------------------------------------------------------------------- checks

fn check_fields(register: &RegisterNode) -> Result<(), Rejection> {
    let wrong = |detail: String| Err(Rejection::new(Code::InvalidSpec, detail));
    let name = &register.name;
    if name.is_empty() || name.len() > MAX_NODE_NAME_BYTES || name.contains('/') || name.chars().any(char::is_control) {
        let len = name.len();
        return wrong(format!(
            "name has {len} bytes, must have 1 to {MAX_NODE_NAME_BYTES}, without '/' and control characters"
        ));
    }
    let texts = [
        ("address", &register.address),
        ("host", &register.host),
        ("version", &register.version),
        ("driver", &register.driver),
    ];
    if let Some((field, text)) = texts.into_iter().find(|(_, text)| text.len() > MAX_ADDRESS_BYTES) {
        return wrong(format!("{field} has {} bytes, the limit is {MAX_ADDRESS_BYTES}", text.len()));
    }
    let domains = register.cores_by_numa.len();
    if domains == 0 || domains > MAX_NUMA_DOMAINS || cores_of(&register.cores_by_numa) == 0 {
        return wrong(format!("cores_by_numa names {domains} domains, must be 1 to {MAX_NUMA_DOMAINS} with a core"));
    }
    if register.gpus.len() > MAX_GPUS {
        return wrong(format!("gpus has {} entries, the limit is {MAX_GPUS}", register.gpus.len()));
    }
    let mut seen = BTreeSet::new();
    for (place, gpu) in register.gpus.iter().enumerate() {
        if !seen.insert(gpu.uuid) {
            return wrong(format!("gpus[{place}] has the UUID of a GPU before it"));
        }
        if !is_slug(&gpu.gpu_type) {
            return wrong(format!("gpus[{place}].gpu_type must be 1 to 64 of a-z 0-9 . _ -"));
        }
        if usize::from(gpu.numa) >= domains {
            return wrong(format!("gpus[{place}].numa is {}, the node has {domains} domains", gpu.numa));
        }
    }
    if !are_valid_labels(&register.labels) {
        return wrong(format!("labels: at most {MAX_LABELS}, of at most {MAX_LABEL_BYTES} bytes"));
    }
    let is_long = |(what, means): (&String, &String)| what.len().max(means.len()) > MAX_ENFORCED_BYTES;
    if register.enforced.len() > MAX_ENFORCED_RESOURCES || register.enforced.iter().any(is_long) {
        return wrong(format!("enforced: at most {MAX_ENFORCED_RESOURCES}, of at most {MAX_ENFORCED_BYTES} bytes"));
    }
    if register.devices.iter().count() > MAX_DEVICE_TYPES || !register.devices.iter().all(|(of, _)| is_slug(of)) {
        return wrong(format!("devices: at most {MAX_DEVICE_TYPES} types, each named with 1 to 64 of a-z 0-9 . _ -"));
    }
    if !register.linked.are_groups_of(&register.devices) {
        return wrong(
            "linked_devices: each group has two or more of the machine's devices, and none of another".into(),
        );
    }
    if register.max_token.next().is_none() {
        return wrong(format!("max_token is {}, the last of its generation", register.max_token));
    }
    check_class(&register.class, register.gpus.len())
}

/// Whether a node may have these labels.
pub fn are_valid_labels(labels: &BTreeMap<String, String>) -> bool {
    let is_short = |(key, value): (&String, &String)| key.len().max(value.len()) <= MAX_LABEL_BYTES;
    labels.len() <= MAX_LABELS && labels.iter().all(is_short)
}

fn check_class(class: &Class, gpus: usize) -> Result<(), Rejection> {
    let wrong = |detail: String| Err(Rejection::new(Code::InvalidSpec, detail));
    if usize::from(class.gpus) != gpus {
        return wrong(format!("class.gpus is {}, gpus has {gpus} entries", class.gpus));
    }
    for (field, len, must) in [
        ("nvlinks", class.nvlinks.len(), gpus * gpus),
        ("pci", class.pci.len(), gpus * gpus),
        ("numa", class.numa.len(), gpus),
    ] {
        if len != must {
            return wrong(format!("class.{field} has {len} entries, must have {must}"));
        }
    }
    if class.nics.len() > MAX_NICS {
        return wrong(format!("class.nics has {} entries, the limit is {MAX_NICS}", class.nics.len()));
    }
    match class.nics.iter().find(|nic| nic.class_to_gpu.len() != gpus || nic.name.len() > 64) {
        Some(nic) => {
            let len = nic.class_to_gpu.len();
            wrong(format!("class.nics: class_to_gpu has {len} entries, must have {gpus}; names have at most 64 bytes"))
        }
        None => Ok(()),
    }
}

fn check_lists(register: &RegisterNode) -> Result<(), Rejection> {
    let lists =
        [("running", register.running.len()), ("finished", register.finished.len()), ("dead", register.dead.len())];
    match lists.into_iter().find(|(_, len)| *len > MAX_LISTED_ATTEMPTS) {
        Some((field, len)) => {
            Err(Rejection::new(Code::Limit, format!("{field} has {len} entries, the limit is {MAX_LISTED_ATTEMPTS}")))
        }
        None => Ok(()),
    }
}

fn check_identity(state: &State, register: &RegisterNode, known: Option<NodeId>) -> Result<(), Rejection> {
    let Some(node) = known.and_then(|id| state.nodes.get(&id)) else { return Ok(()) };
    let leases = known.and_then(|id| state.allocs.get(&id)).map_or(0, |alloc| alloc.leases.len());
    if node.value.machine_id != register.machine_id && leases > 0 {
        let detail = format!("name {:?} is another machine's, which holds {leases} leases", register.name);
        return Err(Rejection::new(Code::IdentityConflict, detail));
    }
    Ok(())
}

/// A GPU may move to another node, but not while a lease holds it on the old one.
fn check_gpus_elsewhere(state: &State, register: &RegisterNode, known: Option<NodeId>) -> Result<(), Rejection> {
    for (place, gpu) in register.gpus.iter().enumerate() {
        let Some((other, slot)) = elsewhere(state, gpu.uuid, known) else { continue };
        if state.allocs.get(&other).is_some_and(|alloc| alloc.free_gpus & (1 << slot) == 0) {
            let detail = format!("gpus[{place}] is leased on node {}", state.node_name(other));
            return Err(Rejection::new(Code::IdentityConflict, detail));
        }
    }
    Ok(())
}

fn check_epoch(state: &State, register: &RegisterNode) -> Result<(), Rejection> {
    let newest = state.node_epoch(&register.name);
    if newest != register.after_epoch {
        let (name, after) = (&register.name, register.after_epoch);
        let detail = format!("after_epoch is {after}, node {name:?} is in epoch {newest}: register after that one");
        return Err(Rejection::new(Code::EpochStale, detail));
    }
    Ok(())
}

fn elsewhere(state: &State, uuid: GpuUuid, known: Option<NodeId>) -> Option<(NodeId, usize)> {
    let other = *state.index.gpus.get(&uuid).filter(|other| Some(**other) != known)?;
    let slot = state.nodes.get(&other)?.value.gpus.iter().take(MAX_GPUS).position(|gpu| gpu.uuid == uuid)?;
    Some((other, slot))
}

fn check_limits(state: &State, register: &RegisterNode, known: Option<NodeId>, class: &Class) -> Result<(), Rejection> {
    let settings = &state.meta.settings;
    let limit = |detail: String| Err(Rejection::new(Code::Limit, detail));
    if known.is_none() && state.nodes.len() >= settings.nodes as usize {
        return limit(format!(
            "{} nodes are known, the limit is {}: {:?}",
            state.nodes.len(),
            settings.nodes,
            register.name
        ));
    }
    if !state.index.class_by_facts.contains_key(class) && state.classes.len() >= settings.classes as usize {
        return limit(format!("{} machine classes are known, the limit is {}", state.classes.len(), settings.classes));
    }
    Ok(())
}

// ---------------------------------------------------------------------------------------------------------- slots

/// The slot of each GPU. While a lease has a part on the node, known GPUs keep their slots, a vanished GPU stays as
/// Gone, and new GPUs come last. Otherwise the slots follow the order of the registration.
struct Slots {
    gpus: Vec<SlotGpu>,
}

/// The registration lists other GPUs than before, while a lease that drains on other nodes still names this
/// node's slots.
fn renames_a_lease(state: &State, id: NodeId, register: &RegisterNode) -> bool {
    let old = state.nodes.get(&id).map(|node| node.value.gpus.as_slice()).unwrap_or_default();
    let kept = old.iter().map(|gpu| gpu.uuid).eq(register.gpus.iter().take(old.len()).map(|gpu| gpu.uuid));
    !kept && state.leases.iter().any(|(_, lease)| lease.value.parts.iter().any(|part| part.node == id))
}

/// The state's record of a GPU, if the registration must not replace it: an agent that has just started does not know
/// of earlier faults.
fn kept(state: &State, gpu: &Gpu, facts: &GpuFacts) -> Option<Gpu> {
    let is_known = state.meta.level >= 2;
    match gpu.health {
        GpuHealth::Quarantined => Some(gpu.clone()),
        // An error of the GPU itself. For other causes, such as a full disk, the agent's report counts.
        GpuHealth::DrainWhenIdle if is_known && gpu.is_faulty_at(state.meta.level) => Some(gpu.clone()),
        // The GPU fell off the bus and answers again: it stays out of use until the node boots.
        GpuHealth::Gone if is_known && !gpu.has_left() => Some(Gpu { health: GpuHealth::Quarantined, ..gpu.clone() }),
        // An operator returned the GPU to service despite a fault that the agent still reports.
        GpuHealth::Ok if is_known && gpu.cause() == GpuCause::Released && facts.health != GpuHealth::Ok => {
            Some(gpu.clone())
        }
        _ => None,
    }
}

/// A GPU by its place in the registration, or one that vanished.
enum SlotGpu {
    /// `kept` is the state's record, if it replaces the agent's facts.
    Listed {
        place: usize,
        facts: GpuFacts,
        kept: Option<Gpu>,
    },
    Gone(Gpu),
}

impl Slots {
    fn assign(state: &State, register: &RegisterNode, known: Option<NodeId>) -> Result<Self, Rejection> {
        let node = known.and_then(|id| state.nodes.get(&id)).map(|node| &node.value);
        let old: &[Gpu] = node.map_or(&[], |node| &node.gpus);
        let alloc = known.and_then(|id| state.allocs.get(&id));
        let held = alloc.is_some_and(|alloc| !alloc.leases.is_empty())
            || known.is_some_and(|id| renames_a_lease(state, id, register));
        let same_boot = node.is_some_and(|node| node.boot_id == register.boot_id);
        let listed = |place: usize| {
            let facts = register.gpus[place].clone();
            // A quarantine survives an agent restart. Only a reboot or a health command ends it, and the agent is not
            // notified of the latter.
            let known = old.iter().find(|gpu| same_boot && gpu.uuid == facts.uuid);
            let kept = known.and_then(|gpu| kept(state, gpu, &facts));
            SlotGpu::Listed { place, facts, kept }
        };
        let place_of: BTreeMap<GpuUuid, usize> =
            register.gpus.iter().enumerate().map(|(place, gpu)| (gpu.uuid, place)).collect();
        if !held {
            return Ok(Self { gpus: (0..register.gpus.len()).map(listed).collect() });
        }
        let mut gpus: Vec<SlotGpu> = old
            .iter()
            .map(|gpu| place_of.get(&gpu.uuid).map_or_else(|| SlotGpu::Gone(gpu.clone()), |place| listed(*place)))
            .collect();
        let olds: BTreeSet<GpuUuid> = old.iter().map(|gpu| gpu.uuid).collect();
        gpus.extend((0..register.gpus.len()).filter(|place| !olds.contains(&register.gpus[*place].uuid)).map(listed));
        if gpus.len() > MAX_GPUS {
            let detail = format!("old and new GPUs need {} slots, the limit is {MAX_GPUS}", gpus.len());
            return Err(Rejection::new(Code::Limit, detail));
        }
        Ok(Self { gpus })
    }

    /// The link facts in slot order; a vanished GPU has no links.
    fn class(&self, listed: &Class) -> Class {
        let places: Vec<Option<usize>> = self
            .gpus
            .iter()
            .map(|gpu| match gpu {
                SlotGpu::Listed { place, .. } => Some(*place),
                SlotGpu::Gone(_) => None,
            })
            .collect();
        let count = usize::from(listed.gpus);
        if places.iter().enumerate().all(|(slot, place)| *place == Some(slot)) {
            return listed.clone();
        }
        let pairs = || places.iter().flat_map(|row| places.iter().map(move |column| (*row, *column)));
        let cell = |pair: (Option<usize>, Option<usize>)| Some(pair.0? * count + pair.1?);
        let pick = |place: Option<usize>, of: &[PciClass]| {
            place.and_then(|place| of.get(place)).copied().unwrap_or(PciClass::Sys)
        };
        Class {
            gpus: u8::try_from(self.gpus.len()).unwrap_or(u8::MAX),
            nvlinks: pairs()
                .map(|pair| cell(pair).and_then(|at| listed.nvlinks.get(at)).copied().unwrap_or(0))
                .collect(),
            pci: pairs().map(|pair| pick(cell(pair), &listed.pci)).collect(),
            numa: places
                .iter()
                .map(|place| place.and_then(|place| listed.numa.get(place)).copied().unwrap_or(0))
                .collect(),
            nics: listed
                .nics
                .iter()
                .map(|nic| Nic {
                    class_to_gpu: places.iter().map(|place| pick(*place, &nic.class_to_gpu)).collect(),
                    ..nic.clone()
                })
                .collect(),
            ..listed.clone()
        }
    }

    fn records(self, state: &mut State, domains: usize) -> Vec<Gpu> {
        let records = self.gpus.into_iter().map(|gpu| match gpu {
            SlotGpu::Gone(gpu) => Gpu {
                health: GpuHealth::Gone,
                reason: wording::VANISHED.into(),
                recorded_cause: state.storable_cause(GpuCause::Left),
                numa: if usize::from(gpu.numa) < domains { gpu.numa } else { 0 },
                ..gpu
            },
            SlotGpu::Listed { facts, kept, .. } => Gpu {
                uuid: facts.uuid,
                gpu_type: state.intern_gpu_type(&facts.gpu_type),
                mem_mib: facts.mem_mib,
                numa: facts.numa,
                health: kept.as_ref().map_or(facts.health, |old| old.health),
                reason: crate::text::clip(kept.as_ref().map_or(&facts.reason, |old| &old.reason)),
                xid: kept.as_ref().map_or(0, |old| old.xid),
                recorded_cause: match &kept {
                    Some(old) => old.recorded_cause,
                    None if facts.reason.is_empty() => None,
                    None => state.storable_cause(wording::registered_gpu_cause(&facts.reason)),
                },
            },
        });
        records.collect()
    }
}

// --------------------------------------------------------------------------------------------------------- changes

/// Marks GPUs that this node registers as Gone on the nodes that had them.
fn take_gpus_over(state: &mut State, ctx: &mut Ctx<'_>, register: &RegisterNode, known: Option<NodeId>) {
    let mut left = BTreeSet::new();
    let cause = state.storable_cause(GpuCause::Left);
    for gpu in &register.gpus {
        let Some((other, slot)) = elsewhere(state, gpu.uuid, known) else { continue };
        state.nodes.update(&other, |node| {
            if let Some(gpu) = node.value.gpus.get_mut(slot) {
                gpu.health = GpuHealth::Gone;
                gpu.reason = format!("{}{}", wording::MOVED, register.name);
                gpu.recorded_cause = cause;
            }
        });
        state.index.gpus.remove(&gpu.uuid);
        left.insert(other);
    }
    for other in left {
        state.show_node(ctx, other);
    }
}

fn intern_class(state: &mut State, class: Class) -> ClassId {
    if let Some(id) = state.index.class_by_facts.get(&class) {
        return *id;
    }
    let id = ClassId(state.meta.next_class);
    state.meta.next_class = state.meta.next_class.saturating_add(1);
    state.index.class_by_facts.insert(class.clone(), id);
    state.classes.insert(id, class);
    id
}

/// The node's initial admin state. A removed node stays drained until an operator resumes it, unless it has a
/// certificate: its old one is revoked, so it must have been invited again.
fn admin_of(state: &State, register: &RegisterNode, old: Option<&Node>) -> NodeAdmin {
    let removed = state.out_of_service(OutCause::Removed, REMOVED);
    let admin = match old {
        Some(old) if old.admin.is_revoked() => removed,
        Some(old) => restore::heard(old.admin.clone()),
        None if state.was_removed(&register.name) => removed,
        None => NodeAdmin::Ready,
    };
    let is_removed = admin.cause() == Some(OutCause::Removed) && matches!(admin, NodeAdmin::Out { evict_ms: None, .. });
    if is_removed && register.key != MachineKey::NONE { NodeAdmin::Ready } else { admin }
}

/// Writes the node's record in its new epoch. Also returns whether the machine has booted since the last registration.
fn write_node(
    state: &mut State,
    register: &RegisterNode,
    known: Option<NodeId>,
    class: ClassId,
    slots: Slots,
    rev: Revision,
) -> (NodeId, bool) {
    let id = known.unwrap_or(NodeId(state.meta.next_node));
    let old = state.nodes.get(&id).cloned();
    let booted = old.as_ref().is_some_and(|old| old.value.boot_id != register.boot_id);
    let gpus = slots.records(state, register.cores_by_numa.len());
    let fence_status = old.as_ref().map(|old| old.value.fence_status).unwrap_or_default();
    let missing_gpus = old.as_ref().map(|old| missing_gpus::after_registration(state, &old.value, register, &gpus));
    // A driver that hangs, or an older agent, reports no version.
    let known_driver = old.as_ref().map(|old| &old.value.driver).filter(|_| register.driver.is_empty());
    let mut node = Node {
        name: register.name.clone(),
        address: register.address.clone(),
        host: register.host.clone(),
        machine_id: register.machine_id,
        boot_id: register.boot_id,
        epoch: old.as_ref().map_or(0, |old| old.value.epoch).saturating_add(1),
        version: register.version.clone(),
        class,
        cores_by_numa: register.cores_by_numa.clone(),
        mem_mib: register.mem_mib,
        gpus,
        simulated: register.simulated,
        kill: register.kill,
        admin: admin_of(state, register, old.as_ref().map(|old| &old.value)),
        launch_fails: old.as_ref().filter(|_| !booted).map_or_else(Vec::new, |old| old.value.launch_fails.clone()),
        labels: register.labels.clone(),
        registered_clock_ms: state.meta.clock_ms,
        lacks: BTreeSet::new(),
        key: register.key,
        enforced: register.enforced.clone(),
        withheld: old.as_ref().map(|old| old.value.withheld.clone()).unwrap_or_default(),
        withheld_causes: old.as_ref().map(|old| old.value.withheld_causes.clone()).unwrap_or_default(),
        fence_failed_wall_ms: old.as_ref().and_then(|old| old.value.fence_failed_wall_ms),
        devices: register.devices.clone(),
        linked: register.linked.clone(),
        last_outage: old.as_ref().and_then(|old| old.value.last_outage),
        probation: old.as_ref().map(|old| old.value.probation).unwrap_or_default(),
        driver: known_driver.unwrap_or(&register.driver).clone(),
        has_unified_memory: register.has_unified_memory,
        missing_gpus: missing_gpus.unwrap_or_default(),
        history: old.as_ref().map(|old| old.value.history.clone()).unwrap_or_default(),
        fence_status: if booted { fence_status.after_reboot() } else { fence_status },
    };
    node.withhold();
    state.forget_lacks(id);
    state.bind_key(id, register.key);
    for gpu in old.iter().flat_map(|old| &old.value.gpus) {
        state.note_use(NameKey::GpuType(gpu.gpu_type));
        if state.index.gpus.get(&gpu.uuid) == Some(&id) {
            state.index.gpus.remove(&gpu.uuid);
        }
    }
    for gpu in node.gpus.iter().filter(|gpu| gpu.is_present()) {
        state.index.gpus.insert(gpu.uuid, id);
    }
    if let Some(old) = &old {
        state.index.nodes_of_machine.remove(&(old.value.machine_id, id));
    }
    state.index.nodes_of_machine.insert((node.machine_id, id));
    match old {
        Some(old) => {
            state.nodes.insert(id, Versioned { value: node, ..old });
            state.note_contact(id);
            state.recount(id);
        }
        None => {
            state.meta.next_node = id.0.saturating_add(1);
            state.index.node_by_name.insert(node.name.clone(), id);
            // `show_node` raises it to version 1 of this revision.
            let new = Versioned { create_rev: rev, mod_rev: Revision(0), version: 0, value: node };
            state.nodes.insert(id, new);
            if let Some(alloc) = state.count_alloc(id, &[], Vec::new()) {
                state.allocs.insert(id, alloc);
            }
        }
    }
    (id, booted)
}

fn reconcile(state: &mut State, ctx: &mut Ctx<'_>, register: &RegisterNode, id: NodeId, booted: bool) {
    let running: BTreeMap<Token, bool> = register.running.iter().map(|part| (part.token, part.started)).collect();
    let finished: BTreeMap<Token, &FinishedPart> = register.finished.iter().map(|part| (part.token, part)).collect();
    let dead: BTreeSet<Token> = register.dead.iter().copied().collect();
    let tokens = state.allocs.get(&id).map(|alloc| alloc.leases.clone()).unwrap_or_default();
    for token in tokens {
        let Some(job) = state.leases.get(&token).map(|lease| lease.value.task.job) else { continue };
        state.change_job(ctx, job, |state, ctx| {
            if let Some(began_ms) = register.began_ms.get(&token) {
                report::date_start(state, token, *began_ms);
            }
            if let Some(started) = running.get(&token) {
                keep(state, token, id, *started);
                if !started {
                    give_up_restored(state, ctx, token);
                }
            } else if let Some(part) = finished.get(&token) {
                report::exited(state, ctx, token, id, &part.exits);
                state.consume(token, id, &part.consumed);
                state.redate_crashes(token, id, part.consumed.run_ms);
                state.release_part(ctx, token, id);
            } else if booted && state.meta.level >= 2 {
                state.note_node_fault(id);
                state.release_since(ctx, token, id, "was rebooted");
            } else if booted || dead.contains(&token) {
                state.release_part(ctx, token, id);
            } else {
                leave_to_silence(state, ctx, token, id, register.fence_new);
            }
        });
    }
}

fn keep(state: &mut State, token: Token, node: NodeId, started: bool) {
    let Some(lease) = state.leases.get(&token) else { return };
    let Some(now) = lease.value.parts.iter().find(|part| part.node == node).map(|part| part.state) else { return };
    let barrier = lease.value.phase == LeasePhase::Prepare && lease.value.verdict.is_none();
    // Before the barrier opened, no part can have started: the part keeps its state.
    let to = if started && !barrier { PartState::Started } else { now };
    report::advance_part(state, token, node, to);
}

/// Gives up an unstarted attempt from the backup, because the old cluster may have run a later one.
fn give_up_restored(state: &mut State, ctx: &mut Ctx<'_>, token: Token) {
    let is_starting = state.leases.get(&token).is_some_and(|lease| lease.value.started_ms.is_none());
    if state.meta.level >= 2 && token.generation() < state.meta.generation && is_starting {
        // An earlier verdict stands.
        let _ = state.decide(ctx, token, Ruling::new(VerdictKind::Preempted, "the cluster was restored from a copy"));
    }
}

/// The agent does not know the part, so its processes, if there are any, end at their lease's deadline.
///
/// A part that is still Held may yet start, unless the fence file is new and can't tell whether it did. It moves to the
/// new agent's epoch: if the old agent's silence counted, the part could be freed while the new agent starts it. One
/// that an earlier registration left to silence stays so: its agent may have declined it in vain, and does so only
/// once.
fn leave_to_silence(state: &mut State, ctx: &mut Ctx<'_>, token: Token, node: NodeId, fence_new: bool) {
    let Some(lease) = state.leases.get(&token) else { return };
    let Some(part) = lease.value.parts.iter().find(|part| part.node == node) else { return };
    if part.all_exited() {
        return;
    }
    let epoch = state.nodes.get(&node).map_or(0, |node| node.value.epoch);
    let was_left = state.meta.level >= 2 && lease.value.verdict.is_some() && part.epoch + 1 < epoch;
    if part.state == PartState::Held && !fence_new && !was_left {
        report::advance_part(state, token, node, PartState::Held);
        return give_up_restored(state, ctx, token);
    }
    let text = format!("{} registered without the attempt", state.node_name(node));
    // An earlier verdict stands, unless it is FAILED.
    let _ = state.decide(ctx, token, Ruling::new(VerdictKind::Lost, text).on(node));
}

fn find_orphans(state: &mut State, ctx: &mut Ctx<'_>, register: &RegisterNode, id: NodeId) {
    let (Some(node), Some(alloc)) = (state.nodes.get(&id), state.allocs.get(&id)) else { return };
    let slot_of: BTreeMap<GpuUuid, usize> =
        node.value.gpus.iter().take(MAX_GPUS).enumerate().map(|(slot, gpu)| (gpu.uuid, slot)).collect();
    let held =
        alloc.holders.keys().filter(|slot| usize::from(**slot) < MAX_GPUS).fold(0u128, |mask, slot| mask | 1 << slot);
    let mut taken = held;
    let mut devices_free = state.count_alloc(id, &alloc.leases, Vec::new()).unwrap_or_default().devices_free;
    let mut orphans: BTreeMap<Token, Orphan> = BTreeMap::new();
    for part in register.running.iter().filter(|part| alloc.leases.binary_search(&part.token).is_err()) {
        let slots = part.gpus.iter().filter_map(|uuid| slot_of.get(uuid));
        let gpus = slots.fold(0u128, |mask, slot| mask | 1 << slot) & !taken;
        // Orphans may share a GPU with each other and with leases. Each blocks all of it until it is gone.
        if state.meta.level < 3 {
            taken |= gpus;
        }
        let devices = part.devices.common(&devices_free);
        devices_free.take(&devices);
        orphans.entry(part.token).or_insert(Orphan { token: part.token, job: part.job, gpus, devices });
    }
    state.set_orphans(ctx, id, orphans.into_values().collect());
}

impl State {
    /// Replaces the node's orphans, and updates the holds of the jobs concerned.
    pub(crate) fn set_orphans(&mut self, ctx: &mut Ctx<'_>, node: NodeId, orphans: Vec<Orphan>) {
        let Some(alloc) = self.allocs.get(&node) else { return };
        let tokens = alloc.leases.clone();
        let mut jobs = BTreeSet::new();
        for old in alloc.orphans.clone() {
            self.index.orphans.remove(&(old.job, node, old.token));
            jobs.insert(old.job);
        }
        for new in &orphans {
            self.index.orphans.insert((new.job, node, new.token));
            jobs.insert(new.job);
        }
        if jobs.is_empty() {
            return;
        }
        if let Some(alloc) = self.count_alloc(node, &tokens, orphans) {
            self.allocs.insert(node, alloc);
        }
        for job in jobs {
            let hold = self.has_orphan(job);
            if self.jobs.get(&job).is_some_and(|job| job.value.ended.is_none() && job.value.holds.orphan != hold) {
                self.change_job(ctx, job, |state, _| {
                    state.jobs.update(&job, |job| job.value.holds.orphan = hold);
                });
            }
        }
    }

    pub(crate) fn has_orphan(&self, job: JobId) -> bool {
        let orphans = &self.index.orphans;
        !orphans.is_empty() && orphans.get_next(&(job, NodeId(0), Token(0))).is_some_and(|orphan| orphan.0 == job)
    }
}
