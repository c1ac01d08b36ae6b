//! Messages as JSON, as `-o json` printed them in 0.2.0. Frozen: later fields are not added. Keys are lower_snake, enums
//! UPPER, times RFC 3339 UTC, tokens decimal strings.

#![allow(deprecated)]

use serde_json::Value;

mod clock;
mod cluster;
mod federation;
mod items;
mod job;
mod keys;
mod machine;
mod report;
mod tenant;
mod usage;
mod why;

pub use clock::Clock;
pub use cluster::{member, replica_level, status, verified};
pub use federation::{known_cluster, start_elsewhere};
pub use items::item_line;
pub use job::{Ran, gpu_ms, gpus, job, job_that_ran, part, run_ms};
pub use keys::{key_event, key_value, validated};
pub use machine::{link_word, links, node};
pub use report::{
    idle_job, idle_report, is_promise_kept, service_report, tenant_service, usage_key, usage_name, usage_report,
    usage_row,
};
pub use tenant::{license, partition, policy, priority, reservation, reservation_state, tenant};
pub use usage::job_usage;
pub use why::{submitted, why};

/// RFC 3339 in UTC; empty for zero.
pub fn time(unix_ms: i64) -> String {
    if unix_ms == 0 {
        return String::new();
    }
    jiff::Timestamp::from_millisecond(unix_ms).map(|at| at.to_string()).unwrap_or_default()
}

/// `7d12h`, `90m`: a duration in the form that options accept.
pub fn spelled(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
    let mut left = ms;
    let part = |(unit, name): (u64, &str)| {
        let count = left / unit;
        left %= unit;
        (count > 0).then(|| format!("{count}{name}"))
    };
    let text: String = UNITS.into_iter().filter_map(part).collect();
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// The same for a duration that 0 turns off.
pub fn or_never(ms: u64) -> String {
    if ms == 0 { "never".to_owned() } else { spelled(ms) }
}

fn token(token: u64) -> Value {
    if token == 0 { Value::Null } else { Value::String(token.to_string()) }
}

fn none_if_empty(text: &str) -> Value {
    if text.is_empty() { Value::Null } else { Value::String(text.to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn job_node_and_tenant_json_keeps_its_released_keys() {
        let job = job(&v1::Job { id: 17, token: 1 << 60, ..Default::default() });
        assert_eq!(job["id"], 17);
        assert_eq!(job["token"], "1152921504606846976");
        assert_eq!(node(&v1::Node { name: "n1".into(), ..Default::default() })["name"], "n1");
        assert_eq!(tenant(&v1::Tenant { weight: 3, ..Default::default() })["weight"], 3);
    }

    #[test]
    fn json_times_use_rfc_3339_and_durations_use_unit_suffixes() {
        assert_eq!([time(0), time(1_000)], ["", "1970-01-01T00:00:01Z"]);
        assert_eq!([spelled(5_400_000), or_never(0)], ["1h30m", "never"]);
    }
}
