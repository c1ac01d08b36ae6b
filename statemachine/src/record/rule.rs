//! A site's rules, and what a job records of them. `rules` evaluates them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    pub name: String,
    pub when: Condition,
    /// An empty one excepts no job.
    pub unless: Condition,
    /// Sorted, with at most one of each variant.
    pub defaults: Vec<DefaultValue>,
    pub require: Condition,
    /// Has no empty cap.
    pub caps: BTreeMap<Scope, Cap>,
    /// The site's own words, for refusals and reasons.
    pub message: String,
    /// It stands for a cap of another rule, and is no part of the site's file.
    pub is_derived: bool,
}

/// All criteria must hold. In a rule that is not derived, they are sorted, with at most one for each key.
pub type Condition = Vec<Criterion>;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Criterion {
    OneOf(Attribute, Vec<String>),
    Within(Quantity, Bounds),
    /// What the user must state: a key of [`Field`], or `label.NAME`.
    Given(Vec<String>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Attribute {
    User,
    Tenant,
    Partition,
    Class,
    GpuType,
    Kind,
}

/// Memory is in MiB and time in ms. Cores and memory are those of all nodes together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Quantity {
    Gpus,
    Nodes,
    Cores,
    Mem,
    CoresPerGpu,
    MemPerGpu,
    TimeLimit,
    GpuTime,
    Tasks,
}

/// An inclusive range. The default has no bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Bounds {
    pub least: u64,
    pub most: u64,
}

impl Default for Bounds {
    fn default() -> Self {
        Self::ANY
    }
}

impl Bounds {
    pub const ANY: Self = Self { least: 0, most: u64::MAX };

    pub fn exactly(value: u64) -> Self {
        Self { least: value, most: value }
    }

    pub fn at_most(most: u64) -> Self {
        Self { least: 0, most }
    }

    pub fn contains(self, other: Self) -> bool {
        self.least <= other.least && other.most <= self.most
    }

    pub fn overlaps(self, other: Self) -> bool {
        self.least <= other.most && other.least <= self.most
    }

    pub fn intersection(self, other: Self) -> Self {
        Self { least: self.least.max(other.least), most: self.most.min(other.most) }
    }

    /// The smallest range that contains both.
    pub fn hull(self, other: Self) -> Self {
        Self { least: self.least.min(other.least), most: self.most.max(other.most) }
    }

    pub fn times(self, factor: u64) -> Self {
        Self { least: self.least.saturating_mul(factor), most: self.most.saturating_mul(factor) }
    }

    /// The nearest value in the range. If rules contradict each other and leave it empty, the upper bound wins.
    pub fn nearest_to(self, value: u64) -> u64 {
        value.max(self.least).min(self.most)
    }
}

/// Of two values for one field, the later variant is preferred where it applies.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DefaultValue {
    Partition(String),
    Class(String),
    GpuTypes(Vec<String>),
    TimeLimitMs(u64),
    CoresPerRank(u64),
    CoresPerGpu(u64),
    MemMibPerRank(u64),
    MemMibPerCore(u64),
    MemMibPerGpu(u64),
}

/// The fields of a job that rules fill, in the order in which they do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    Partition,
    Class,
    GpuType,
    TimeLimit,
    Cores,
    Mem,
}

impl DefaultValue {
    pub fn field(&self) -> Field {
        match self {
            Self::Partition(_) => Field::Partition,
            Self::Class(_) => Field::Class,
            Self::GpuTypes(_) => Field::GpuType,
            Self::TimeLimitMs(_) => Field::TimeLimit,
            Self::CoresPerRank(_) | Self::CoresPerGpu(_) => Field::Cores,
            Self::MemMibPerRank(_) | Self::MemMibPerCore(_) | Self::MemMibPerGpu(_) => Field::Mem,
        }
    }
}

/// Whose jobs a cap counts together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    PerUser,
    PerTenant,
    Total,
}

/// Absent = no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cap {
    pub gpus: Option<u64>,
    /// GPUs by the name of their type.
    pub types: BTreeMap<String, u64>,
    pub cores: Option<u64>,
    pub mem_mib: Option<u64>,
    pub jobs: Option<u64>,
    pub pending: Option<u64>,
}

/// Rules by their positions in `State::rules`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RuleSet([u64; vocabulary::rules::MAX_RULES / 64]);

impl RuleSet {
    pub fn insert(&mut self, position: u32) {
        if let Some(word) = self.0.get_mut((position / 64) as usize) {
            *word |= 1 << (position % 64);
        }
    }

    pub fn is_empty(self) -> bool {
        self == Self::default()
    }

    pub fn iter(self) -> impl Iterator<Item = u32> {
        (0..).zip(self.0).flat_map(|(nth, mut word): (u32, u64)| {
            std::iter::from_fn(move || {
                if word == 0 {
                    return None;
                }
                let bit = word.trailing_zeros();
                word &= word - 1;
                Some(nth * 64 + bit)
            })
        })
    }
}

/// What the site's rules mean for one job. The positions are kept current only until the job ends.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedRules {
    pub matched: RuleSet,
    /// Those of them that have a cap.
    pub capped: RuleSet,
    pub defaults: Vec<GivenDefault>,
}

/// A value that the job's user left open.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GivenDefault {
    pub value: DefaultValue,
    /// Such as `rule debug` or `tenant vision`.
    pub source: String,
}

/// The cores and memory that a job may get for each GPU, where it requests none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PerGpu {
    pub cores: Bounds,
    pub mem_mib: Bounds,
}
