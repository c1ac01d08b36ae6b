//! Job arrays and their progress. `array` has the rules.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::encoding::extension::Extension;
use crate::id::*;
use crate::record::{EndCause, TaskOutcome};

/// The tasks of an array, and how many of them may run at a time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Array {
    /// Inclusive, ascending, without overlap, at most `array::MAX_RANGES`.
    pub ranges: Vec<(u32, u32)>,
    /// Most tasks that may have started and not ended; 0 = `Settings::array_open`.
    pub throttle: u32,
}

impl Array {
    /// Number of tasks; at most `array::MAX_TASKS` if [`Array::validation_error`] finds nothing.
    pub fn tasks(&self) -> u32 {
        u32::try_from(self.count()).unwrap_or(u32::MAX)
    }

    pub(crate) fn count(&self) -> u64 {
        self.ranges.iter().map(|(first, last)| u64::from(last.saturating_sub(*first)) + 1).sum()
    }

    /// The index of the n-th task.
    pub fn index_of(&self, mut nth: u32) -> Option<u32> {
        for (first, last) in &self.ranges {
            let len = last - first;
            if nth <= len {
                return Some(first + nth);
            }
            nth -= len + 1;
        }
        None
    }

    /// The number of the task with this index.
    pub fn nth_of(&self, index: u32) -> Option<u32> {
        let mut before = 0;
        for (first, last) in &self.ranges {
            if (*first..=*last).contains(&index) {
                return Some(before + (index - first));
            }
            before += last - first + 1;
        }
        None
    }
}

/// Whether a job is an array or the task of one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "it is only stored in a boxed Rare")]
pub enum ArrayRole {
    Whole(Progress),
    /// A task that has started.
    Task(Element),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The number of the first task, from 0, whose turn has not come: all before it have become jobs, or are in
    /// `cancelled`, `held` or `released`.
    pub begun: u32,
    /// Begun tasks that have not ended.
    pub open: u32,
    /// Ended tasks by outcome, in the order of `TaskOutcome`; includes `rest`.
    pub ended: [u32; 5],
    /// Set if the tasks that were left ended without a start: how, and why.
    pub rest: Option<(TaskOutcome, Option<EndCause>)>,
    /// The first task that a cancel has not reached yet; `None` = no sweep is under way.
    pub sweep: Option<JobId>,
    /// The revision at which the array last entered the queue. Its `mod_rev` can't tell.
    pub queued: Revision,
    /// Set if its tasks wait for the tasks of the same index in other arrays.
    pub paced: Option<DependencyProgress>,
    /// Numbers of tasks cancelled before they began, as inclusive, ascending, disjoint ranges.
    #[serde(with = "Extension::<26>")]
    pub cancelled: Vec<(u32, u32)>,
    /// Started tasks with a pending partial cancellation.
    #[serde(with = "Extension::<27>")]
    pub stopping: Vec<(u32, u32)>,
    /// The users who cancelled some of its tasks, the newest last, at most 8.
    #[serde(with = "Extension::<44>")]
    pub cancelled_by: Vec<UserId>,
    /// Tasks that have not begun and are held one by one, as in `cancelled`.
    #[serde(with = "Extension::<85>")]
    pub held: Vec<(u32, u32)>,
    /// Tasks before `begun` that were held, and may start now.
    #[serde(with = "Extension::<86>")]
    pub released: Vec<(u32, u32)>,
    /// Open tasks beyond the array's limit, which was lowered after they had begun.
    #[serde(with = "Extension::<87>")]
    pub surplus: u32,
    /// Nodes on which tasks have failed since the last success there. `node_exclusion` has the rules.
    #[serde(with = "Extension::<104>")]
    pub suspects: BTreeMap<NodeId, Suspect>,
}

/// A node on which an array's tasks fail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspect {
    /// Consecutive failed attempts.
    pub failures: u32,
    /// How often it was excluded for these.
    pub exclusions: u32,
    /// Cluster time at which the last exclusion ends; 0 = there was none.
    pub until_ms: u64,
}

/// How many of an array's tasks may start, as tasks of other arrays succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependencyProgress {
    /// The arrays it waits for, as bits of `spec.after`; 0 = all tasks are free.
    pub parents: u64,
    /// Tasks below this number may start or were skipped, unless they are held.
    pub freed: u32,
    /// Background work must check whether more tasks are unblocked.
    pub due: bool,
}

/// The array and index of a job that is the task of an array.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Element {
    pub array: JobId,
    pub index: u32,
}
