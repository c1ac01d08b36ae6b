//! The checks of a submission that may run in another cluster.
//!
//! Refuses NOT_FOUND (a cluster) and INVALID_SPEC.

use crate::apply::interning::is_slug;
use crate::command::{Code, Rejection, SubmitJob};
use crate::federation::loans::MIN_RETURN_TIMEOUT_MS;
use crate::record::FederationPolicy;
use crate::spec::{HostResources, MAX_LIMIT_MS};
use crate::state::State;
use crate::text::clip;

/// Data sets of one job.
const MAX_DATA_SETS: usize = 16;

pub(crate) fn check(state: &State, submit: &SubmitJob) -> Result<(), Rejection> {
    let Some(policy) = submit.spec.federation_policy() else { return Ok(()) };
    let own = &state.meta.federation.name;
    if let Some(name) = policy.clusters.iter().find(|name| *name != own && !state.partners.contains(name)) {
        let known: Vec<&str> = state.partners.iter().map(|(name, _)| name.as_str()).collect();
        let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
        let detail = format!("abroad.clusters names {:?}, there is no such partner; known: {known}", clip(name));
        return Err(Rejection::new(Code::NotFound, detail));
    }
    match describe_invalid_setting(policy, submit) {
        Some(detail) => Err(Rejection::new(Code::InvalidSpec, detail)),
        None => Ok(()),
    }
}

fn describe_invalid_setting(policy: &FederationPolicy, submit: &SubmitJob) -> Option<String> {
    const SLUG: &str = "must be 1 to 64 of a-z 0-9 . _ -";
    if !policy.region.is_empty() && !is_slug(&policy.region) {
        return Some(format!("abroad.region is {:?}, {SLUG}", clip(&policy.region)));
    }
    if let Some(name) = policy.data.keys().find(|name| !is_slug(name)) {
        return Some(format!("abroad.data names {:?}, {SLUG}", clip(name)));
    }
    if policy.data.len() > MAX_DATA_SETS {
        return Some(format!("abroad.data names {} data sets, the limit is {MAX_DATA_SETS}", policy.data.len()));
    }
    let bound_ms = policy.return_after_ms;
    if bound_ms != 0 && !(MIN_RETURN_TIMEOUT_MS..=MAX_LIMIT_MS).contains(&bound_ms) {
        return Some(format!(
            "abroad.return_after_ms is {bound_ms}, must be {MIN_RETURN_TIMEOUT_MS} to {MAX_LIMIT_MS}"
        ));
    }
    let names_nodes = submit.spec.shape.node_selector.as_ref().is_some_and(|nodes| !nodes.only.is_empty());
    let local = [
        (names_nodes, "shape.nodelist"),
        (submit.spec.shape.host == HostResources::Whole, "whole nodes"),
        (!submit.spec.reservation().is_empty(), "a reservation"),
        (submit.spec.no_requeue(), "no_requeue"),
        (submit.spec.stall() != Default::default() || submit.body.progress.is_some(), "a stall setting"),
        (!submit.body.inputs.is_empty(), "inputs"),
        (!submit.body.persist.is_empty(), "a persistent directory"),
        (!submit.body.ready.is_empty(), "a readiness probe"),
        (submit.body.terminal, "a terminal"),
        (submit.body.input, "piped input"),
    ];
    let (_, what) = local.into_iter().find(|(is_used, _)| *is_used)?;
    Some(format!("a job with {what} runs in its own cluster alone"))
}
