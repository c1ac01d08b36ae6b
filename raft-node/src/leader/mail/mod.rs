//! Sends the mail that jobs request, through the site's mail program.

pub(super) mod message;
mod program;

use statemachine::command::ControlJob;
use statemachine::event::Event;
use statemachine::{JobId, State};

use message::MailMessage;

pub use program::Mailer;

impl Mailer {
    /// Tells a job's user that `actor` has held or requeued it.
    pub(crate) fn report_control(&self, state: &State, actor: &str, control: &ControlJob) {
        if let Some(message) = MailMessage::control(state, actor, control) {
            self.send(message);
        }
    }

    pub(super) fn handle(&self, state: &State, event: &Event) {
        if let Some(due) = state.mail_about(&event.what) {
            self.send(MailMessage::compose(state, &due, event.wall_ms));
        }
    }
}

pub(super) fn send_idle_notice(mailer: &Mailer, state: &State, job: JobId, detail: &str) {
    if let Some(message) = MailMessage::idle(state, job, detail) {
        mailer.send(message);
    }
}
