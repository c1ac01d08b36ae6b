//! Results of other jobs as inputs. An array stands for its tasks, which the cluster takes one by one.

use std::collections::BTreeMap;

use proto::v1;
use vocabulary::removal::{EVERYTHING, normalized};

use super::JobInput;
use crate::sweep::Sweep;
use crate::tasks::{self, Task};

/// Stands for the index of the task that reads an input.
pub const INDEX: &str = "%a";
/// After an input's job: its files as they are now.
pub const NOW: &str = "@now";
/// After an input's path.
pub const READ_ONLY: &str = ":ro";

/// The most tasks that a job can have as inputs. A task counts once for every path.
pub const MAX_TASKS: usize = 2_000;

/// Refuses what is wrong whichever job the input names. `is_array` describes the job that reads it.
pub fn check(input: &JobInput, is_array: bool) -> Result<(), &'static str> {
    let is_by_index = input.same_index || input.path.contains(INDEX);
    if input.read_only && normalized(&input.path) == EVERYTHING {
        return Err("the whole directory cannot be read-only; name a file or directory in it");
    }
    if is_by_index && input.now {
        return Err("files as they are now cannot be chosen by a task's index; name their directory");
    }
    if is_by_index && !is_array {
        return Err("only an array or a sweep has a task's index");
    }
    Ok(())
}

/// The indexes of the tasks that the input reads, or `None` if `source` is no array. `named` are those that the user has
/// chosen, and `reader` is the job with the input.
pub fn selected_indexes(
    input: &JobInput,
    source: &v1::Job,
    named: Option<Vec<v1::IndexRange>>,
    reader: &v1::JobSpec,
) -> Result<Option<Vec<v1::IndexRange>>, String> {
    let id = source.id;
    if source.array.is_none() {
        return if input.same_index { Err(format!("job {id} is not an array")) } else { Ok(None) };
    }
    if input.now {
        return Err(format!("job {id} is an array; only one task's files can be taken as they are now"));
    }
    if input.same_index {
        return own_indexes(source, reader).map(Some);
    }
    if input.path.contains(INDEX) {
        return Err(format!(
            "job {id} is an array; with {INDEX} in the path, read one task, or that of the same index"
        ));
    }
    let indexes = named.unwrap_or_else(|| tasks::ranges(source).to_vec());
    let count = tasks::selected(source, &indexes).count();
    if count > MAX_TASKS {
        return Err(format!("it names {count} tasks of array {id}, the limit is {MAX_TASKS}; split them among jobs"));
    }
    Ok(Some(indexes))
}

/// The reader's indexes, all of which the source must have.
fn own_indexes(source: &v1::Job, reader: &v1::JobSpec) -> Result<Vec<v1::IndexRange>, String> {
    let ranges = reader.array.iter().flat_map(|array| &array.ranges);
    let mut indexes: Vec<u32> = ranges.flat_map(|range| range.first..=range.last).take(MAX_TASKS + 1).collect();
    if indexes.len() > MAX_TASKS {
        return Err(format!("at most {MAX_TASKS} tasks can each read a task of array {}; split the array", source.id));
    }
    indexes.sort_unstable();
    if let Some(index) = indexes.iter().find(|index| tasks::nth_of(tasks::ranges(source), **index).is_none()) {
        return Err(format!("array {} has no task {index}", source.id));
    }
    let mut ranges = indexes.into_iter().map(|index| v1::IndexRange { first: index, last: index }).collect();
    tasks::join(&mut ranges);
    Ok(ranges)
}

/// One input for each of these tasks of the sweep.
///
/// A job has few dependencies. So the reader waits for an array if it reads all of its tasks, and tasks that have already
/// `succeeded` share one dependency.
pub fn of_tasks(
    sweep: &Sweep,
    succeeded: &[v1::IndexRange],
    selected: &[v1::IndexRange],
    given: &JobInput,
) -> Vec<v1::JobInput> {
    let tasks: Vec<Task> = sweep.tasks(selected).collect();
    let mut counts = BTreeMap::<u64, usize>::new();
    tasks.iter().filter(|task| !task.is_lone).for_each(|task| *counts.entry(task.array).or_default() += 1);
    let mut first_success = None;
    let input = |task: Task| {
        let is_whole = !task.is_lone && counts[&task.array] == sweep.array_size(task.array);
        let awaited_job_id = if tasks::contains(succeeded, task.index) && !(is_whole && counts.len() == 1) {
            *first_success.get_or_insert(task.id)
        } else if is_whole {
            task.array
        } else {
            task.id
        };
        let position = v1::InputTask { array_job_id: task.array, index: task.index, awaited_job_id };
        v1::JobInput { job_id: task.id, task: Some(position), ..given.clone().into() }
    };
    tasks.into_iter().map(input).collect()
}

/// The job whose success the input waits for; 0 for a pin, which waits for none.
pub fn awaited_job(input: &v1::JobInput) -> u64 {
    if input.pin != 0 {
        return 0;
    }
    input.task.map_or(input.job_id, |task| task.awaited_job_id)
}

/// The inputs as `--input` takes them: `17:model.pt`, `17@now:out:ro`, and `20_[0-5,9]:out` or `20_%a:out` for tasks of an
/// array.
pub fn format(inputs: &[v1::JobInput]) -> Vec<String> {
    let format = |group: &[v1::JobInput]| {
        let first = &group[0];
        // Reruns are younger than their array.
        let job = match group.iter().filter_map(|input| Some(input.task?.array_job_id)).min() {
            Some(array) if first.by_index => format!("{array}_{INDEX}"),
            Some(array) => format!("{array}_[{}]", indexes(group)),
            None if first.pin != 0 => format!("{}{NOW}", first.job_id),
            None => first.job_id.to_string(),
        };
        format!("{job}:{}{}", first.path, if first.read_only { READ_ONLY } else { "" })
    };
    inputs.chunk_by(are_of_one_flag).map(format).collect()
}

fn are_of_one_flag(one: &v1::JobInput, next: &v1::JobInput) -> bool {
    let Some((task, next_task)) = one.task.zip(next.task) else { return false };
    let is_same_source =
        if one.by_index { task.index < next_task.index } else { task.array_job_id == next_task.array_job_id };
    is_same_source && (&one.path, one.read_only, one.by_index) == (&next.path, next.read_only, next.by_index)
}

fn indexes(inputs: &[v1::JobInput]) -> String {
    let indexes: Vec<u32> = inputs.iter().filter_map(|input| Some(input.task?.index)).collect();
    let range = |run: &[u32]| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    };
    indexes.chunk_by(|one, next| one.checked_add(1) == Some(*next)).map(range).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sweep::tests::{ranges, sweep};

    const ALL: [v1::IndexRange; 1] = [v1::IndexRange { first: 0, last: u32::MAX }];

    fn input(path: &str) -> JobInput {
        JobInput { job: 10, path: path.to_owned(), now: false, read_only: false, same_index: false }
    }

    fn array(first: u32, last: u32) -> v1::JobSpec {
        let array = v1::Array { ranges: vec![v1::IndexRange { first, last }], throttle: 0 };
        v1::JobSpec { array: Some(array), ..Default::default() }
    }

    #[test]
    fn contradictory_inputs_are_refused() {
        assert!(check(&JobInput { read_only: true, ..input("./") }, true).is_err());
        assert!(check(&JobInput { now: true, ..input("%a.tar") }, true).is_err());
        assert!(check(&input("%a.tar"), false).is_err());
        assert!(check(&JobInput { read_only: true, ..input("%a.tar") }, true).is_ok());

        let sweep = sweep(3, &[]);
        for wrong in [JobInput { now: true, ..input("out") }, input("%a.tar")] {
            assert!(selected_indexes(&wrong, sweep.array(), None, &array(0, 2)).is_err());
        }
    }

    #[test]
    fn each_task_reads_the_task_of_its_index_or_its_rerun() {
        let sweep = sweep(4, &[(20, &[1], &[1])]);
        let same = JobInput { same_index: true, read_only: true, ..input("out") };
        let indexes = selected_indexes(&same, sweep.array(), None, &array(1, 2)).unwrap().unwrap();
        let inputs = of_tasks(&sweep, &ALL, &indexes, &same);
        assert_eq!(
            inputs.iter().map(|input| (input.job_id, input.by_index)).collect::<Vec<_>>(),
            [(21, true), (13, true)]
        );
        assert_eq!(format(&inputs), ["10_%a:out:ro"]);
        assert!(selected_indexes(&same, sweep.array(), None, &array(3, 4)).is_err());
        assert!(selected_indexes(&same, &v1::Job::default(), None, &array(0, 1)).is_err());
    }

    #[test]
    fn a_reader_waits_for_the_reruns_of_failed_tasks_and_never_for_their_array() {
        let sweep = sweep(7, &[(20, &[1, 3], &[1]), (30, &[3, 4], &[3, 4]), (40, &[], &[6])]);
        let inputs = of_tasks(&sweep, &ranges(&[0, 1, 2]), &ALL, &input("out"));
        assert_eq!(inputs.iter().map(|input| input.job_id).collect::<Vec<_>>(), [11, 21, 13, 31, 32, 16, 40]);
        assert_eq!(inputs.iter().map(awaited_job).collect::<Vec<_>>(), [11, 11, 11, 30, 30, 16, 40]);
    }

    #[test]
    fn an_array_expands_to_its_tasks_and_is_formatted_as_one_input() {
        let sweep = Sweep::new(v1::Job {
            id: 17,
            spec: Some(v1::JobSpec {
                array: Some(v1::Array { ranges: ranges(&[3, 4, 5, 9]), throttle: 0 }),
                ..Default::default()
            }),
            ..Default::default()
        });
        let mut all = of_tasks(&sweep, &ranges(&[3]), &ALL, &input("out"));
        assert_eq!(all.iter().map(|input| input.job_id).collect::<Vec<_>>(), [18, 19, 20, 21]);
        assert!(all.iter().all(|input| awaited_job(input) == 17));
        let some = of_tasks(&sweep, &ranges(&[3]), &[v1::IndexRange { first: 5, last: 20 }], &input("log"));
        assert_eq!(some.iter().map(awaited_job).collect::<Vec<_>>(), [20, 21]);

        all.extend(some);
        all.push(v1::JobInput { job_id: 4, path: "log".into(), ..Default::default() });
        assert_eq!(format(&all), ["17_[3-5,9]:out", "17_[5,9]:log", "4:log"]);
    }
}
