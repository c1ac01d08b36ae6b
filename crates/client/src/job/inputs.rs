//! `--input JOB:PATH`: results of other jobs.

use std::collections::BTreeSet;

use api_model::request::{Input, JobInput, job_inputs};
use api_model::tasks;
use proto::{Client, v1};

use crate::connect::calls::{known, read_mode};
use crate::exit::Failure;
use crate::selectors::{JobSelector, Tasks, read_sweep};

/// Each is a dependency, of which a job may have this many.
const MAX_AWAITED_TASKS: usize = 64;

fn split(text: &str) -> Result<(JobSelector, &str), Failure> {
    let parts = text.split_once(':').filter(|(_, path)| !path.is_empty());
    let (word, job, path) = parts.and_then(|(word, path)| Some((word, word.parse().ok()?, path))).ok_or_else(|| {
        Failure::usage(format!("--input {text:?} is not JOB:PATH"))
            .advise("for example, 17:model.pt, 17_5:out or last:. for all results; redirect stdin with <FILE")
    })?;
    // In brackets even one task is a list of tasks, which is how `ares resubmit` passes an input on.
    let one_of_list = match &job {
        JobSelector::Job(task) if word.ends_with(']') => task.array().zip(job.indexes()),
        _ => None,
    };
    Ok((one_of_list.map_or(job, |(array, ranges)| JobSelector::Tasks(Tasks { array, ranges })), path))
}

/// Stands for the input until [`resolve_ids`] has asked the cluster.
pub fn parse(text: &str) -> Result<JobInput, Failure> {
    split(text).map(|(job, path)| JobInput { job: job.ids().first, path: path.to_owned() })
}

/// Names each input by a job's ID, and replaces an array by its tasks.
pub async fn resolve_ids(client: &Client, given: &[Input<JobInput>], spec: &mut v1::JobSpec) -> Result<(), Failure> {
    let Some(body) = spec.body.as_mut().filter(|_| !given.is_empty()) else { return Ok(()) };
    let mut resolved = Vec::new();
    for given in given {
        let (word, path) = split(given.text())?;
        let (job_id, indexes) = word.resolve_to_read(client).await?;
        let request = v1::GetJobRequest { job_id, read: read_mode(false) };
        let source = client.get_job(request).await.map_err(|error| known(error, job_id))?;
        let inputs = match source.array {
            Some(_) => of_tasks(client, &source, indexes.as_deref().unwrap_or(tasks::ranges(&source)), path).await?,
            None => vec![v1::JobInput { job_id, path: path.to_owned(), task: None }],
        };
        resolved.extend(inputs);
    }
    body.inputs = resolved;
    Ok(())
}

async fn of_tasks(
    client: &Client,
    array: &v1::Job,
    indexes: &[v1::IndexRange],
    path: &str,
) -> Result<Vec<v1::JobInput>, Failure> {
    let (id, count) = (array.id, tasks::selected(array, indexes).count());
    if count > job_inputs::MAX_TASKS {
        let what = format!("--input names {count} tasks of array {id}, the limit is {}", job_inputs::MAX_TASKS);
        return Err(Failure::usage(what)
            .advise(format!("split them among several jobs, or download them with ares fetch {id}")));
    }
    let inputs = job_inputs::of_tasks(&read_sweep(client, array.clone()).await?, indexes, path);
    if inputs.iter().map(job_inputs::awaited_job).collect::<BTreeSet<_>>().len() > MAX_AWAITED_TASKS {
        return Err(Failure::usage(format!("--input can wait for at most {MAX_AWAITED_TASKS} single tasks"))
            .advise(format!("name the whole array, as {id}:{path}, or submit once the tasks have succeeded")));
    }
    Ok(inputs)
}

/// For a repeated submission: `last` and names keep the meaning that they had for the first one, and so does a list of
/// tasks, whose dependencies change as they succeed.
pub fn restore_aliases(given: &[Input<JobInput>], first: &v1::JobSpec, spec: &mut v1::JobSpec) {
    let Some((first, body)) = first.body.as_ref().zip(spec.body.as_mut()) else { return };
    let paths = |body: &v1::Body| {
        let mut paths: Vec<String> = body.inputs.iter().map(|input| input.path.clone()).collect();
        paths.dedup();
        paths
    };
    let words: Vec<JobSelector> = given.iter().filter_map(|given| Some(split(given.text()).ok()?.0)).collect();
    let is_alias = |word: &JobSelector| word.ids().first == 0;
    let has_source =
        |id: u64| first.inputs.iter().any(|it| it.job_id == id || it.task.is_some_and(|it| it.array_job_id == id));
    let is_same = if words.iter().any(is_alias) {
        paths(first) == paths(body)
            && words.iter().all(|word| is_alias(word) || !word.is_id() || has_source(word.ids().first))
    } else {
        job_inputs::format(&first.inputs) == job_inputs::format(&body.inputs)
    };
    if is_same {
        body.inputs.clone_from(&first.inputs);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_task_index_in_brackets_is_parsed_as_a_task_list() {
        let is_list = |text| matches!(split(text), Ok((JobSelector::Tasks(_), _)));
        assert_eq!(["17_3:a", "17_[3]:a", "17_3-4:a:b"].map(is_list), [false, true, true]);
    }
}
