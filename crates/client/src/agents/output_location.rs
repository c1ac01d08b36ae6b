//! Where a job's output is stored, and for how long.

use std::fmt;
use std::time::Duration;

use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{Client, v1};
use serde_json::{Value, json};
use vocabulary::JobState;

use super::source::find_node;
use crate::connect::calls::named;
use crate::connect::shown_user;
use crate::output;
use crate::output::humanize::moment;

/// `ares show` does not wait longer for a silent node.
pub const AGENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Where the newest attempt's output lies, and how long it is kept.
pub struct OutputLocation {
    pub node: String,
    /// `None` if the node does not answer.
    pub directory: Option<String>,
    /// Retention after the job's end, if it is known.
    pub keep_ms: Option<i64>,
    /// `None` while the job runs.
    pub until_unix_ms: Option<i64>,
    /// Processes that still ran when the job's command had ended, by name.
    pub left_running: Vec<String>,
    /// Paths that the job named and filled in its own temporary directories.
    pub temporary_paths: Vec<String>,
}

impl OutputLocation {
    /// A stable format, like the job's JSON.
    pub fn json(&self) -> Value {
        json!({
            "node": self.node,
            "directory": self.directory,
            "kept_until": self.until_unix_ms.map(output::time),
            "left_running": self.left_running,
            "temporary_paths": self.temporary_paths,
        })
    }

    /// The hint for a job that may have written its results to its own /tmp.
    pub fn deleted_paths(&self) -> Option<String> {
        (!self.temporary_paths.is_empty()).then(|| {
            let paths = self.temporary_paths.join(", ");
            format!("{paths}, with the job's own temporary files. Write results to its directory to keep them")
        })
    }

    /// The hint for a job whose command ended before its work: a script that starts it with `&`, and does not wait.
    pub fn cut_off(&self, job: &v1::Job) -> Option<String> {
        let succeeded = job.result.as_ref().is_some_and(|result| result.outcome == JobState::Succeeded);
        let was = if self.left_running.len() == 1 { "was" } else { "were" };
        (succeeded && !self.left_running.is_empty()).then(|| {
            format!(
                "{} {was} still running when the job's command exited, and got killed. End the script with wait if \
                 it starts background processes with &",
                self.left_running.join(", ")
            )
        })
    }
}

impl fmt::Display for OutputLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "on {}", self.node)?;
        if let Some(directory) = &self.directory {
            write!(f, " in {directory}")?;
        }
        match (self.until_unix_ms, self.keep_ms) {
            (Some(until), _) => write!(f, ", until {}", moment(until)),
            (None, Some(keep_ms)) => write!(f, ", for {} after the job ends", output::age(keep_ms)),
            (None, None) => Ok(()),
        }
    }
}

/// `None` if there is no output, or if the attempt's node is no longer known.
pub async fn locate_output(client: &Client, job: &v1::Job) -> Option<OutputLocation> {
    let last = job.attempts.last().filter(|_| job.token == 0);
    let (node, address, token) = match (job.parts.first(), last) {
        (Some(part), None) => (part.node.clone(), Some(part.address.clone()), job.token),
        (_, Some(last)) => {
            let node = last.nodes.first()?.clone();
            let nodes = client.list_nodes(named([&node])).await.ok()?.nodes;
            match find_node(nodes, &node) {
                Some(machine) => (machine.name, Some(machine.address), last.token),
                None => (node, None, last.token),
            }
        }
        (None, None) => return None,
    };
    let query = async {
        let transport = client.transport_to_agent(&address?).ok()?;
        let permit = if job.result.is_some() { own_permit(client, job).await } else { None };
        let request = v1::IdentifyRequest { token, permit };
        Some(AgentLogsClient::new(transport).identify(request).await.ok()?.into_inner())
    };
    let agent = tokio::time::timeout(AGENT_TIMEOUT, query).await.ok().flatten().unwrap_or_default();
    let keep_ms = if job.keep_files_ms != 0 { job.keep_files_ms } else { agent.keep_output_ms };
    let keep_ms = (keep_ms != 0).then(|| i64::try_from(keep_ms).unwrap_or(i64::MAX));
    Some(OutputLocation {
        node,
        left_running: agent.left_running,
        temporary_paths: agent.temporary_paths,
        directory: Some(agent.output_dir).filter(|dir| !dir.is_empty()).map(|dir| format!("{dir}/{token}")),
        keep_ms,
        until_unix_ms: keep_ms
            .filter(|_| job.ended_unix_ms != 0)
            .map(|keep_ms| job.ended_unix_ms.saturating_add(keep_ms)),
    })
}

/// A permit for the user's own job in a secure cluster. A permit for another user's job would be audited as a read of
/// its output.
pub async fn own_permit(client: &Client, job: &v1::Job) -> Option<v1::Permit> {
    if !client.is_encrypted() || shown_user(client).await.ok()? != job.user {
        return None;
    }
    let mut updates = client.watch_job(v1::WatchJobRequest::of(job.id, true)).await.ok()?;
    updates.message().await.ok()??.permit
}
