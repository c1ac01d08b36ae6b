//! Samples of idle reclaim.

use super::Golden;
use super::samples::lease;
use crate::command::{SetPolicy, SetTenant};
use crate::record::*;

pub(super) fn records(golden: &mut Golden) {
    let policy = IdlePolicy {
        mode: Some(IdleMode::Preempt),
        window_ms: Some(70_000),
        grace_ms: Some(80_000),
        threshold_pct: Some(5),
        exempt_classes: Some(vec!["service".into()]),
    };
    let warning = IdleWarning { clock_ms: 300, wall_ms: 301, rule: IdlePolicy::resolve(&[&policy]).0 };
    golden.record("lease.idle", &Lease { idle_warning: Some(warning.into()), ..lease(LeasePhase::Running) });
    golden.record("idle_modes", &IdleMode::ALL);
    let change = Some(Box::new(IdlePolicyChange { reset: true, set: policy.clone() }));
    golden.record("set_policy.idle", &SetPolicy { idle: change.clone(), ..SetPolicy::default() });
    golden.record("set_tenant.idle", &SetTenant { idle: change, ..SetTenant::default() });
    golden.record("tenant_policy.idle", &Policy { idle: policy.clone(), ..Policy::default() });
    let mut meta = Meta::default();
    meta.settings.planning.idle = policy;
    golden.record("meta.idle", &meta);
}
