//! Sends the mail that jobs ask for, by the site's mail program.
//!
//! A leader tells of the events of its own term alone, and the state keeps no record of what was sent. So no mail is sent
//! twice, and one may be lost when the leader changes.

mod message;
mod program;

use std::sync::Arc;
use std::time::Duration;

use statemachine::{JobId, Revision, State};

use super::LeaderContext;
use message::MailMessage;
pub use program::Mailer;

/// Time between two looks at the events.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// `seen`: the revision at which the term began.
pub(super) async fn run(context: Arc<LeaderContext>, mailer: Mailer, mut seen: Revision) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let state = context.replica.state();
        // Entries of the next leader may be applied before this loop is ended.
        if state.meta.applied.term != context.leadership.term {
            continue;
        }
        if seen < state.events_floor() {
            let to = state.events_floor();
            tracing::warn!(from = %seen, %to, "no mail is sent about these revisions: their events are gone");
        }
        letters(&state, seen).into_iter().for_each(|letter| mailer.send(letter));
        seen = state.meta.rev;
    }
}

pub(super) fn send_idle_notice(mailer: &Mailer, state: &State, job: JobId, detail: &str) {
    if let Some(message) = MailMessage::idle(state, job, detail) {
        mailer.send(message);
    }
}

fn letters(state: &State, seen: Revision) -> Vec<MailMessage> {
    let events = state.events_since(seen.max(state.events_floor())).into_iter().flatten();
    events
        .filter_map(|event| Some(MailMessage::compose(state, &state.mail_about(&event.what)?, event.wall_ms)))
        .collect()
}
