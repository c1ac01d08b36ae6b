//! The control groups that brief tasks of an array have one after the other.

use std::fs::File;

use crate::shim::gauge::Gauge;
use crate::shim::limits;
use crate::shim::record::{Group, Limits, Resource, Spec};

/// A group goes to the next task only if it never held more: what is left in it counts for that task, too.
const SMALL: u64 = 16 << 20;
/// The same as a part of the task's limit.
const PART: u64 = 32;

/// They are removed when this is dropped.
pub(super) struct Groups {
    /// Of their first task, whose name they have.
    limits: Limits,
    cpus: Vec<u32>,
    pub(super) held: Vec<Group>,
    /// By which a process enters them.
    pub(super) files: Vec<File>,
    pub(super) gauge: Gauge,
}

impl Groups {
    pub(super) fn new(spec: &Spec) -> Self {
        let held = limits::set_up(&spec.limits, &spec.cpus);
        let (files, gauge) = (limits::files_to_enter(&held), Gauge::new(spec.limits.mem_mib, &held));
        Self { limits: spec.limits.clone(), cpus: spec.cpus.clone(), held, files, gauge }
    }

    /// Makes them those of another task, and puts them into its order. False = it needs others.
    pub(super) fn pass_to(&mut self, spec: &mut Spec) -> bool {
        let (ours, theirs) = (&self.limits, &spec.limits);
        if (ours.mem_mib, &ours.devices, self.cpus.is_empty())
            != (theirs.mem_mib, &theirs.devices, spec.cpus.is_empty())
        {
            return false;
        }
        if self.cpus != spec.cpus {
            self.cpus.clone_from(&spec.cpus);
            let mut of_cores = self.held.iter().filter(|group| group.of == Resource::Cores);
            if of_cores.any(|group| limits::hold(group, ours, &spec.cpus).is_err()) {
                return false;
            }
        }
        spec.limits.groups.clone_from(&ours.groups);
        true
    }

    pub(super) fn holds(&self, of: Resource) -> bool {
        self.held.iter().any(|group| group.of == of)
    }

    /// Whether another task may have them.
    pub(super) fn are_as_new(&self) -> bool {
        let limit = Some(self.limits.mem_mib.saturating_mul(1 << 20)).filter(|limit| *limit > 0);
        let small = limit.map_or(SMALL, |limit| SMALL.min(limit / PART));
        !self.holds(Resource::Memory) || self.gauge.most().is_some_and(|most| most <= small)
    }

    /// Leaves them to the task that is in them.
    pub(super) fn leave(mut self) -> Vec<Group> {
        self.limits.groups.clear();
        std::mem::take(&mut self.held)
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        limits::dissolve(&limits::paths(&self.limits, &self.cpus));
    }
}
