//! Samples of stall detection.

use super::*;
use crate::record::nodes::selector::Selector;
use crate::settings::StallDefaults;
use crate::spec::{JobOptions, StallLimits};

pub(super) fn records(golden: &mut Golden) {
    let limits = StallLimits { timeout_ms: 600_000, startup_ms: 70_000 };
    golden.record("options.stall", &JobOptions { stall: limits, ..JobOptions::default() });
    golden.record("selector.activity_reports", &Selector { activity_reports: true, ..Selector::default() });
    golden.record("selector.stated_progress", &Selector { stated_progress: true, ..Selector::default() });
    let consumed = Consumption { stalled: true, ..Consumption::default() };
    golden.record(
        "lease.stalled",
        &Lease { stalled_since_wall_ms: 300, consumed: consumed.clone(), ..lease(LeasePhase::Running) },
    );
    golden.record("cause.stalled", &EndCause::Stalled);
    golden.record("stall.flags", &vec![StallChange::Flag { silent_ms: 300 }, StallChange::Clear]);
    golden.record("stall.in_outage", &StallChange::EndInOutage { silent_ms: 300 });
    let evidence = Some(Evidence { finding: Finding::SharedStall, rank: 3 });
    golden.record("consumption.evidence", &Consumption { evidence, ..consumed });
    let set = SetPolicy { stall_timeout_ms: Some(600_000), stall_startup_ms: Some(0), ..SetPolicy::default() };
    golden.record("set_policy.stall", &set);
    let mut meta = Meta::default();
    meta.settings.planning.stall = StallDefaults { limits, first_job: JobId(300) };
    golden.record("meta.stall", &meta);
}
