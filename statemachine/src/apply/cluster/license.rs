//! SetLicense: how many of a license the cluster has; and what a submission's `--device` names.
//!
//! SetLicense refuses INVALID_SPEC, LIMIT, CONFLICT (machines have devices of this name) and NOT_FOUND (there is no
//! such license to forget). It changes no key. Running jobs keep what they hold.

use std::collections::BTreeSet;

use vocabulary::Cause;

use crate::apply::interning::is_slug;
use crate::command::context::DONE;
use crate::command::{Code, Rejection, Reply};
use crate::record::{Counts, License};
use crate::spec::JobSpec;
use crate::state::State;

const MAX_LICENSES: usize = 64;
/// Names that a refusal lists.
const MAX_LISTED_NAMES: usize = 20;

pub(crate) fn set(state: &mut State, name: &str, count: u32) -> Result<Reply, Rejection> {
    let is_known = state.meta.licenses.contains_key(name);
    let refuse = |code, detail: String| Err(Rejection::new(code, detail));
    if !is_slug(name) {
        return refuse(Code::InvalidSpec, "a license's name must be 1 to 64 of a-z 0-9 . _ -".into());
    }
    if count == 0 && !is_known {
        return refuse(Code::NotFound, format!("there is no license {name:?}"));
    }
    if !is_known && is_device(state, name) {
        return refuse(Code::Conflict, format!("{name:?} is already the name of a device type"));
    }
    if !is_known && state.meta.licenses.len() >= MAX_LICENSES {
        return refuse(Code::Limit, format!("there are {MAX_LICENSES} licenses, the limit"));
    }
    if count == 0 {
        state.meta.licenses.remove(name);
    } else {
        let held = state.licenses_held(name);
        state.meta.licenses.insert(name.to_owned(), License { count, held });
    }
    state.meta.policy = state.meta.policy.saturating_add(1);
    DONE
}

fn is_device(state: &State, name: &str) -> bool {
    state.nodes.iter().any(|(_, node)| node.value.devices.count(name) > 0)
}

/// Separates licenses from node devices, which a submission lists together. Refuses NOT_FOUND for any other name.
pub(crate) fn split_licenses_from_devices(state: &State, spec: &mut JobSpec) -> Result<(), Rejection> {
    let Some(nodes) = spec.shape.node_selector.as_mut().filter(|nodes| !nodes.devices.is_empty()) else {
        return Ok(());
    };
    let requested = std::mem::take(&mut nodes.devices);
    let is_license = |(name, _): &(String, u32)| state.meta.licenses.contains_key(name);
    let (licenses, devices): (Counts, Counts) = requested.into_iter().partition(is_license);
    if let Some(name) = devices.keys().find(|name| !is_device(state, name)) {
        return Err(unknown(state, name));
    }
    nodes.devices = devices;
    if nodes.is_empty() {
        spec.shape.node_selector = None;
    }
    if !licenses.is_empty() {
        spec.terms.get_or_insert_default().licenses = licenses;
    }
    Ok(())
}

fn unknown(state: &State, name: &str) -> Rejection {
    let of_machines = state.nodes.iter().flat_map(|(_, node)| node.value.devices.iter().map(|(of, _)| of));
    let known: BTreeSet<&str> = of_machines.chain(state.meta.licenses.keys().map(String::as_str)).collect();
    let listed: Vec<&str> = known.into_iter().take(MAX_LISTED_NAMES).collect();
    let known = if listed.is_empty() { "none".to_owned() } else { listed.join(", ") };
    let name = crate::text::clip(name);
    let detail = format!("{name:?} is neither a device of a machine nor a license; known: {known}");
    let cause = Cause::UnknownDevice { name };
    Rejection::new(Code::NotFound, detail).with_cause(cause)
}
