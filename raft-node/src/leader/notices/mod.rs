//! Notices about jobs and nodes: mail for the jobs' users, and a webhook for the operator.
//!
//! A leader reports only the events of its own term, and the state has no record of deliveries. So a notice may be lost
//! when the leader changes.

mod digest;
mod webhook;

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use statemachine::audit::AuditEntry;
use statemachine::auth::rbac::abbreviate_names;
use statemachine::event::Change;
use statemachine::record::{MailType, TaskResult};
use statemachine::{JobId, Revision, State};

use super::LeaderContext;
use super::mail::{Mailer, message};
pub use webhook::{Webhook, WebhookOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoticeKind {
    /// An audit record about a node.
    Node,
    Stalled,
    Idle,
    Failed,
    /// Succeeded, or cancelled by a user.
    Ended,
}

impl NoticeKind {
    const ALL: [Self; 5] = [Self::Node, Self::Stalled, Self::Idle, Self::Failed, Self::Ended];

    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Stalled => "stalled",
            Self::Idle => "idle",
            Self::Failed => "failed",
            Self::Ended => "ended",
        }
    }
}

impl FromStr for NoticeKind {
    type Err = &'static str;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|kind| kind.name() == name).ok_or("expected ended, failed, stalled, idle or node")
    }
}

impl LeaderContext {
    /// Queues a notice for the webhook, if there is one.
    pub fn notify(&self, id: JobId, kind: NoticeKind, detail: &str) {
        let Some(webhook) = &self.webhook else { return };
        self.replica.with_state(|state| {
            let Some(job) = state.jobs.get(&id).map(|job| &job.value) else { return };
            let subject = match job.element() {
                Some(task) => format!("Task {}_{}", task.array, task.index),
                None if job.array().is_some() => format!("Array {id}"),
                None => format!("Job {id}"),
            };
            let (name, user) = (digest::quoted(&job.spec.name), digest::quoted(state.user_name(job.user)));
            let verb = if kind == NoticeKind::Idle { "is idle" } else { kind.name() };
            webhook.queue(
                kind,
                job.element().map(|task| task.array),
                format!("{subject} {name} of {user} {verb}: {detail}"),
            );
        });
    }

    /// An array is reported as a whole.
    fn notify_end(&self, state: &State, id: JobId, result: &TaskResult) {
        let Some(job) = state.jobs.get(&id).filter(|job| job.value.element().is_none()) else { return };
        let kind = if MailType::Fail.is_about(result) { NoticeKind::Failed } else { NoticeKind::Ended };
        let cause = message::task_counts(&job.value).or_else(|| message::cause(result));
        let cause = cause.map(|cause| format!(" ({cause})")).unwrap_or_default();
        self.notify(id, kind, &format!("{}{cause}", message::name(result.outcome)));
    }
}

/// `None` if the record is not about nodes.
fn node_notice(entry: &AuditEntry) -> Option<String> {
    let names: Vec<String> = entry.node_names().map(digest::quoted).collect();
    let kind = match names.len() {
        0 => return None,
        1 => "Node",
        _ => "Nodes",
    };
    let names = abbreviate_names(names.iter().map(String::as_str));
    let mut line = format!("{kind} {names}: {}", digest::quoted_clause(&entry.change));
    if entry.nodes.is_empty() {
        line += &format!(" by {}", digest::quoted(&entry.user));
    }
    let jobs: BTreeSet<&u64> = entry.nodes.values().flatten().collect();
    if !jobs.is_empty() {
        let jobs: Vec<String> = jobs.iter().map(ToString::to_string).collect();
        line += &format!("; jobs hit: {}", abbreviate_names(jobs.iter().map(String::as_str)));
    }
    Some(line)
}

/// `seen` and `audited`: the revision and the number of the last audit record when the term began.
pub(super) async fn run(context: Arc<LeaderContext>, mailer: Option<Mailer>, mut seen: Revision, mut audited: u64) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let state = context.replica.state();
        // Entries of the next leader may be applied before this loop is ended.
        if state.meta.applied.term != context.leadership.term {
            continue;
        }
        let floor = state.events_floor();
        if seen < floor {
            tracing::warn!(from = %seen, to = %floor, "notices were lost: their events are already compacted");
        }
        for event in state.events_since(seen.max(floor)).into_iter().flatten() {
            if let Some(mailer) = &mailer {
                mailer.handle(&state, event);
            }
            if let Change::ResultCommitted { task, result } = &event.what {
                context.notify_end(&state, task.job, result);
            }
        }
        seen = state.meta.rev;
        if let Some(webhook) = context.webhook.as_ref().filter(|_| audited < state.last_audit_number()) {
            let notices = state.audit_entries(audited, "").filter_map(|(entry, _)| node_notice(&entry));
            notices.for_each(|line| webhook.queue(NoticeKind::Node, None, line));
            audited = state.last_audit_number();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_notice_names_nodes_and_jobs_and_keeps_a_reason_inert() {
        let notice = |subject: &str, nodes: serde_json::Value| {
            let change = "out (\"`<!here> @all http://x.org\")";
            let line = serde_json::json!({
                "number": 1, "time": "", "user": "ann", "subject": subject, "change": change, "nodes": nodes, "before": "",
            });
            node_notice(&AuditEntry::read(&line.to_string()).expect("a record"))
        };
        let change = "`out (\"___here> _all http:__x\u{2024}org\")`";
        assert_eq!(notice("tenant n1", serde_json::json!({})), None);
        assert_eq!(notice("node n1", serde_json::json!({})), Some(format!("Node `n1`: {change} by `ann`")));
        assert_eq!(
            notice("nodes n1, n2", serde_json::json!({ "n1": [7], "n2": [7, 9] })),
            Some(format!("Nodes `n1`, `n2`: {change}; jobs hit: 7, 9"))
        );
    }
}
