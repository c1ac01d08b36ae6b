//! The srun steps of a job's latest attempt. Each node records its own part of a step, outside the Raft log.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use job_runtime::slurm_env::hostlist;
use proto::v1;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::v1::permit_steps_request::Purpose;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use super::output_location::own_permit;
use super::source::{OutputSelector, ranks, source};
use super::steps::permit_for;
use crate::connect::follow::Follower;
use crate::output::humanize::{signal_name, span};

const MAX_CONCURRENT_NODES: usize = 64;
/// `ares show` prints the running steps and the latest others, up to this many in all.
const MAX_SHOWN_STEPS: usize = 10;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SrunStep {
    pub number: u32,
    pub name: String,
    pub nodes: Vec<String>,
    pub tasks: u32,
    pub started_unix_ms: i64,
    /// `None` while a task runs.
    pub ended_unix_ms: Option<i64>,
    /// The worst exit of its tasks.
    pub exit: v1::Exit,
    /// What its tasks may use on all nodes. `cores` is 0 if neither was recorded.
    pub cores: u32,
    pub gpus: u32,
    /// 0 = none.
    pub limit_ms: u64,
    /// Of the tasks that were measured so far; see [`Self::complete_usage`].
    pub usage: v1::SrunStepUsage,
    /// The node of `usage.max_mem_task`.
    pub max_mem_node: String,
}

impl SrunStep {
    /// `None` unless all tasks have ended and were measured.
    pub fn complete_usage(&self) -> Option<&v1::SrunStepUsage> {
        (self.tasks > 0 && self.usage.tasks == self.tasks).then_some(&self.usage)
    }

    fn add_usage(&mut self, node: &str, more: v1::SrunStepUsage) {
        let usage = &mut self.usage;
        usage.tasks = usage.tasks.saturating_add(more.tasks);
        usage.user_cpu_ms = usage.user_cpu_ms.saturating_add(more.user_cpu_ms);
        usage.system_cpu_ms = usage.system_cpu_ms.saturating_add(more.system_cpu_ms);
        usage.total_mem_mib = usage.total_mem_mib.saturating_add(more.total_mem_mib);
        if more.max_mem_mib > usage.max_mem_mib {
            (usage.max_mem_mib, usage.max_mem_task) = (more.max_mem_mib, more.max_mem_task);
            node.clone_into(&mut self.max_mem_node);
        }
    }

    /// As Slurm names it: a step that a signal has ended counts as cancelled.
    pub fn state(&self) -> &'static str {
        match self.exit {
            _ if self.ended_unix_ms.is_none() => "RUNNING",
            v1::Exit { code: 0, signal: 0 } => "COMPLETED",
            v1::Exit { signal: 0, .. } => "FAILED",
            _ => "CANCELLED",
        }
    }

    pub fn run_ms(&self, now_ms: i64) -> i64 {
        (self.ended_unix_ms.unwrap_or(now_ms) - self.started_unix_ms).max(0)
    }

    pub fn node_list(&self) -> String {
        hostlist(self.nodes.iter().map(String::as_str))
    }

    /// A stable format, as that of the job.
    pub fn json(&self) -> Value {
        let time = |unix_ms| jiff::Timestamp::from_millisecond(unix_ms).ok().map(|time| time.to_string());
        let exit = self.ended_unix_ms.map(|_| self.exit);
        json!({
            "step": self.number,
            "name": self.name,
            "state": self.state(),
            "nodes": self.nodes,
            "tasks": self.tasks,
            "started": time(self.started_unix_ms),
            "ended": self.ended_unix_ms.and_then(time),
            "exit_code": exit.filter(|exit| exit.signal == 0).map(|exit| exit.code),
            "signal": exit.map(|exit| exit.signal).filter(|signal| *signal != 0),
        })
    }

    fn describe(&self, now_ms: i64) -> String {
        let detail = match self.state() {
            "FAILED" => format!(" with exit code {}", self.exit.code),
            "CANCELLED" => signal_name(self.exit.signal).map(|name| format!(" by SIG{name}")).unwrap_or_default(),
            _ => String::new(),
        };
        let tasks = if self.tasks == 1 { "1 task".to_owned() } else { format!("{} tasks", self.tasks) };
        let time = span(self.run_ms(now_ms));
        format!("{}: {}{detail}, {time}, {tasks} on {}", self.name, self.state(), self.node_list())
    }
}

#[derive(Debug, Default)]
pub struct SrunSteps {
    /// By their numbers.
    pub steps: Vec<SrunStep>,
    /// The nodes that did not respond. Their parts of the steps are missing.
    pub silent_nodes: Vec<String>,
    /// Every node has returned its records, so the attempt had no other steps.
    pub is_complete: bool,
}

/// Why a node's records are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Missing {
    Silent,
    /// The node has removed the attempt, or refuses the caller.
    Unavailable,
}

impl SrunSteps {
    /// Asks the job's nodes, within `timeout`. In a secure cluster, only those who may manage the job get any.
    pub async fn of(follower: &Follower, job: &v1::Job, timeout: Duration) -> Self {
        let until = Instant::now() + timeout;
        let nodes: Vec<&String> = match job.attempts.last() {
            _ if job.token != 0 => job.parts.iter().map(|part| &part.node).collect(),
            last => last.iter().flat_map(|last| &last.nodes).collect(),
        };
        // Elsewhere srun refuses to run, because each rank would start all tasks.
        let is_slurm =
            job.spec.as_ref().and_then(|spec| spec.body.as_ref()?.attached.as_ref()).is_some_and(|it| it.slurm);
        if nodes.is_empty() || !is_slurm && ranks(job) > 1 {
            return Self { is_complete: true, ..Self::default() };
        }
        let permit = timeout_at(until, listing_permit(follower, job)).await.ok().flatten();
        let ranks_per_node = (ranks(job) / nodes.len() as u32).max(1);
        let ask = async |index: u32| {
            let records = node_records(follower, job, index * ranks_per_node, permit.clone());
            timeout_at(until, records).await.unwrap_or(Err(Missing::Silent))
        };
        let replies: Vec<_> =
            stream::iter(0..nodes.len() as u32).map(ask).buffered(MAX_CONCURRENT_NODES).collect().await;
        Self::merge(nodes.into_iter().zip(replies))
    }

    fn merge<'a>(replies: impl Iterator<Item = (&'a String, Result<Vec<v1::SrunStep>, Missing>)>) -> Self {
        let (mut steps, mut silent_nodes, mut is_complete) = (BTreeMap::<u32, SrunStep>::new(), Vec::new(), true);
        for (node, records) in replies {
            is_complete &= records.is_ok();
            silent_nodes.extend(matches!(records, Err(Missing::Silent)).then(|| node.clone()));
            for record in records.into_iter().flatten() {
                let v1::SrunStep {
                    number,
                    name,
                    tasks,
                    started_unix_ms,
                    ended_unix_ms,
                    exit,
                    cores,
                    gpus,
                    limit_ms,
                    usage,
                } = record;
                let ended_unix_ms = (ended_unix_ms != 0).then_some(ended_unix_ms);
                let first = || SrunStep {
                    number,
                    name,
                    tasks,
                    started_unix_ms,
                    ended_unix_ms,
                    cores,
                    gpus,
                    limit_ms,
                    ..Default::default()
                };
                let step = steps.entry(number).or_insert_with(first);
                step.add_usage(node, usage.unwrap_or_default());
                step.nodes.push(node.clone());
                step.started_unix_ms = step.started_unix_ms.min(started_unix_ms);
                step.ended_unix_ms = step.ended_unix_ms.zip(ended_unix_ms).map(|(a, b)| a.max(b));
                step.exit = std::cmp::max_by_key(step.exit, exit.unwrap_or_default(), |exit| (exit.signal, exit.code));
            }
        }
        Self { steps: steps.into_values().collect(), silent_nodes, is_complete }
    }

    /// The lines of `ares show`, each behind its head.
    pub fn lines(&self, job_id: u64, now_ms: i64) -> Vec<(String, String)> {
        let mut shown: Vec<&SrunStep> = self.steps.iter().collect();
        shown.sort_by_key(|step| std::cmp::Reverse((step.ended_unix_ms.is_none(), step.number)));
        shown.truncate(MAX_SHOWN_STEPS);
        shown.sort_by_key(|step| step.number);
        let mut lines: Vec<_> =
            shown.iter().map(|step| (format!("Step {}", step.number), step.describe(now_ms))).collect();
        let hidden = self.steps.len() - shown.len();
        lines.extend((hidden > 0).then(|| ("  and".to_owned(), format!("{hidden} more: sacct -j {job_id} lists all"))));
        lines
    }
}

async fn listing_permit(follower: &Follower, job: &v1::Job) -> Option<v1::Permit> {
    let client = &follower.client;
    if !client.is_encrypted() || !job.details_for.is_empty() || job.is_shared {
        return None;
    }
    match own_permit(client, job).await {
        None => permit_for(follower, job.id, Purpose::List).await.ok()?,
        own => own,
    }
}

async fn node_records(
    follower: &Follower,
    job: &v1::Job,
    rank: u32,
    permit: Option<v1::Permit>,
) -> Result<Vec<v1::SrunStep>, Missing> {
    let source = source(follower, job, OutputSelector { rank, ..Default::default() }).await;
    let source = source.ok().flatten().ok_or(Missing::Silent)?;
    let transport = follower.client.transport_to_agent(&source.address).map_err(|_| Missing::Silent)?;
    let request = v1::MeasureRequest { token: source.token, permit, steps: true, ..Default::default() };
    match AgentLogsClient::new(transport).measure(request).await {
        Ok(reply) => Ok(reply.into_inner().steps),
        Err(status) => Err(match status.code() {
            Code::NotFound | Code::PermissionDenied => Missing::Unavailable,
            _ => Missing::Silent,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(number: u32, started_unix_ms: i64, ended_unix_ms: i64, code: i32) -> v1::SrunStep {
        let exit = Some(v1::Exit { code, signal: 0 });
        let usage = (ended_unix_ms > 0).then(|| v1::SrunStepUsage { tasks: 1, user_cpu_ms: 7, ..Default::default() });
        v1::SrunStep {
            number,
            name: "train".into(),
            tasks: 2,
            started_unix_ms,
            ended_unix_ms,
            exit,
            usage,
            ..Default::default()
        }
    }

    #[test]
    fn a_step_ends_when_it_has_ended_on_every_node() {
        let nodes = ["n1", "n2", "n3"].map(str::to_owned);
        let replies = [
            Ok(vec![record(0, 10, 20, 0), record(1, 30, 40, 0)]),
            Ok(vec![record(0, 5, 25, 3), record(1, 30, 0, 0)]),
            Err(Missing::Silent),
        ];
        let SrunSteps { steps, silent_nodes, is_complete } = SrunSteps::merge(nodes.iter().zip(replies));
        let summary = |step: &SrunStep| (step.state(), step.run_ms(100), step.node_list());
        assert_eq!(summary(&steps[0]), ("FAILED", 20, "n[1-2]".to_owned()));
        assert_eq!(summary(&steps[1]), ("RUNNING", 70, "n[1-2]".to_owned()));
        assert_eq!((silent_nodes, is_complete), (vec!["n3".to_owned()], false));
        let cpu_ms = |step: &SrunStep| step.complete_usage().map(|usage| usage.user_cpu_ms);
        assert_eq!((cpu_ms(&steps[0]), cpu_ms(&steps[1])), (Some(14), None));
    }

    #[test]
    fn a_truncated_step_list_still_shows_an_old_running_step() {
        let records = (0..30).map(|number| record(number, 1, i64::from(number), 0)).collect();
        let lines = SrunSteps::merge([(&"n1".to_owned(), Ok(records))].into_iter()).lines(17, 100);
        let heads: Vec<&str> = lines.iter().map(|(head, _)| head.as_str()).collect();
        assert_eq!((heads.len(), &heads[..2]), (MAX_SHOWN_STEPS + 1, &["Step 0", "Step 21"][..]));
    }
}
