//! Converts the idle policy between gRPC and the state machine.

use proto::v1;
use statemachine::record::{IdleMode, IdlePolicy, IdlePolicyChange};
use tonic::Status;

const INHERIT: &str = "inherit";

pub(super) fn from_proto(change: v1::IdlePolicyChange) -> Result<Box<IdlePolicyChange>, Status> {
    let parse = |name: &str| {
        IdleMode::ALL.into_iter().find(|mode| mode.name() == name).ok_or_else(|| {
            let expected = IdleMode::ALL.map(IdleMode::name).join(", ");
            proto::error::invalid_fields(&[("idle.mode".to_owned(), format!("must be {expected} or {INHERIT}"))])
        })
    };
    let reset = change.reset || change.mode.as_deref() == Some(INHERIT);
    let set = IdlePolicy {
        mode: change.mode.as_deref().filter(|mode| *mode != INHERIT).map(parse).transpose()?,
        window_ms: change.window_ms,
        grace_ms: change.grace_ms,
        threshold_pct: change.threshold_pct,
        exempt_classes: change.exempt_classes.map(|v1::Names { mut names }| {
            names.sort();
            names.dedup();
            names
        }),
    };
    Ok(Box::new(IdlePolicyChange { reset, set }))
}

/// The effective policy, from a chain with the nearest policy first.
pub(super) fn to_proto(chain: &[&IdlePolicy]) -> v1::IdlePolicy {
    let (rule, exempt) = IdlePolicy::resolve(chain);
    let fields = chain.first().into_iter().flat_map(|own| {
        [
            ("mode", own.mode.is_none()),
            ("window_ms", own.window_ms.is_none()),
            ("grace_ms", own.grace_ms.is_none()),
            ("threshold_pct", own.threshold_pct.is_none()),
            ("exempt_classes", own.exempt_classes.is_none()),
        ]
    });
    v1::IdlePolicy {
        inherited: fields.filter(|(_, is_inherited)| *is_inherited).map(|(name, _)| name.to_owned()).collect(),
        mode: rule.mode.name().to_owned(),
        window_ms: rule.window_ms,
        grace_ms: rule.grace_ms,
        threshold_pct: rule.threshold_pct,
        exempt_classes: exempt.to_vec(),
    }
}

pub(super) fn change_to_proto(change: &IdlePolicyChange) -> v1::IdlePolicyChange {
    let IdlePolicy { mode, window_ms, grace_ms, threshold_pct, exempt_classes } = change.set.clone();
    let mode = mode.map(|mode| mode.name().to_owned());
    let exempt_classes = exempt_classes.map(|names| v1::Names { names });
    v1::IdlePolicyChange { mode, window_ms, grace_ms, threshold_pct, exempt_classes, reset: change.reset }
}
