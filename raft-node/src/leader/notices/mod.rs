//! Notices about jobs: mail for their users, and a webhook for the operator.
//!
//! A leader reports only the events of its own term, and the state has no record of deliveries. So a notice may be lost
//! when the leader changes.

mod digest;
mod webhook;

use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use statemachine::event::Change;
use statemachine::record::{MailType, TaskResult};
use statemachine::{JobId, Revision, State};

use super::LeaderContext;
use super::mail::{Mailer, message};
pub use webhook::{Webhook, WebhookOptions};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum NoticeKind {
    Stalled,
    Idle,
    Failed,
    /// Succeeded, or cancelled by a user.
    Ended,
}

impl NoticeKind {
    const ALL: [Self; 4] = [Self::Stalled, Self::Idle, Self::Failed, Self::Ended];

    pub fn name(self) -> &'static str {
        match self {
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
        Self::ALL.into_iter().find(|kind| kind.name() == name).ok_or("expected ended, failed, stalled or idle")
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

/// `seen`: the revision at which the term began.
pub(super) async fn run(context: Arc<LeaderContext>, mailer: Option<Mailer>, mut seen: Revision) {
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
    }
}
