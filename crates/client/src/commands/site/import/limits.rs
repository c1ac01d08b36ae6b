//! Reads the limits of an account, a user or a QOS, in the terms of rules.

use std::collections::BTreeMap;

use api_model::view::spelled;
use serde_json::{Value, json};

use super::record::{Record, Setting};
use super::values;
use crate::values::spelled_mib;

/// What a limit applies to: one job, or the sum over several.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Bound {
    Min,
    Max,
    PerUser,
    PerTenant,
    Total,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Quantity {
    Gpus,
    GpusOfType(String),
    Cores,
    Mem,
    Nodes,
    Time,
    GpuTime,
    Tasks,
    Jobs,
    Pending,
}

/// In Slurm, a level overrides only the same limit of another level.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Limit {
    pub bound: Bound,
    pub quantity: Quantity,
}

/// The amount of each limit, and the setting that gives it.
pub(super) type Limits<'a> = BTreeMap<Limit, (u64, &'a Setting)>;

/// Later lines override earlier ones. `-1` clears a line's own limit, and so overrides nothing.
pub(super) fn read<'a>(records: &[&'a Record]) -> Limits<'a> {
    let mut limits = Limits::new();
    for setting in records.iter().flat_map(|record| &record.settings) {
        if let Some(limit) = Limit::of(setting)
            && let Some(amount) = limit.quantity.read(setting)
        {
            limits.insert(limit, (amount, setting));
        }
    }
    limits
}

impl Limit {
    /// `None` if the setting is not a limit that rules have.
    pub fn of(setting: &Setting) -> Option<Self> {
        let (key, resource) = setting.id.split_once('/').unwrap_or((&setting.id, ""));
        let (bound, quantity) = match key {
            "mintres" => (Bound::Min, Quantity::of_resource(resource)?),
            "maxtres" => (Bound::Max, Quantity::of_resource(resource)?),
            "maxwall" => (Bound::Max, Quantity::Time),
            "maxtresmins" if resource == "gres/gpu" => (Bound::Max, Quantity::GpuTime),
            "maxtrespu" => (Bound::PerUser, Quantity::of_resource(resource)?),
            "maxjobspu" | "maxjobs" => (Bound::PerUser, Quantity::Jobs),
            "maxsubmitpu" | "maxsubmit" => (Bound::PerUser, Quantity::Pending),
            "maxtrespa" => (Bound::PerTenant, Quantity::of_resource(resource)?),
            "maxjobspa" => (Bound::PerTenant, Quantity::Jobs),
            "maxsubmitpa" => (Bound::PerTenant, Quantity::Pending),
            "grptres" => (Bound::Total, Quantity::of_resource(resource)?),
            "grpjobs" => (Bound::Total, Quantity::Jobs),
            "grpsubmit" => (Bound::Total, Quantity::Pending),
            _ => return None,
        };
        if bound.is_cap() && quantity == Quantity::Nodes {
            return None;
        }
        Some(Self { bound, quantity })
    }

    pub fn with_bound(&self, bound: Bound) -> Self {
        Self { bound, quantity: self.quantity.clone() }
    }
}

impl Bound {
    pub fn is_cap(self) -> bool {
        !matches!(self, Self::Min | Self::Max)
    }

    pub fn key(self) -> &'static str {
        match self {
            Self::Min | Self::Max => "require",
            Self::PerUser => "per-user",
            Self::PerTenant => "per-tenant",
            Self::Total => "total",
        }
    }
}

impl Quantity {
    fn of_resource(resource: &str) -> Option<Self> {
        match resource {
            "gres/gpu" => Some(Self::Gpus),
            "cpu" => Some(Self::Cores),
            "mem" => Some(Self::Mem),
            "node" => Some(Self::Nodes),
            _ => resource.strip_prefix("gres/gpu:").map(|gpu_type| Self::GpusOfType(gpu_type.to_owned())),
        }
    }

    /// In MiB, in milliseconds, or as a count.
    pub fn read(&self, setting: &Setting) -> Option<u64> {
        match self {
            Self::Mem => values::memory_mib(setting),
            Self::Time => values::above_zero(setting, values::time_ms(setting)),
            Self::GpuTime => values::above_zero(setting, values::count(setting)).map(|it| it * values::MINUTE_MS),
            _ => values::count(setting),
        }
    }

    pub fn key(&self) -> &'static str {
        match self {
            Self::Gpus => "gpus",
            Self::GpusOfType(_) => "types",
            Self::Cores => "cores",
            Self::Mem => "mem",
            Self::Nodes => "nodes",
            Self::Time => "time-limit",
            Self::GpuTime => "gpu-time",
            Self::Tasks => "tasks",
            Self::Jobs => "jobs",
            Self::Pending => "pending",
        }
    }

    pub fn to_text(&self, amount: u64) -> String {
        match self {
            Self::Mem => spelled_mib(amount),
            Self::Time | Self::GpuTime => spelled(amount),
            _ => amount.to_string(),
        }
    }

    pub fn to_value(&self, amount: u64) -> Value {
        match self {
            Self::Mem | Self::Time | Self::GpuTime => json!(self.to_text(amount)),
            _ => json!(amount),
        }
    }

    /// How Ares counts it differently, as the end of a note.
    pub fn remark(&self) -> &'static str {
        if *self == Self::Pending { ", which does not count running jobs" } else { "" }
    }
}
