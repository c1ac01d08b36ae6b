//! `--input JOB:PATH`: results of other jobs.

use std::collections::BTreeSet;

use api_model::request::{Input, JobInput, job_inputs};
use api_model::sweep::Sweep;
use proto::{Client, v1};
use vocabulary::JobState;

use crate::connect::calls::tasks_that_ended;
use crate::exit::Failure;
use crate::selectors::{JobSelector, Tasks, job_with_reruns};

/// Each is a dependency, of which a job may have this many.
const MAX_AWAITED_TASKS: usize = 64;

/// The job that the text names, and the input with that job's ID as far as the text tells it.
fn split(text: &str) -> Result<(JobSelector, JobInput), Failure> {
    let malformed = || {
        Failure::usage(format!("--input {text:?} is not JOB:PATH"))
            .advise("for example, 17:model.pt, 17_5:out or last:. for all results; redirect stdin with <FILE")
    };
    let (word, path) = text.split_once(':').ok_or_else(malformed)?;
    let (path, read_only) = without_suffix(path, job_inputs::READ_ONLY);
    let (word, now) = without_suffix(word, job_inputs::NOW);
    let (word, same_index) = without_suffix(word, &format!("_{}", job_inputs::INDEX));
    let job: JobSelector = word.parse().map_err(|_| malformed())?;
    if path.is_empty() || same_index && job.indexes().is_some() {
        return Err(malformed());
    }
    // In brackets even one task is a list of tasks, which is how `ares resubmit` passes an input on.
    let one_of_list = match &job {
        JobSelector::Job(task) if word.ends_with(']') => task.array().zip(job.indexes()),
        _ => None,
    };
    let input = JobInput { job: job.ids().first, path: path.to_owned(), now, read_only, same_index };
    Ok((one_of_list.map_or(job, |(array, ranges)| JobSelector::Tasks(Tasks { array, ranges })), input))
}

/// Also returns whether the text had the suffix.
fn without_suffix<'a>(text: &'a str, suffix: &str) -> (&'a str, bool) {
    text.strip_suffix(suffix).map_or((text, false), |rest| (rest, true))
}

fn refusal(text: &str, what: &str) -> Failure {
    Failure::usage(format!("--input {text:?}: {what}"))
}

/// Stands for the input until [`resolve_ids`] has asked the cluster. `is_array` describes the job that reads it.
pub fn parse(text: &str, is_array: bool) -> Result<JobInput, Failure> {
    let (_, input) = split(text)?;
    job_inputs::check(&input, is_array).map_err(|what| refusal(text, what))?;
    Ok(input)
}

/// Names each input by a job's ID, and replaces an array by its tasks.
pub async fn resolve_ids(client: &Client, given: &[Input<JobInput>], spec: &mut v1::JobSpec) -> Result<(), Failure> {
    if given.is_empty() {
        return Ok(());
    }
    let mut resolved = Vec::new();
    for given in given {
        let (word, input) = split(given.text())?;
        let (job_id, named) = word.resolve_one(client).await?;
        let source = job_with_reruns(client, job_id).await?;
        let indexes = job_inputs::selected_indexes(&input, &source, named, spec);
        match indexes.map_err(|what| refusal(given.text(), &what))? {
            Some(indexes) => resolved.extend(of_tasks(client, source, &indexes, &input).await?),
            None => resolved.push(JobInput { job: job_id, ..input }.into()),
        }
    }
    spec.body.get_or_insert_default().inputs = resolved;
    Ok(())
}

async fn of_tasks(
    client: &Client,
    array: v1::Job,
    indexes: &[v1::IndexRange],
    input: &JobInput,
) -> Result<Vec<v1::JobInput>, Failure> {
    let id = array.id;
    let succeeded = tasks_that_ended(client, id, &[JobState::Succeeded]).await?;
    let inputs = job_inputs::of_tasks(&Sweep::new(array), &succeeded, indexes, input);
    if inputs.iter().map(job_inputs::awaited_job).collect::<BTreeSet<_>>().len() > MAX_AWAITED_TASKS {
        return Err(Failure::usage(format!("--input can wait for at most {MAX_AWAITED_TASKS} single tasks"))
            .advise(format!("read all tasks of array {id}, or submit once these have succeeded")));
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

    #[test]
    fn an_input_is_printed_as_it_was_typed() {
        for text in ["17:a:b", "17:ro", "17@now:out/step-5", "17:model:ro", "17@now:model:ro", "17:data/%a.tar:ro"] {
            assert_eq!(job_inputs::format(&[parse(text, true).unwrap().into()]), [text]);
        }
        assert!(parse("20_%a:out", true).is_ok_and(|input| input.job == 20 && input.same_index));
        for wrong in ["17::ro", "17:.:ro", "@now:out", "17@now:%a", "20_%a@now:out", "20_3_%a:out"] {
            assert!(parse(wrong, true).is_err(), "{wrong}");
        }
        assert!(parse("20_%a:out", false).is_err());
    }
}
