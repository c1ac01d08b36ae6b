//! The idle reclaim settings that tenants and the policy share. HTTP has them as one nested object.

use proto::v1;

use super::field::Field::{List, Text, U32, U64};
use super::{Setting, Settings, Syntax};

pub(super) trait HasIdlePolicy: Settings {
    fn idle(&mut self) -> &mut v1::IdlePolicyChange;
}

pub(super) fn rows<R: HasIdlePolicy>() -> Vec<Setting<R>> {
    vec![
        Setting::<R>::new("--idle", Syntax::Word, |it| Text(&mut it.idle().mode))
            .help(
                "MODE",
                "Action on jobs with idle GPUs. `preempt` warns, then preempts and holds a job if a waiting job \
                     would start on its GPUs; `dry-run` only records that in the audit log; `inherit` clears all \
                     idle settings",
            )
            .with_arg(|arg| arg.value_parser(["off", "dry-run", "warn", "preempt", "inherit"])),
        Setting::<R>::new("--idle-window", Syntax::TimeWithUnit, |it| U64(&mut it.idle().window_ms))
            .help("TIME", "Warn once a job's GPUs have been idle for this long [default: 30m]"),
        Setting::<R>::new("--idle-grace", Syntax::TimeWithUnit, |it| U64(&mut it.idle().grace_ms))
            .help("TIME", "Time from the warning until an idle job can be preempted [default: 30m]"),
        Setting::<R>::new("--idle-threshold", Syntax::Number, |it| U32(&mut it.idle().threshold_pct))
            .help("PERCENT", "A job is idle if its busiest GPU averages less than this utilization [default: 1]"),
        Setting::<R>::new("--idle-exempt", Syntax::Names, |it| List(&mut it.idle().exempt_classes)).help(
            "CLASSES",
            "Comma-separated priority classes whose jobs may stay idle, such as services; \"\" for none",
        ),
    ]
}
