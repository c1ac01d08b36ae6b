//! Fetches from the tasks of an array, several at a time, each into a directory named after its index.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::pin::pin;
use std::process::ExitCode;

use api_model::sweep::Sweep;
use api_model::tasks::Task;
use api_model::view::removed_paths;
use futures::{StreamExt, stream};
use proto::v1;
use reports::readable;
use vocabulary::JobState;
use vocabulary::removal::{is_everything, is_removed};

use super::download::{self, Event};
use super::{Copies, Fetch, listed, not_started, working_directory};
use crate::agents::source::readable_jobs;
use crate::array::{check_task_count, indexes, join};
use crate::exit::{Failure, NOT_FOUND, Outcome, UNAVAILABLE, reports_json, sentence};
use crate::output::Row;
use crate::output::progress::{Progress, bar};
use crate::selectors::job_with_reruns;

const MAX_CONCURRENT_TASKS: usize = 16;

/// What one task yielded.
#[derive(Default)]
struct Fetched {
    listing: Vec<Row>,
    copies: Vec<(PathBuf, u64)>,
    remarks: Vec<String>,
    /// `ares rm` has removed all that is wanted.
    is_removed: bool,
}

/// Every task is tried. The exit code is that of the failure with the highest one. Removed files are a failure only if
/// no task has others.
pub(super) async fn run(fetch: &Fetch, array: &v1::Job, selected: &[v1::IndexRange]) -> Outcome {
    check_task_count(array, selected)?;
    let sweep = &Sweep::new(job_with_reruns(&fetch.follower.client, array.id).await?);
    let all: Vec<Task> = sweep.tasks(selected).collect();
    let unreachable = &RefCell::default();
    let started = all.iter().copied().filter(|task| !sweep.is_unstarted(*task));
    let started = readable::batches(started, |request| readable_jobs(&fetch.follower.client, request));
    let unstarted = all.iter().filter(|task| sweep.is_unstarted(**task)).map(|task| (*task, None));
    let results = started.flat_map(stream::iter).chain(stream::iter(unstarted)).map(|(task, job)| async move {
        let mut fetched = Fetched::default();
        let result = match sweep.is_unstarted(task) {
            true => Err(not_started(&task.label(), JobState::Pending.name())),
            false => fetch_task(fetch, task, job, unreachable, &mut fetched).await,
        };
        (task, fetched, result)
    });
    let mut results = pin!(results.buffer_unordered(MAX_CONCURRENT_TASKS));
    let (mut done, mut progress) = (BTreeMap::new(), Progress::new());
    while let Some((task, fetched, result)) = results.next().await {
        done.insert(task.index, (task, fetched, result));
        progress.now_and_then(|| bar(done.len() as u64, all.len() as u64, "tasks"));
    }
    drop(progress);

    let (mut listing, mut copies, mut remarks) = (Vec::new(), Copies::new(fetch.format), BTreeSet::new());
    let (mut failures, mut skipped) = (Failures::default(), Vec::new());
    let has_others = done.values().any(|(_, fetched, _)| !fetched.is_removed);
    for (task, fetched, result) in done.into_values() {
        if fetched.is_removed && has_others {
            skipped.push(v1::IndexRange { first: task.index, last: task.index });
            continue;
        }
        listing.extend(fetched.listing);
        fetched.copies.iter().for_each(|(path, bytes)| copies.add(path, *bytes));
        remarks.extend(fetched.remarks);
        result.err().into_iter().for_each(|failure| failures.add(task, failure));
    }
    if !skipped.is_empty() {
        join(&mut skipped);
        remarks.insert(format!("Skipped {}_{}: removed with ares rm.", array.id, indexes(&skipped)));
    }
    if fetch.wanted.is_empty() {
        let hint = working_directory(array).filter(|_| listing.is_empty());
        remarks.extend(hint.map(|hint| format!("{}.", sentence(&hint))));
        fetch.print_listing(listing);
    } else {
        copies.finish(!failures.0.is_empty());
    }
    remarks.iter().for_each(|remark| eprintln!("{remark}"));
    Ok(failures.report(array, all.len()))
}

/// `unreachable`: the nodes that have not responded, so that their other tasks do not wait too.
async fn fetch_task(
    fetch: &Fetch,
    task: Task,
    job: Option<v1::Job>,
    unreachable: &RefCell<BTreeSet<String>>,
    fetched: &mut Fetched,
) -> Result<(), Failure> {
    let (client, directory) = (&fetch.follower.client, PathBuf::from(task.index.to_string()));
    let job = match job {
        Some(job) => job,
        None => fetch.job(task.id).await?,
    };
    let removed = removed_paths(&job, job.attempts.last().map_or(0, |attempt| attempt.token));
    let wanted: Vec<_> = fetch.wanted.iter().filter(|it| !is_removed(&removed, it.literal().path)).cloned().collect();
    fetched.is_removed = is_everything(&removed) || wanted.is_empty() && !fetch.wanted.is_empty();
    if fetched.is_removed {
        return Err(Failure::new(NOT_FOUND, "the files were removed with ares rm"));
    }
    let (nodes, remarks) = fetch.nodes(&job).await?;
    fetched.remarks.extend(remarks.iter().map(|remark| format!("Task {}: {remark}", task.index)));
    if unreachable.borrow().contains(&nodes.first.node) {
        return Err(Failure::new(UNAVAILABLE, format!("node {} is not responding", nodes.first.node)));
    }
    let result = if fetch.wanted.is_empty() {
        let listing = nodes.list(client, "".as_ref()).await;
        fetched.listing = listed(&directory, &listing);
        fetched.remarks.extend(listing.remarks);
        listing.failure.map_or(Ok(()), Err)
    } else {
        let mut report = |event: Event<'_>| match event {
            Event::Progress(_) => {}
            Event::Copied { path, bytes } => fetched.copies.push((path, bytes)),
            Event::Remark(remark) => fetched.remarks.push(remark),
        };
        download::download(client, &nodes, &wanted, &fetch.to.join(directory), fetch.force, &mut report).await
    };
    // In a gang, another node may be the one that failed.
    if nodes.others.is_empty() && result.as_ref().is_err_and(|failure| failure.code == UNAVAILABLE) {
        unreachable.borrow_mut().insert(nodes.first.node.clone());
    }
    fetch.check_complete(&job, &nodes, result)
}

/// By exit code: the first failure with its task, and all tasks that failed in this way.
#[derive(Default)]
struct Failures(BTreeMap<u8, (Failure, Task, Vec<v1::IndexRange>)>);

impl Failures {
    /// Call it in the order of the indexes.
    fn add(&mut self, task: Task, failure: Failure) {
        let (.., tasks) = self.0.entry(failure.code).or_insert((failure, task, Vec::new()));
        tasks.push(v1::IndexRange { first: task.index, last: task.index });
    }

    fn report(self, array: &v1::Job, all: usize) -> ExitCode {
        let (id, mut failures) = (array.id, Vec::new());
        for (mut failure, first, mut tasks) in self.0.into_values() {
            let (count, first) = (tasks.len(), first.label());
            join(&mut tasks);
            let which = if count == 1 { String::new() } else { format!(" ({id}_{}). The first is", indexes(&tasks)) };
            let separator = if count == 1 { "," } else { "" };
            failure.message =
                format!("cannot fetch from {count} of {all} tasks{which}{separator} {first}: {}", failure.message);
            if failure.code == NOT_FOUND && failure.advice.is_empty() {
                let see_table =
                    || format!("ares show {id} --tasks lists their states, and ares fetch {id} their files");
                failure.advice = working_directory(array).unwrap_or_else(see_table);
            }
            failures.push(failure);
        }
        // A program reads one JSON object.
        if reports_json() {
            let message = failures.iter().map(|failure| failure.message.as_str()).collect::<Vec<_>>().join("; ");
            failures = Vec::from_iter(failures.pop().map(|worst| Failure { message, ..worst }));
        }
        failures.into_iter().fold(ExitCode::SUCCESS, |_, failure| failure.report())
    }
}
