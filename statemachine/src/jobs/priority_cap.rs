//! The site's `max_priority`, which keeps users from moving their own jobs ahead by a priority or a nice value.

use crate::command::{Code, Rejection};
use crate::spec::{JobOptions, JobSpec};
use crate::state::State;

impl State {
    /// The highest priority that the caller may give a job. From level 6, operators are exempt.
    pub fn priority_cap(&self, is_operator: bool) -> Option<i32> {
        self.meta.settings.planning.max_priority.filter(|_| !is_operator || self.meta.level < 6)
    }

    /// Checks the number that a caller gives a job instead of a class. From level 6, 0 passes even a negative cap: it
    /// is what a job has that names no priority.
    pub(crate) fn check_own_priority(&self, is_operator: bool, priority: i32) -> Result<(), Rejection> {
        let is_named = priority != 0 || self.meta.level < 6;
        let Some(most) = self.priority_cap(is_operator).filter(|most| is_named && priority > *most) else {
            return Ok(());
        };
        let detail = format!("priority is {priority}, the limit without a priority class is {most}");
        Err(Rejection::new(Code::PriorityDenied, detail))
    }

    /// A cap of 0 lets nobody move ahead, so where the default class is below 0, that class's value is the cap.
    pub(crate) fn check_above_default_class(
        &self,
        is_operator: bool,
        priority: i32,
        value: i32,
    ) -> Result<(), Rejection> {
        if self.meta.level < 7 || self.priority_cap(is_operator) != Some(0) || priority == 0 || priority <= value {
            return Ok(());
        }
        let detail = format!("priority is {priority}, the limit is that of the default class, {value}");
        Err(Rejection::new(Code::PriorityDenied, detail))
    }

    /// Whether a negative nice value from this caller counts as 0.
    pub fn ignores_negative_nice(&self, is_operator: bool) -> bool {
        self.meta.level >= 6 && self.priority_cap(is_operator).is_some()
    }

    /// The nice value that a job gets for the caller's request.
    pub(crate) fn allowed_nice(&self, is_operator: bool, nice: i16) -> i16 {
        if self.ignores_negative_nice(is_operator) { nice.max(0) } else { nice }
    }

    /// Gives a new job the nice value that its submitter is allowed.
    pub(crate) fn cap_nice(&self, is_operator: bool, spec: &mut JobSpec) {
        let allowed = self.allowed_nice(is_operator, spec.nice());
        if allowed != spec.nice() {
            spec.terms.get_or_insert_default().nice = allowed;
            spec.terms.take_if(|terms| **terms == JobOptions::default());
        }
    }
}
