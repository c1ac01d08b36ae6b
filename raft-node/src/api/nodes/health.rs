//! Converts agents' health reports into commands.
//!
//! The state stores one health value per GPU. In order of precedence, it comes from an operator's override, a *fault*,
//! or a transient condition (*trouble*). When an operator clears one of the first two, the condition that it masked
//! must be recorded again.

use proto::v1;
use statemachine::command::{Command, GpuHealthChange, NodeOut};
use statemachine::record::{Gpu, GpuCause, GpuHealth, Node, NodeAdmin, OutCause};
use statemachine::{NodeId, State, clip};
use tonic::Status;

use super::job_xids;
use crate::api::enum_names;
use crate::api::requests::{FieldErrors, health};

/// Longest reason of a GPU, in characters.
const MAX_REASON_CHARS: usize = 256;
/// `ReportHealthRequest::unfit` of a node that can take work.
const FIT: &str = "OK";

/// The report's node, unless its agent has registered again.
fn machine<'a>(state: &'a State, report: &v1::ReportHealthRequest) -> Option<&'a Node> {
    state.nodes.get(&NodeId(report.node_id)).map(|node| &node.value).filter(|node| node.epoch == report.epoch)
}

/// Takes a node out of service while its agent reports that it can take no new work, and returns it afterwards. An
/// operator's decision stands; a timed break after failed launches does not, since the agent knows better.
pub fn fitness(state: &State, report: &v1::ReportHealthRequest) -> Option<Command> {
    fitness_after(state, &machine(state, report)?.admin, report)
}

/// Whether the agent reports that its node can take no new work.
pub(crate) fn is_unfit(report: &v1::ReportHealthRequest) -> bool {
    !report.unfit.is_empty() && report.unfit != FIT
}

fn fitness_after(state: &State, admin: &NodeAdmin, report: &v1::ReportHealthRequest) -> Option<Command> {
    let node = NodeId(report.node_id);
    if report.unfit == FIT && admin.is_unfit() {
        return Some(Command::NodeAdmin { node, out: None });
    }
    let is_news = match admin {
        NodeAdmin::Ready => true,
        NodeAdmin::Out { reason, back_ms, .. } => *back_ms > 0 || admin.is_unfit() && *reason != clip(&report.unfit),
    };
    if !is_news || !is_unfit(report) {
        return None;
    }
    let out = NodeOut { reason: report.unfit.clone(), evict_in_ms: None, cause: state.storable_cause(OutCause::Agent) };
    Some(Command::NodeAdmin { node, out: Some(out) })
}

/// The command that must follow an operator's resuming a node, if its agent still reports it as unfit.
pub(crate) fn behind_resume(state: &State, last: &v1::ReportHealthRequest) -> Option<Command> {
    machine(state, last).and_then(|_| fitness_after(state, &NodeAdmin::Ready, last))
}

/// The command that must follow an operator's release of a GPU, if it still has a transient condition.
pub(crate) fn behind_release(state: &State, last: &v1::ReportHealthRequest, slot: usize) -> Option<Command> {
    let gpus = &machine(state, last)?.gpus;
    gpus.get(slot).filter(|gpu| gpu.is_present())?;
    let troubles = changes(state, gpus, last, &last.troubles.as_ref()?.gpus, &mut FieldErrors::default());
    troubles.into_iter().find(|trouble| usize::from(trouble.slot) == slot).map(Command::GpuHealth)
}

/// One command per GPU change, so that each is accepted or rejected on its own. An agent's report never clears a fault,
/// since a restarted agent does not know of it.
pub fn of_gpus(state: &State, report: &v1::ReportHealthRequest) -> Result<Vec<Command>, Status> {
    let node = state.nodes.get(&NodeId(report.node_id)).map(|node| &node.value);
    let mut gpus = node.map(|node| node.gpus.clone()).unwrap_or_default();
    let mut fields = FieldErrors::default();
    let facts = changes(state, &gpus, report, &report.facts, &mut fields);
    let troubles = report.troubles.as_ref().map(|troubles| changes(state, &gpus, report, &troubles.gpus, &mut fields));
    fields.done(())?;
    let Some(node) = machine(state, report) else {
        // Let the state machine reject these with the proper error.
        return Ok(facts.into_iter().map(Command::GpuHealth).collect());
    };
    let facts: Vec<_> = facts.into_iter().map(|fact| job_xids::attribute(state, fact)).collect();
    let hidden = append_masked_faults(node, report, &facts);
    let mut all: Vec<_> = facts.into_iter().filter_map(|fact| apply_change(node, &mut gpus, fact)).collect();
    if let Some(troubles) = troubles {
        let now = |(slot, gpu): (u8, &Gpu)| {
            let had_one = matches!(gpu.health, GpuHealth::DrainWhenIdle | GpuHealth::Dirty);
            let trouble = troubles.iter().find(|trouble| trouble.slot == slot).cloned();
            trouble.or_else(|| had_one.then(|| sound(report, slot)))
        };
        let present: Vec<_> = (0..).zip(&gpus).filter(|(_, gpu)| gpu.is_present()).filter_map(now).collect();
        all.extend(present.into_iter().filter_map(|change| apply_change(node, &mut gpus, change)));
    }
    Ok(all.into_iter().map(Command::GpuHealth).chain(hidden).collect())
}

/// Appends faults of withheld GPUs to the operator's reason. They would otherwise be invisible, and a release clears
/// both.
fn append_masked_faults(node: &Node, report: &v1::ReportHealthRequest, facts: &[GpuHealthChange]) -> Vec<Command> {
    let added = |(slot, gpu): (u8, &Gpu)| {
        let before = node.withheld.get(&gpu.uuid)?;
        let is_fault = |fact: &&GpuHealthChange| {
            fact.slot == slot && matches!(severity(&changed(gpu, fact)), Severity::Error | Severity::Quarantine)
        };
        let add = |reason: String, fault: &GpuHealthChange| match reason.contains(&fault.reason) {
            true => reason,
            false => clip(&format!("{reason}; meanwhile {}", fault.reason)),
        };
        let reason = facts.iter().filter(is_fault).fold(before.clone(), add);
        (reason != *before).then(|| Command::GpuAdmin {
            node: NodeId(report.node_id),
            gpu: gpu.uuid,
            out: Some(reason),
            cause: node.withheld_causes.get(&gpu.uuid).copied(),
        })
    };
    (0..).zip(&node.gpus).filter_map(added).collect()
}

/// UUIDs of the node's GPUs that have no fault.
pub(super) fn without_fault(state: &State, report: &v1::ReportHealthRequest) -> Vec<String> {
    let gpus = machine(state, report).into_iter().flat_map(|node| &node.gpus);
    gpus.filter(|gpu| severity(gpu) == Severity::NoFault).map(enum_names::gpu_uuid).collect()
}

fn sound(report: &v1::ReportHealthRequest, slot: u8) -> GpuHealthChange {
    let (node, epoch) = (NodeId(report.node_id), report.epoch);
    GpuHealthChange {
        node,
        epoch,
        slot,
        health: GpuHealth::Ok,
        xid: 0,
        reason: String::new(),
        end_lease: false,
        cause: None,
    }
}

fn changes(
    state: &State,
    gpus: &[Gpu],
    report: &v1::ReportHealthRequest,
    facts: &[v1::GpuHealthFact],
    fields: &mut FieldErrors,
) -> Vec<GpuHealthChange> {
    let change = |fact: &v1::GpuHealthFact| {
        // Match by UUID: the state keeps a vanished GPU's slot, but an agent started later renumbers the rest.
        let uuid = enum_names::parse_gpu_uuid(&fact.gpu_uuid);
        let slot = gpus.iter().position(|gpu| Some(gpu.uuid) == uuid).map_or(fact.slot, |slot| slot as u32);
        GpuHealthChange {
            node: NodeId(report.node_id),
            epoch: report.epoch,
            slot: fields.narrow("facts.slot", slot, 127),
            health: health(&fact.health, fields),
            xid: fields.narrow("facts.xid", fact.xid, 65_535),
            reason: clip(&fact.reason.chars().take(MAX_REASON_CHARS).collect::<String>()),
            end_lease: fact.end_lease,
            cause: state.storable_cause(if fact.xid == 0 { GpuCause::Agent } else { GpuCause::Xid }),
        }
    };
    facts.iter().map(change).collect()
}

/// Applies a change to `gpus` unless it would lower the severity. Returns the change to propose, if any.
fn apply_change(node: &Node, gpus: &mut [Gpu], change: GpuHealthChange) -> Option<GpuHealthChange> {
    let Some(gpu) = gpus.get_mut(usize::from(change.slot)) else { return Some(change) };
    let reported = changed(gpu, &change);
    if severity(&reported) >= severity(gpu) || !gpu.is_present() {
        let is_news = reported.health != gpu.health || reported.xid != gpu.xid || reported.reason != gpu.reason;
        *gpu = reported;
        return (is_news || change.end_lease).then_some(change);
    }
    if node.withheld.contains_key(&gpu.uuid) {
        // The state machine preserves the operator's override.
        return change.end_lease.then_some(change);
    }
    if !change.end_lease {
        return None;
    }
    Some(GpuHealthChange {
        health: gpu.health,
        xid: gpu.xid,
        reason: gpu.reason.clone(),
        cause: gpu.recorded_cause,
        ..change
    })
}

fn changed(gpu: &Gpu, change: &GpuHealthChange) -> Gpu {
    Gpu { health: change.health, xid: change.xid, reason: change.reason.clone(), recorded_cause: change.cause, ..*gpu }
}

/// A GPU's health is replaced only by one that is at least as severe.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    NoFault,
    /// It gets no new job until it is reset.
    Error,
    Quarantine,
    Gone,
}

fn severity(gpu: &Gpu) -> Severity {
    match gpu.health {
        GpuHealth::Gone => Severity::Gone,
        GpuHealth::Quarantined => Severity::Quarantine,
        GpuHealth::DrainWhenIdle if gpu.is_faulty() => Severity::Error,
        GpuHealth::DrainWhenIdle | GpuHealth::Ok | GpuHealth::Dirty | GpuHealth::Unresponsive => Severity::NoFault,
    }
}
