//! Tracks the tasks of an array that have not started, and selects the next one.
//!
//! `Progress::begun` runs through the numbers, and steps over those that are cancelled or held. A held task that it has
//! passed stays in `held`, and moves to `released` when it may start. These come first, so the next task is always the
//! lowest that may start, and no start cuts a range in two.

use std::borrow::Cow;

use super::ranges::{TaskNumberRange, between, common, count, has, joined, merged, past, without};
use crate::record::*;

/// Ranges of held and of released tasks that an array keeps, together.
pub(crate) const MAX_HELD_RANGES: usize = 128;

impl Progress {
    /// Tasks that may still start, held ones too.
    pub fn left(&self, array: &Array) -> u32 {
        if self.rest.is_some() { 0 } else { self.unheld(array).saturating_add(count(&self.held)) }
    }

    /// Like `left`, but excludes individually held tasks.
    pub fn unheld(&self, array: &Array) -> u32 {
        if self.rest.is_some() { 0 } else { self.waiting_below(array.tasks()) }
    }

    /// Tasks are left, and each of them is held.
    pub fn has_only_held(&self, array: &Array) -> bool {
        self.rest.is_none() && !self.held.is_empty() && self.unheld(array) == 0
    }

    /// The task of this number was cancelled before it began, and never became a job.
    pub fn is_cancelled(&self, number: u32) -> bool {
        has(&self.cancelled, number)
    }

    /// The task of this number has not begun, and waits to be released.
    pub fn is_held(&self, number: u32) -> bool {
        self.rest.is_none() && has(&self.held, number)
    }

    /// The task of this number has not become a job.
    pub fn is_unstarted(&self, number: u32) -> bool {
        number >= self.begun || self.is_cancelled(number) || has(&self.held, number) || has(&self.released, number)
    }

    /// The tasks that have not become jobs, without those that were cancelled one by one.
    pub fn unstarted(&self, array: &Array) -> Vec<TaskNumberRange> {
        let ahead = without(&between(&[(0, u32::MAX)], self.begun, array.tasks()), &self.cancelled);
        merged([ahead.as_slice(), &self.held, &self.released].concat())
    }

    /// A task has become a job, or was cancelled when its turn had come.
    pub(crate) fn has_begun(&self) -> bool {
        self.begun > count(&between(&self.held, 0, self.begun)).saturating_add(count(&self.released))
    }

    /// How a task that never became a job ended, and why; `None` while it may begin, and for one that has begun.
    pub fn end_of(&self, number: u32) -> Option<(TaskOutcome, Option<EndCause>)> {
        if self.is_cancelled(number) {
            return Some((TaskOutcome::Cancelled, None));
        }
        self.rest.filter(|_| self.is_unstarted(number))
    }

    /// The cancelled and held ranges, which `begun` skips.
    fn gaps(&self) -> Cow<'_, [TaskNumberRange]> {
        match self.held.is_empty() {
            true => Cow::Borrowed(&self.cancelled),
            false => Cow::Owned(joined(&self.cancelled, &self.held)),
        }
    }

    /// Tasks below this number that have not begun, and are neither cancelled nor held.
    pub(crate) fn waiting_below(&self, end: u32) -> u32 {
        let ahead = end.saturating_sub(self.begun).saturating_sub(count(&between(&self.gaps(), self.begun, end)));
        ahead.saturating_add(count(&between(&self.released, 0, end)))
    }

    /// The number of the next task to start; past the end if there is none.
    pub fn next_number(&self) -> u32 {
        self.released.first().map_or(self.begun, |(first, _)| *first)
    }

    /// The number of the task that begins once `more` others have begun.
    pub(crate) fn number_after(&self, mut more: u32) -> u32 {
        for (first, last) in &self.released {
            match more.checked_sub(count(&[(*first, *last)])) {
                Some(further) => more = further,
                None => return first.saturating_add(more),
            }
        }
        let mut number = self.begun.saturating_add(more);
        for (first, last) in self.gaps().iter().filter(|(_, last)| *last >= self.begun) {
            if *first > number {
                break;
            }
            number = number.saturating_add(count(&[(*first, *last)]));
        }
        number
    }

    /// The first number from this one on of a task that waits and is not held.
    fn waiting_from(&self, number: u32) -> u32 {
        match self.released.iter().find(|(_, last)| *last >= number) {
            Some((first, _)) => number.max(*first),
            None => past(&self.gaps(), number.max(self.begun)),
        }
    }

    /// The next task becomes a job.
    pub(crate) fn begin_next(&mut self) {
        match self.released.first() {
            Some((first, _)) => self.released = between(&self.released, first.saturating_add(1), u32::MAX),
            None => self.begun = self.begun.saturating_add(1),
        }
        self.open = self.open.saturating_add(1);
        self.pass_gaps();
        if self.waits_for_peers() {
            self.look_at_peers();
        }
    }

    /// Advances the start and dependency cursors past tasks that may not start.
    pub(crate) fn pass_gaps(&mut self) {
        self.begun = past(&self.gaps(), self.begun);
        self.paced = self.paced.map(|paced| DependencyProgress { freed: self.waiting_from(paced.freed), ..paced });
    }

    fn look_at_peers(&mut self) {
        if let Some(paced) = self.paced.as_mut().filter(|paced| paced.parents != 0) {
            paced.due = true;
        }
    }

    /// Cancels these unstarted tasks.
    pub(crate) fn cancel(&mut self, tasks: &[TaskNumberRange]) {
        self.count(TaskOutcome::Cancelled, count(tasks));
        self.cancelled = joined(&self.cancelled, tasks);
        (self.held, self.released) = (without(&self.held, tasks), without(&self.released, tasks));
        self.pass_gaps();
        self.look_at_peers();
    }

    /// Holds these tasks, which have not begun.
    pub(crate) fn hold(&mut self, tasks: &[TaskNumberRange]) {
        (self.held, self.released) = (joined(&self.held, tasks), without(&self.released, tasks));
        self.pass_gaps();
        self.look_at_peers();
    }

    /// Releases any held tasks in these ranges.
    pub(crate) fn release(&mut self, tasks: &[TaskNumberRange]) {
        let tasks = common(&self.held, tasks);
        let Some((first, _)) = tasks.first() else { return };
        self.held = without(&self.held, &tasks);
        self.released = joined(&self.released, &between(&tasks, 0, self.begun));
        // The peers of held tasks were not looked at.
        if let Some(paced) = self.paced.as_mut().filter(|paced| paced.parents != 0) {
            paced.freed = paced.freed.min(*first);
        }
        self.look_at_peers();
    }

    pub(crate) fn held_ranges(&self) -> usize {
        self.held.len().saturating_add(self.released.len())
    }

    /// What is wrong with the tasks that are cancelled, held or released.
    pub(crate) fn wrong_gaps(&self, array: &Array) -> Option<&'static str> {
        let lists = [&self.cancelled, &self.held, &self.released];
        if lists.iter().any(|spans| merged(spans.to_vec()) != **spans) {
            return Some("ranges that touch each other");
        }
        if self.cancelled.len() > vocabulary::array::MAX_RANGES || self.held_ranges() > MAX_HELD_RANGES {
            return Some("too many ranges");
        }
        let all = joined(&self.gaps(), &self.released);
        if count(&all) != lists.iter().fold(0u32, |sum, spans| sum.saturating_add(count(spans))) {
            return Some("a task in two lists");
        }
        if all.last().is_some_and(|(_, last)| *last >= array.tasks()) {
            return Some("a task that the array does not have");
        }
        if self.released.last().is_some_and(|(_, last)| *last >= self.begun) {
            return Some("a released task that was not passed");
        }
        let is_freed_odd = self.paced.is_some_and(|paced| self.waiting_from(paced.freed) != paced.freed);
        (has(&self.gaps(), self.begun) || is_freed_odd).then_some("a next task that may not start")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_task_numbers_skip_cancelled_tasks() {
        let mut progress = Progress { begun: 3, ..Progress::default() };
        progress.cancel(&[(3, 4), (6, 6), (9, 20)]);
        assert_eq!((progress.begun, progress.ended), (5, [0, 0, 15, 0, 0]));
        assert_eq!([0, 1, 2, 3, 4].map(|more| progress.number_after(more)), [5, 7, 8, 21, 22]);
        assert_eq!([5, 6, 7, 9, 22].map(|end| progress.waiting_below(end)), [0, 1, 1, 3, 4]);
    }

    #[test]
    fn released_tasks_start_before_later_pending_tasks() {
        let mut progress = Progress::default();
        progress.hold(&[(0, 5), (7, 7)]);
        assert!(!progress.has_begun(), "held tasks are only stepped over");
        progress.cancel(&[(2, 2), (8, 8)]);
        progress.release(&[(1, 4)]);
        assert_eq!([0, 1, 2, 3, 4].map(|more| progress.number_after(more)), [1, 3, 4, 6, 9]);
        assert_eq!([1, 2, 6, 7, 10].map(|end| progress.waiting_below(end)), [0, 1, 3, 4, 5]);
    }
}
