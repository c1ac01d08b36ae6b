//! Selects the processes to examine: the tasks of the srun steps that matter, or else the job's ranks.

use std::collections::BTreeSet;

use crate::Evidence;
use crate::errors::{MAX_CASCADE_MS, MAX_TEARDOWN_MS};

pub(crate) fn ranks(all: &[Evidence]) -> Vec<&Evidence> {
    all.iter().filter(|it| it.task.is_none()).collect()
}

/// The tasks of unfinished steps, sorted by step, and the ranks whose tasks are unknown.
pub(crate) fn active(all: &[Evidence]) -> Vec<&Evidence> {
    let steps: BTreeSet<u32> = all.iter().filter(|it| it.own_exit().is_none()).filter_map(Evidence::step).collect();
    if steps.is_empty() {
        return ranks(all);
    }
    let is_active = |it: &&Evidence| it.step().map_or(it.unavailable.is_some(), |step| steps.contains(&step));
    let mut tasks: Vec<_> = all.iter().filter(is_active).collect();
    tasks.sort_by_key(|it| it.task);
    tasks
}

pub(crate) fn failed(all: &[Evidence]) -> Vec<&Evidence> {
    fatal_step(all).unwrap_or_else(|| ranks(all).into_iter().filter(|rank| !rank.is_placeholder).collect())
}

/// The tasks of the step that failed last, unless the script survived that.
fn fatal_step(all: &[Evidence]) -> Option<Vec<&Evidence>> {
    let last = all.iter().filter(|it| it.task.is_some() && it.has_failed()).max_by_key(|it| it.ended_unix_ms)?;
    let tasks: Vec<_> = all.iter().filter(|it| it.step() == last.step()).collect();
    let ended = tasks.iter().map(|task| task.ended_unix_ms).max()?;
    let Some(script) = all.iter().find(|it| it.task.is_none() && it.has_failed()) else { return Some(tasks) };

    let is_from_task = |message: &str| tasks.iter().any(|task| task.output.error_messages().any(|it| it == message));
    let has_own_error = script.output.errors.values().any(|it| it.unix_ms >= ended && !is_from_task(&it.message));
    let has_later_step = all.iter().any(|it| it.step() > last.step() && it.started_unix_ms >= ended);
    let signal = script.exit?.effective_signal();
    let exits = || tasks.iter().filter_map(|task| task.exit);
    let has_same_exit =
        exits().any(|exit| Some(exit) == script.exit || signal != 0 && exit.effective_signal() == signal);
    // As in `srun train || exit 1`.
    let max_delay_ms = if has_same_exit { MAX_TEARDOWN_MS } else { MAX_CASCADE_MS };
    let has_survived = has_own_error
        || has_later_step
        || script.exit?.is_crash() && !has_same_exit
        || script.ended_unix_ms.saturating_sub(ended) > max_delay_ms;
    (!has_survived).then_some(tasks)
}
