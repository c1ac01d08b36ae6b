//! Describes the idle reclaim settings of `ares policy` and `ares tenant`.

use api_model::view::spelled;
use proto::v1;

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
