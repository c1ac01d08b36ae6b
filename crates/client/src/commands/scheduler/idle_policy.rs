//! The idle reclaim options that `ares policy` and `ares tenant` share.

use api_model::view::spelled;
use proto::v1;

use crate::exit::Failure;
use crate::values::{listed, with_unit_ms};

#[derive(Debug, clap::Args)]
pub(super) struct IdleArgs {
    /// Action on jobs with idle GPUs. `preempt` warns, then preempts and holds a job if a waiting job would start on its
    /// GPUs; `dry-run` only records that in the audit log; `inherit` clears all idle settings
    #[arg(long, value_name = "MODE", value_parser = ["off", "dry-run", "warn", "preempt", "inherit"])]
    idle: Option<String>,
    /// Warn once a job's GPUs have been idle for this long [default: 30m]
    #[arg(long, value_name = "TIME")]
    idle_window: Option<String>,
    /// Time from the warning until an idle job can be preempted [default: 30m]
    #[arg(long, value_name = "TIME")]
    idle_grace: Option<String>,
    /// A job is idle if its busiest GPU averages less than this utilization [default: 1]
    #[arg(long, value_name = "PERCENT")]
    idle_threshold: Option<u32>,
    /// Comma-separated priority classes whose jobs may stay idle, such as services; "" for none
    #[arg(long, value_name = "CLASSES")]
    idle_exempt: Option<String>,
}

impl IdleArgs {
    pub fn into_change(self) -> Result<Option<v1::IdlePolicyChange>, Failure> {
        let change = v1::IdlePolicyChange {
            mode: self.idle,
            reset: false,
            window_ms: self.idle_window.map(|text| with_unit_ms("--idle-window", &text)).transpose()?,
            grace_ms: self.idle_grace.map(|text| with_unit_ms("--idle-grace", &text)).transpose()?,
            threshold_pct: self.idle_threshold,
            exempt_classes: self.idle_exempt.map(|names| v1::Names { names: listed(&names) }),
        };
        Ok((change != v1::IdlePolicyChange::default()).then_some(change))
    }
}

pub(super) fn describe(policy: Option<&v1::IdlePolicy>) -> String {
    let Some(policy) = policy.filter(|policy| policy.mode != "off") else { return "no action".to_owned() };
    let mut text = format!("warn after {} below {}%", spelled(policy.window_ms), policy.threshold_pct);
    if policy.mode != "warn" {
        text += &format!(", preempt {} later", spelled(policy.grace_ms));
    }
    if policy.mode == "dry-run" {
        text += " (dry run)";
    }
    if !policy.exempt_classes.is_empty() {
        text += &format!("; exempt: {}", policy.exempt_classes.join(", "));
    }
    text
}
