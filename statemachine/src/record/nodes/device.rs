//! Devices of nodes beside their GPUs, such as FPGAs, and the licenses of the whole cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Counts by device type or license name. Contains no zeros.
pub type Counts = BTreeMap<String, u32>;

/// A node's devices: a bit mask of device indices per type. Types without devices are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Devices(BTreeMap<String, u64>);

impl Devices {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Each type with its devices.
    pub fn iter(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().map(|(of, bits)| (of.as_str(), *bits))
    }

    /// The devices of this type.
    pub fn of_type(&self, of: &str) -> u64 {
        self.0.get(of).copied().unwrap_or(0)
    }

    pub fn count(&self, of: &str) -> u32 {
        self.of_type(of).count_ones()
    }

    pub fn counts(&self) -> Counts {
        self.iter().map(|(of, bits)| (of.to_owned(), bits.count_ones())).collect()
    }

    pub fn add(&mut self, more: &Self) {
        for (of, bits) in &more.0 {
            *self.0.entry(of.clone()).or_default() |= bits;
        }
    }

    pub fn take(&mut self, less: &Self) {
        self.0.retain(|of, bits| {
            *bits &= !less.of_type(of);
            *bits != 0
        });
    }

    /// The intersection of the two sets.
    pub fn common(&self, other: &Self) -> Self {
        self.iter().map(|(of, bits)| (of.to_owned(), bits & other.of_type(of))).collect()
    }
}

impl FromIterator<(String, u64)> for Devices {
    fn from_iter<T: IntoIterator<Item = (String, u64)>>(each: T) -> Self {
        Self(each.into_iter().filter(|(_, bits)| *bits != 0).collect())
    }
}

/// A node's linked devices: disjoint groups per type, each a bit mask. Devices of an omitted type are interchangeable.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceLinks(BTreeMap<String, Vec<u64>>);

impl DeviceLinks {
    /// Each type with its groups.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u64])> {
        self.0.iter().map(|(of, groups)| (of.as_str(), groups.as_slice()))
    }

    /// The groups of this type.
    pub fn of_type(&self, of: &str) -> &[u64] {
        self.0.get(of).map_or(&[], Vec::as_slice)
    }

    /// Whether the groups are disjoint and each consists of at least two of `devices`.
    pub fn are_groups_of(&self, devices: &Devices) -> bool {
        self.iter().all(|(of, groups)| {
            let rest = |left: u64, group: &u64| (group.count_ones() > 1 && group & !left == 0).then_some(left & !group);
            !groups.is_empty() && groups.iter().try_fold(devices.of_type(of), rest).is_some()
        })
    }

    /// For each type with groups, the largest number of `devices` in one group; at least 1.
    pub fn most_of(&self, devices: &Devices) -> Counts {
        let most = |(of, groups): (&str, &[u64])| {
            let counts = groups.iter().map(|group| (group & devices.of_type(of)).count_ones());
            (of.to_owned(), counts.fold(1, u32::max))
        };
        self.iter().map(most).collect()
    }
}

/// Collects (device type, group mask) pairs.
impl FromIterator<(String, u64)> for DeviceLinks {
    fn from_iter<T: IntoIterator<Item = (String, u64)>>(each: T) -> Self {
        let mut linked = Self::default();
        for (of, group) in each {
            linked.0.entry(of).or_default().push(group);
        }
        linked
    }
}

/// A cluster-wide counted resource that jobs hold while they run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct License {
    pub count: u32,
    /// How many were in use when `count` was set; running jobs keep theirs.
    pub held: u32,
}
