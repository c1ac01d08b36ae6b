//! Fetches the tasks of an array, and the end of their output from its agent.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api_model::sweep::Sweep;
use api_model::tasks::Task;
use api_model::view::{Clock, Ran, TaskRow};
use futures::{StreamExt, stream};
use proto::client::Transport;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{abroad, v1};
use tonic::{Code, Status};
use vocabulary::{JobState, Verdict};

use super::values;
use crate::diagnosis::{Connect, fetch_report};
use crate::readable;

const MAX_CONCURRENT_TASKS: usize = 32;
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);
const TAIL_BYTES: usize = 16 << 10;
/// A line that begins further from the end may have lost its start, so it yields no values.
const MAX_LINE_BYTES: usize = TAIL_BYTES / 2;
/// What is kept of such a line.
const LONG_LINE_CHARS: usize = 200;

/// The rows of the tasks with these `indexes`, in order.
///
/// `fetch_many` is as in [`readable::batches`], and `fetch` returns one job with a permit for its output. `report` gets
/// the numbers of finished and of all rows.
pub async fn read<E, M: Future<Output = Vec<v1::Job>>, F: Future<Output = Result<v1::Job, E>>>(
    sweep: &Sweep,
    indexes: &[v1::IndexRange],
    clock: Option<Clock>,
    fetch_many: impl Fn(v1::ReadJobsRequest) -> M,
    fetch: impl Fn(u64) -> F,
    connect: Connect<'_>,
    mut report: impl FnMut(usize, usize),
) -> Result<Vec<TaskRow>, E> {
    let tasks: Vec<Task> = sweep.tasks(indexes).collect();
    let mut rows = pending_rows(sweep.array(), &tasks);
    let started: Vec<usize> = (0..tasks.len()).filter(|at| !sweep.is_unstarted(tasks[*at])).collect();
    let started_tasks: Vec<Task> = started.iter().map(|at| tasks[*at]).collect();
    let agents = &Agents { connect, known: Mutex::default() };
    let fetch = &fetch;
    let mut left = started.len();
    let jobs = readable::batches(started_tasks.into_iter(), fetch_many).flat_map(stream::iter);
    let results = jobs.zip(stream::iter(started)).map(|((task, job), at)| async move {
        let job = match job {
            Some(job) => job,
            None => fetch(task.id).await?,
        };
        let lines = agents.last_lines(&job).await;
        Ok((at, job, lines))
    });
    let mut results = pin!(results.buffer_unordered(MAX_CONCURRENT_TASKS));
    while let Some(result) = results.next().await {
        let (at, job, lines) = result?;
        complete(&mut rows[at], job, clock, lines);
        left -= 1;
        report(rows.len() - left, rows.len());
    }
    Ok(rows)
}

/// What the array itself says about its tasks.
fn pending_rows(array: &v1::Job, tasks: &[Task]) -> Vec<TaskRow> {
    let attached = array.spec.as_ref().and_then(|spec| spec.body.as_ref()?.attached.as_ref());
    let items: Vec<&str> = attached.iter().flat_map(|attached| attached.items.lines()).collect();
    let is_json = attached.is_some_and(|attached| attached.json_items);
    let row = |task: &Task| {
        let item = items.get(task.index as usize).copied();
        TaskRow {
            task: task.label(),
            id: task.id,
            index: task.index,
            state: JobState::Pending.to_string(),
            item: item.map(str::to_owned),
            parameters: item.map(|item| values::of_item(item, is_json)).unwrap_or_default(),
            ..Default::default()
        }
    };
    tasks.iter().map(row).collect()
}

fn complete(row: &mut TaskRow, job: v1::Job, clock: Option<Clock>, lines: Result<Vec<String>, String>) {
    let ran = if job.result.is_some() { Ran::of_ended(&job) } else { clock.and_then(|clock| clock.ran(&job)) };
    row.run_ms = ran.map(|ran| ran.run_ms);
    row.state = job.state;
    match lines {
        Ok(lines) => {
            // A failed task ends with its error. An earlier value would hide that, and could rank the task first.
            let searched = if row.state == JobState::Failed { &lines[..lines.len().min(1)] } else { &lines[..] };
            row.values = last_values(searched);
            row.last_line = lines.into_iter().next().map(|line| match line.len() > MAX_LINE_BYTES {
                true => line.chars().take(LONG_LINE_CHARS).chain("...".chars()).collect(),
                false => line,
            });
        }
        Err(error) => row.unavailable = Some(error),
    }
}

/// Those of the newest line that has any. `lines` are the newest first.
fn last_values(lines: &[String]) -> values::Values {
    let mut bytes = 0;
    for line in lines {
        bytes += line.len();
        if bytes > MAX_LINE_BYTES {
            break;
        }
        let values = values::of_line(line);
        if !values.is_empty() {
            return values;
        }
    }
    values::Values::new()
}

struct Agents<'a> {
    connect: Connect<'a>,
    /// Each node's connection, or its error once it has not responded, so that its other tasks do not wait too.
    known: Mutex<BTreeMap<String, Result<Option<Transport>, String>>>,
}

/// The token of the job's newest attempt and the node of its first rank, if that has started.
fn newest_output(job: &v1::Job) -> Option<(u64, &str)> {
    if job.token != 0 {
        return if job.started_clock_ms == 0 { None } else { Some((job.token, &job.parts.first()?.node)) };
    }
    let last = job.attempts.last()?;
    if Verdict::parse(&last.verdict).is_launch_failure() { None } else { Some((last.token, last.nodes.first()?)) }
}

impl Agents<'_> {
    fn known(&self) -> MutexGuard<'_, BTreeMap<String, Result<Option<Transport>, String>>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn transport(&self, job_id: u64, node: &str) -> Result<Option<Transport>, String> {
        if let Some(known) = self.known().get(node) {
            return known.clone();
        }
        // The address of a partner's node names the job too.
        if abroad::is_abroad(node) {
            return Ok((self.connect)(&abroad::address(job_id, 0)));
        }
        let transport = (self.connect)(node);
        self.known().insert(node.to_owned(), Ok(transport.clone()));
        Ok(transport)
    }

    /// The newest first, without empty ones.
    async fn last_lines(&self, job: &v1::Job) -> Result<Vec<String>, String> {
        let Some((token, node)) = newest_output(job) else { return Ok(Vec::new()) };
        let agent = self.transport(job.id, node)?.map(AgentLogsClient::new);
        let request = v1::ReadLogRequest {
            token,
            permit: job.permit.clone(),
            tail_bytes: TAIL_BYTES as u64,
            report: true,
            ..Default::default()
        };
        let report = tokio::time::timeout(AGENT_TIMEOUT, fetch_report(agent, request)).await;
        match report.unwrap_or_else(|_| Err(Status::deadline_exceeded("its agent is not responding"))) {
            Ok(report) => {
                let lines = report.lines.iter().rev().map(|line| diagnosis::plain(&line.text).trim().to_owned());
                Ok(lines.filter(|line| !line.is_empty()).collect())
            }
            Err(status) => {
                let error = format!("node {node}: {}", status.message());
                if matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
                    self.known().insert(node.to_owned(), Err(error.clone()));
                }
                Err(error)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_come_from_the_last_line_that_has_some_unless_the_task_failed() {
        let values = |state: &str, output: &str| {
            let (mut row, job) = (TaskRow::default(), v1::Job { state: state.into(), ..Default::default() });
            complete(&mut row, job, None, Ok(output.lines().rev().map(str::to_owned).collect()));
            json!(row.values)
        };
        let output = "loss=2 lr=1\n{'loss': 1}\n{}\nwandb: run finished";
        assert_eq!(
            ["SUCCEEDED", "RUNNING"].map(|state| values(state, output)),
            [json!({"loss": 1}), json!({"loss": 1})]
        );
        assert_eq!([values("FAILED", output), values("FAILED", "loss=3")], [json!({}), json!({"loss": 3})]);
        assert_eq!(values("SUCCEEDED", &format!("oss=1\n{}", "x".repeat(MAX_LINE_BYTES))), json!({}));
    }
}
