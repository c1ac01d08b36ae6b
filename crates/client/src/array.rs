//! Arrays: `--array 0-99%8`, and their tasks as they are shown.

use api_model::tasks;
pub use api_model::tasks::{difference, intersection, join, nth_of, unstarted, without};
pub use api_model::view::array_summary as summary;
use proto::v1;
pub use vocabulary::array::MAX_RANGES;

use crate::exit::Failure;

/// The limit before adjacent ranges are merged.
const MAX_EXPANDED_RANGES: usize = 1 << 20;
/// The most tasks of a command that keeps a row or a result for each in memory.
const MAX_VISITED_TASKS: usize = 100_000;

/// Refuses a selection of tasks that is too large to visit one by one.
pub fn check_task_count(array: &v1::Job, selected: &[v1::IndexRange]) -> Result<(), Failure> {
    let mut indexes = tasks::selected(array, selected).map(|task| task.index);
    let (Some(first), Some(last), Some(_)) = (indexes.next(), indexes.nth(MAX_VISITED_TASKS - 2), indexes.next())
    else {
        return Ok(());
    };
    let id = array.id;
    Err(Failure::usage(format!("this command takes at most {MAX_VISITED_TASKS} tasks of array {id} at a time"))
        .advise(format!("select a part, such as {id}_{first}-{last}")))
}

/// The value of `--array`.
pub fn parse(text: &str) -> Result<v1::Array, Failure> {
    const MANY: &str = "number the tasks without gaps, and let each compute its value: \
                        -- sh -c 'python3 train.py $((ARES_TASK_INDEX * 2))'";
    let usage = |what| Failure::usage(format!("--array {text:?}: {what}"));
    let array = read_syntax(text, MAX_RANGES)
        .map_err(|what| usage(what).advise("for example, 0-99, 1,4,7-9, 0-15:4 or 0-999%50"))?;
    check_range_count(array, MAX_RANGES).map_err(|what| usage(what).advise(MANY))
}

/// Parses `0-99`, `1,4,7-9` or `0-15:4` (every fourth), with `%N` for at most N at a time. `most` limits the number of
/// ranges.
pub fn read(text: &str, most: usize) -> Result<v1::Array, String> {
    check_range_count(read_syntax(text, most)?, most)
}

fn check_range_count(array: v1::Array, most: usize) -> Result<v1::Array, String> {
    if array.ranges.len() > most {
        return Err(format!("it has more than the maximum of {most} ranges"));
    }
    Ok(array)
}

/// Stops expanding a stepped range once it exceeds `most`.
fn read_syntax(text: &str, most: usize) -> Result<v1::Array, String> {
    let number =
        |text: &str| text.parse::<u32>().map_err(|_| format!("{text:?} is not an index from 0 to {}", u32::MAX));
    let (list, throttle) = match text.split_once('%') {
        None => (text, 0),
        Some((list, limit)) => match limit.parse() {
            Ok(limit) if limit > 0 => (list, limit),
            _ => return Err(format!("the limit {limit:?} is not a positive integer")),
        },
    };
    if list.trim().is_empty() {
        return Err("it contains no index".to_owned());
    }
    let mut ranges = Vec::new();
    for item in list.split(',') {
        let (span, step) = match item.split_once(':') {
            None => (item, 1),
            Some((span, step)) => match step.parse::<u32>() {
                Ok(step) if step > 0 => (span, step),
                _ => return Err(format!("the step {step:?} is not a positive integer")),
            },
        };
        let (first, last) = span.split_once('-').unwrap_or((span, span));
        let (first, last) = (number(first)?, number(last)?);
        if last < first {
            return Err(format!("{span} ends before it begins"));
        }
        match step {
            1 => ranges.push(v1::IndexRange { first, last }),
            step => {
                let each = (first..=last).step_by(step as usize).take(most + 1);
                ranges.extend(each.map(|index| v1::IndexRange { first: index, last: index }));
            }
        }
        if ranges.len() > MAX_EXPANDED_RANGES {
            return Err(format!("it has more than the maximum of {most} ranges"));
        }
    }
    ranges.sort_unstable_by_key(|range| range.first);
    if let Some(pair) = ranges.windows(2).find(|pair| pair[1].first <= pair[0].last) {
        return Err(format!("index {} appears twice", pair[1].first));
    }
    join(&mut ranges);
    Ok(v1::Array { ranges, throttle })
}

/// `0-9,12`, as [`read`] takes it.
pub fn all_indexes(ranges: &[v1::IndexRange]) -> String {
    let one = |range: &v1::IndexRange| match range.first == range.last {
        true => range.first.to_string(),
        false => format!("{}-{}", range.first, range.last),
    };
    ranges.iter().map(one).collect::<Vec<_>>().join(",")
}

/// The same; a long list is cut off with dots.
pub fn indexes(ranges: &[v1::IndexRange]) -> String {
    const MAX_SHOWN: usize = 4;
    let shown = all_indexes(&ranges[..ranges.len().min(MAX_SHOWN)]);
    format!("{shown}{}", if ranges.len() > MAX_SHOWN { ",..." } else { "" })
}

/// The hint about `--array 200`, which is one task.
pub fn single_task_hint(array: &v1::Array) -> Option<String> {
    let [v1::IndexRange { first, last }] = array.ranges.as_slice() else { return None };
    (first == last && *first > 1).then(|| {
        format!(
            "--array {first} creates a single task with index {first}. Use --array 0-{} for {first} tasks.",
            first - 1
        )
    })
}

/// `task 1 of array 328`, if the job is one.
pub fn task(job: &v1::Job) -> Option<String> {
    (job.array_job_id != 0).then(|| format!("task {} of array {}", job.array_index, job.array_job_id))
}

/// A job's name in tables: `17_5` for a task; an array with its indexes that have not started: `17_[8-99%4]`.
pub fn label(job: &v1::Job) -> String {
    if job.array_job_id != 0 {
        return format!("{}_{}", job.array_job_id, job.array_index);
    }
    let left = unstarted(job);
    if left.is_empty() {
        return job.id.to_string();
    }
    let throttle = job.spec.as_ref().and_then(|spec| spec.array.as_ref()).map_or(0, |array| array.throttle);
    let limit = if throttle == 0 { String::new() } else { format!("%{throttle}") };
    format!("{}_[{}{limit}]", job.id, indexes(&left))
}

/// The indexes of an array that have not started, and are not held one by one.
pub fn unheld(job: &v1::Job) -> Vec<v1::IndexRange> {
    difference(&unstarted(job), &job.held_indexes)
}

/// The tasks of an array that were cancelled, each by itself or with the array, before they started.
pub fn never_started(job: &v1::Job) -> Vec<v1::IndexRange> {
    let ranges = job.spec.as_ref().and_then(|spec| spec.array.as_ref()).map(|array| array.ranges.as_slice());
    let mut never = job.cancelled_indexes.clone();
    if job.array.is_some_and(|progress| progress.left == 0) {
        never.extend(&job.unstarted_indexes);
    }
    // The tasks that never started are the last of these.
    let mut begun = job.array.as_ref().map_or(0, |progress| progress.tasks.saturating_sub(progress.never_started));
    for range in ranges.unwrap_or_default() {
        let count = range.last - range.first + 1;
        if begun < count {
            never.push(v1::IndexRange { first: range.first + begun, last: range.last });
        }
        begun = begun.saturating_sub(count);
    }
    never.sort_unstable_by_key(|range| range.first);
    join(&mut never);
    never
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed_ranges(text: &str) -> Result<(Vec<(u32, u32)>, u32), String> {
        let array = parse(text).map_err(|failure| failure.message)?;
        Ok((array.ranges.iter().map(|range| (range.first, range.last)).collect(), array.throttle))
    }

    #[test]
    fn array_indexes_accept_ranges_steps_and_a_throttle() {
        assert_eq!(parsed_ranges("0-99"), Ok((vec![(0, 99)], 0)));
        assert_eq!(parsed_ranges("7-9,1,4%2"), Ok((vec![(1, 1), (4, 4), (7, 9)], 2)));
        assert_eq!(parsed_ranges("0-15:4"), Ok((vec![(0, 0), (4, 4), (8, 8), (12, 12)], 0)));
        assert_eq!(parsed_ranges("0-4,5-9,10"), Ok((vec![(0, 10)], 0)), "neighbours are one range");
    }

    #[test]
    fn parse_errors_name_the_problem() {
        for (text, what) in [
            ("", "it contains no index"),
            ("%5", "it contains no index"),
            ("1,", "\"\" is not an index from 0 to 4294967295"),
            ("a-3", "\"a\" is not an index from 0 to 4294967295"),
            ("5-3", "5-3 ends before it begins"),
            ("1,1", "index 1 appears twice"),
            ("0-5,5-9", "index 5 appears twice"),
            ("0-9%0", "the limit \"0\" is not a positive integer"),
            ("0-9:0", "the step \"0\" is not a positive integer"),
            ("0-999:2", "it has more than the maximum of 64 ranges"),
        ] {
            assert_eq!(parsed_ranges(text), Err(format!("--array {text:?}: {what}")));
        }
    }

    #[test]
    fn a_single_array_index_gets_a_hint_that_it_is_not_a_task_count() {
        let hint = |text: &str| parse(text).ok().and_then(|array| single_task_hint(&array)).unwrap_or_default();
        assert_eq!(hint("200"), "--array 200 creates a single task with index 200. Use --array 0-199 for 200 tasks.");
        assert!(hint("200%10").ends_with("--array 0-199 for 200 tasks."));
        assert_eq!(["0", "1", "0-199", "3,5"].map(hint), [""; 4]);
        assert!(parse("0-999:2").is_err_and(|failure| failure.advice.contains("$((ARES_TASK_INDEX * 2))")));
    }

    #[test]
    fn an_array_label_lists_the_unstarted_tasks() {
        let spec = v1::JobSpec { array: parse("0-9,20-29%3").ok(), ..Default::default() };
        let progress =
            v1::ArrayProgress { tasks: 20, left: 12, open: 1, succeeded: 7, next_index: 8, ..Default::default() };
        let job = v1::Job { id: 17, spec: Some(spec), array: Some(progress), ..Default::default() };
        assert_eq!(label(&job), "17_[8-9,20-29%3]");
        let cancelled_indexes = parse("2-3,9,21-22,29").unwrap_or_default().ranges;
        assert_eq!(label(&v1::Job { cancelled_indexes, ..job }), "17_[8,20,23-28%3]");
        assert_eq!(summary(&progress), "20 tasks: 12 not started, 1 under way, 7 succeeded");
        assert_eq!(label(&v1::Job { array_job_id: 17, array_index: 4, ..Default::default() }), "17_4");
    }

    #[test]
    fn a_task_index_maps_to_its_position_in_the_ranges() {
        let ranges = parse("3-5,9").unwrap_or_default().ranges;
        assert_eq!([3, 5, 9, 6].map(|index| nth_of(&ranges, index)), [Some(0), Some(2), Some(3), None]);
    }
}
