//! A service's options apart from its job: the flags of `ares service deploy`, and the same fields in JSON.

use std::str::FromStr;

use proto::v1;
use schemars::JsonSchema;
use serde::Deserialize;

use super::Input;
use super::defaults::{SERVICE_CONCURRENCY, SERVICE_IDLE_AFTER_MS, SERVICE_KEEP_WARM_MS};
use super::values::{MAX_DURATION_MS, at_least};
use crate::schema::request_conventions;
use crate::view::spelled;

/// How a service scales, and who may call it
#[derive(Clone, Debug, clap::Args, Deserialize, JsonSchema)]
#[group(skip)]
#[serde(default, deny_unknown_fields)]
#[schemars(transform = request_conventions)]
pub struct ServiceOptions {
    /// Number of instances: a count (2), or a range to scale within (0..4)
    #[arg(long, default_value = "0..1", value_name = "MIN..MAX")]
    #[schemars(description = "The range to scale within; by default from 0 to 1")]
    pub instances: InstanceRange,
    /// Concurrent requests per instance above which another instance starts
    #[arg(long, default_value_t = SERVICE_CONCURRENCY, value_name = "N", value_parser = at_least(1))]
    #[schemars(range(min = 1))]
    pub concurrency: u32,
    /// An instance that has been unneeded for this long yields to a waiting job
    #[arg(long, default_value = spelled(SERVICE_IDLE_AFTER_MS), value_name = "TIME")]
    #[serde(rename = "idle_after_ms")]
    #[schemars(range(min = 1_000, max = MAX_DURATION_MS))]
    pub idle_after: Input<u64>,
    /// An instance that has been unneeded for this long stops, even if no job is waiting
    #[arg(long, default_value = spelled(SERVICE_KEEP_WARM_MS), value_name = "TIME")]
    #[serde(rename = "keep_warm_ms")]
    #[schemars(range(min = 1_000, max = MAX_DURATION_MS))]
    pub keep_warm: Input<u64>,
    /// Stop the old instances before the new ones are ready, so that the rollout needs no spare GPUs
    #[arg(long)]
    pub recreate: bool,
    /// Also let the members of this tenant call the service
    #[arg(long, value_name = "TENANT")]
    pub allow_tenant: Option<String>,
}

impl Default for ServiceOptions {
    fn default() -> Self {
        Self {
            instances: InstanceRange { min: 0, max: 1 },
            concurrency: SERVICE_CONCURRENCY,
            idle_after: Input::Value(SERVICE_IDLE_AFTER_MS),
            keep_warm: Input::Value(SERVICE_KEEP_WARM_MS),
            recreate: false,
            allow_tenant: None,
        }
    }
}

impl ServiceOptions {
    /// # Panics
    /// If an [`Input`] from the command line has not been parsed.
    pub fn into_spec(self, name: String, job: v1::JobSpec) -> v1::ServiceSpec {
        let Self { instances, concurrency, idle_after, keep_warm, recreate, allow_tenant } = self;
        v1::ServiceSpec {
            name,
            job: Some(job),
            min_instances: instances.min,
            max_instances: instances.max,
            concurrency,
            idle_after_ms: idle_after.value(),
            keep_warm_ms: keep_warm.value(),
            recreate,
            allow_tenant: allow_tenant.unwrap_or_default(),
        }
    }
}

/// Both bounds are inclusive
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
pub struct InstanceRange {
    pub min: u32,
    #[schemars(range(min = 1))]
    pub max: u32,
}

impl FromStr for InstanceRange {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (min, max) = text.split_once("..").unwrap_or((text, text));
        match (min.parse(), max.parse()) {
            (Ok(min), Ok(max @ 1..)) if min <= max => Ok(Self { min, max }),
            _ => Err("expected a positive count such as 2, or an ascending range such as 0..4"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_are_a_count_or_a_range() {
        assert_eq!("2".parse(), Ok(InstanceRange { min: 2, max: 2 }));
        assert_eq!("0..4".parse(), Ok(InstanceRange { min: 0, max: 4 }));
        for text in ["", "0", "0..0", "3..2", "..2", "1..", "-1..2", "1-2", "1..2..3"] {
            assert!(text.parse::<InstanceRange>().is_err(), "{text}");
        }
    }
}
