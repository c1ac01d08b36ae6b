//! Puts into words what a job asks for, and which machines it selects (`--constraint`, `--nodelist`, `--exclude`,
//! `--device`).
//! `statemachine::nodes::fit` decides whether a machine is one of them.

use std::collections::BTreeSet;

use statemachine::nodes::selector::{Constraint, Selector};
use statemachine::record::Counts;
use statemachine::spec::{HostResources, Shape};
use statemachine::{GpuTypeId, State};

use super::reason::Requirements;

/// Maximum bytes of a selection in a reason.
const MAX_SELECTOR_TEXT_BYTES: usize = 200;

/// A gang's node-independent requirements. `allowed` is `Fleet::allowed`.
pub(crate) fn requirements_of(state: &State, shape: &Shape, allowed: Option<(u32, u32)>) -> Requirements {
    let (cores, mem_mib) = (shape.cores_per_rank.into(), shape.mem_mib_per_rank);
    let (types, within) = (type_names(state, &shape.gpu_types), shape.required_level());
    let (nodes, gpus, inside) = (shape.nodes.into(), shape.gpus_per_node(), String::new());
    let (share, whole_nodes) = (shape.share_request(), shape.host == HostResources::Whole);
    Requirements {
        machines: nodes,
        gpus,
        share,
        types,
        cores,
        mem_mib,
        whole_nodes,
        within,
        allowed,
        inside,
        cpu_job_share_ppm: None,
    }
}

pub(crate) fn type_names<'a>(state: &State, types: impl IntoIterator<Item = &'a GpuTypeId>) -> Vec<String> {
    types.into_iter().map(|gpu_type| state.gpu_type_name(*gpu_type).to_owned()).collect()
}

/// The selection in one line, cut where it is long.
pub(crate) fn describe_selector(selector: &Selector) -> String {
    let text = selector.to_string();
    if text.len() <= MAX_SELECTOR_TEXT_BYTES {
        return text;
    }
    format!("{}...", &text[..text.floor_char_boundary(MAX_SELECTOR_TEXT_BYTES)])
}

/// The nodes that the selector names and that no longer exist. Submission rejects unknown names, so they were removed.
pub(crate) fn removed_nodes(state: &State, selector: &Selector) -> Vec<String> {
    let is_there = |name: &str| state.index.node_by_name.get(name).is_some_and(|id| state.nodes.contains(id));
    selector.only.iter().filter(|name| !is_there(name)).map(|name| name.to_string()).collect()
}

/// Relaxed selectors: one without each option, then one without any. The job keeps its devices and its image.
pub(crate) fn relaxed_selectors(shape: &Shape) -> Vec<(String, Option<Box<Selector>>)> {
    let Some(selector) = shape.node_selector.as_ref() else { return Vec::new() };
    let least = Selector {
        account: selector.account.clone(),
        devices: selector.devices.clone(),
        containers: selector.containers,
        image_pins: selector.image_pins,
        activity_reports: selector.activity_reports,
        stated_progress: selector.stated_progress,
        checkpoints: selector.checkpoints,
        inputs: selector.inputs,
        task_inputs: selector.task_inputs,
        readiness: selector.readiness,
        server_nodes: selector.server_nodes.clone(),
        uploads: selector.uploads,
        persist: selector.persist,
        gpu_share: selector.gpu_share,
        things: selector.things.clone(),
        partitions: selector.partitions.clone(),
        ..Selector::default()
    };
    if **selector == least {
        return Vec::new();
    }
    let without = |option: &str, wider: Selector| {
        let changed = wider != **selector && wider != least;
        changed.then(|| (format!("no {option}"), Some(Box::new(wider))))
    };
    let parts = [
        without("--constraint", Selector { constraint: Constraint::default(), ..(**selector).clone() }),
        without("--nodelist", Selector { only: BTreeSet::new(), ..(**selector).clone() }),
        without("--exclude", Selector { without: BTreeSet::new(), ..(**selector).clone() }),
    ];
    let chosen = Selector { devices: Counts::new(), ..selector.user_specified() };
    let all = (format!("no {}", describe_selector(&chosen)), (!least.is_empty()).then(|| Box::new(least.clone())));
    parts.into_iter().flatten().chain([all]).collect()
}
