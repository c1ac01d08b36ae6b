//! Results of other jobs as inputs. An array stands for its tasks, which the cluster takes one by one.

use std::collections::BTreeMap;

use proto::v1;

use crate::sweep::Sweep;
use crate::tasks::Task;

/// The most tasks that a job can have as inputs. A task counts once for every path.
pub const MAX_TASKS: usize = 2_000;

/// One input for each of these tasks of the sweep.
///
/// A job has few dependencies. So the reader waits for an array if it reads all of its tasks, and tasks that have already
/// succeeded share one dependency.
pub fn of_tasks(sweep: &Sweep, selected: &[v1::IndexRange], path: &str) -> Vec<v1::JobInput> {
    let tasks: Vec<Task> = sweep.tasks(selected).collect();
    let mut counts = BTreeMap::<u64, usize>::new();
    tasks.iter().for_each(|task| *counts.entry(task.array).or_default() += 1);
    let mut first_success = None;
    let input = |task: Task| {
        let is_whole = counts[&task.array] == sweep.array_size(task);
        let awaited_job_id = if sweep.has_succeeded(task) && !(is_whole && counts.len() == 1) {
            *first_success.get_or_insert(task.id)
        } else if is_whole {
            task.array
        } else {
            task.id
        };
        let position = v1::InputTask { array_job_id: task.array, index: task.index, awaited_job_id };
        v1::JobInput { job_id: task.id, path: path.to_owned(), task: Some(position) }
    };
    tasks.into_iter().map(input).collect()
}

/// The job whose success the input waits for.
pub fn awaited_job(input: &v1::JobInput) -> u64 {
    input.task.map_or(input.job_id, |task| task.awaited_job_id)
}

/// The inputs as `--input` takes them: `17:model.pt`, and `20_[0-5,9]:out` for tasks of an array.
pub fn format(inputs: &[v1::JobInput]) -> Vec<String> {
    let array = |input: &v1::JobInput| input.task.map(|task| task.array_job_id);
    let is_same = |one: &v1::JobInput, next: &v1::JobInput| {
        array(one).is_some() && array(one) == array(next) && one.path == next.path
    };
    let format = |group: &[v1::JobInput]| match (array(&group[0]), &group[0]) {
        (Some(array), first) => format!("{array}_[{}]:{}", indexes(group), first.path),
        (None, single) => format!("{}:{}", single.job_id, single.path),
    };
    inputs.chunk_by(is_same).map(format).collect()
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
    use crate::sweep::tests::Arrays;

    const ALL: [v1::IndexRange; 1] = [v1::IndexRange { first: 0, last: u32::MAX }];

    #[test]
    fn a_reader_waits_for_the_reruns_of_failed_tasks_and_never_for_their_array() {
        let sweep = Arrays(&[(10, 0, "sfsffr"), (20, 10, "-s-f"), (30, 10, "---rr")]).sweep(10);
        let inputs = of_tasks(&sweep, &ALL, "out");
        assert_eq!(inputs.iter().map(|input| input.job_id).collect::<Vec<_>>(), [11, 21, 13, 31, 32, 16]);
        assert_eq!(inputs.iter().map(awaited_job).collect::<Vec<_>>(), [11, 11, 11, 30, 30, 16]);
    }

    #[test]
    fn an_array_expands_to_its_tasks_and_is_formatted_as_one_input() {
        let sweep = Arrays(&[(17, 0, "---srr---r")]).sweep(17);
        let mut all = of_tasks(&sweep, &ALL, "out");
        assert_eq!(all.iter().map(|input| input.job_id).collect::<Vec<_>>(), [18, 19, 20, 21]);
        assert!(all.iter().all(|input| awaited_job(input) == 17));
        let some = of_tasks(&sweep, &[v1::IndexRange { first: 5, last: 20 }], "log");
        assert_eq!(some.iter().map(awaited_job).collect::<Vec<_>>(), [20, 21]);

        all.extend(some);
        all.push(v1::JobInput { job_id: 4, path: "log".into(), task: None });
        assert_eq!(format(&all), ["17_[3-5,9]:out", "17_[5,9]:log", "4:log"]);
    }
}
