//! Finds the node that has the output of an srun task.

use std::str::FromStr;

use futures::{StreamExt, stream};
use proto::v1;
use proto::v1::agent_logs_client::AgentLogsClient;

use super::source::{OutputSelector, gone, in_time, ranks, source};
use crate::connect::follow::Follower;
use crate::exit::{Failure, NOT_FOUND};

const MAX_CONCURRENT_RANKS: usize = 32;

/// `[STEP.]TASK`.
#[derive(Clone, Copy, Debug)]
pub struct TaskSelector {
    step: Option<u32>,
    task: u32,
}

impl FromStr for TaskSelector {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let number =
            |text: &str| text.parse::<u32>().map_err(|_| "expected a task such as 3, or 0.3 for task 3 of step 0");
        let (step, task) = text.split_once('.').map_or((None, text), |(step, task)| (Some(step), task));
        Ok(Self { step: step.map(number).transpose()?, task: number(task)? })
    }
}

impl TaskSelector {
    /// Narrows `which` to this task, by default in the latest step that has it.
    pub async fn locate(
        self,
        follower: &Follower,
        job: &v1::Job,
        which: OutputSelector,
    ) -> Result<OutputSelector, Failure> {
        let lists = stream::iter(0..ranks(job)).map(|rank| list(follower, job, OutputSelector { rank, ..which }));
        let lists: Vec<_> = lists.buffered(MAX_CONCURRENT_RANKS).collect().await;
        let all = (0_u32..).zip(&lists).flat_map(|(rank, ids)| ids.iter().flatten().map(move |id| (rank, *id)));
        let matching = all.filter(|(_, id)| id.task == self.task && self.step.is_none_or(|step| step == id.step));
        if let Some((rank, id)) = matching.max_by_key(|(_, id)| id.step) {
            return Ok(OutputSelector { rank, step_task: Some(id), ..which });
        }
        let unknown = Failure::new(NOT_FOUND, format!("job {} has no record of that srun task", job.id))
            .advise(format!("ares logs {} prints the output of the whole job", job.id));
        Err(lists.into_iter().find_map(Result::err).unwrap_or(unknown))
    }
}

async fn list(follower: &Follower, job: &v1::Job, which: OutputSelector) -> Result<Vec<v1::StepTaskId>, Failure> {
    let Some(source) = source(follower, job, which).await? else { return Ok(Vec::new()) };
    let (token, rank, permit) = (source.token, which.rank, source.permit.clone());
    let request = v1::ReadLogRequest { token, rank, permit, report: true, tail_bytes: 1, ..Default::default() };
    let transport = follower.client.transport_to_agent(&source.address).map_err(|_| gone(&source, None))?;
    let first = async { AgentLogsClient::new(transport).read_log(request).await?.into_inner().message().await };
    let chunk = in_time(&follower.client, first).await.map_err(|status| gone(&source, Some(status)))?;
    Ok(chunk.and_then(|chunk| chunk.report).unwrap_or_default().tasks.iter().filter_map(|task| task.id).collect())
}
