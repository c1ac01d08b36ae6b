//! Records audit events that have no command of their own: backups, membership changes and denied calls. Any replica
//! may observe them; the leader writes them.

use std::time::{Duration, Instant};

use proto::client::{Client, Transport, classify};
use proto::v1::audit_client::AuditClient;
use proto::{Identity, error, v1};
use statemachine::command::Command;
use tonic::Status;

use crate::api::Api;

/// How long another replica waits for the leader.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a record is retried while there is no leader.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

impl Api {
    /// Records in the background that `user` made `change` to `subject`. A failure does not fail the request: an
    /// operator may need a backup precisely when the disk is full.
    pub(crate) fn record(&self, user: impl Into<String>, subject: impl Into<String>, change: impl Into<String>) {
        let note = v1::NoteRequest { user: user.into(), subject: subject.into(), change: change.into() };
        let (api, record) = (self.clone(), format!("{note:?}"));
        drop(tokio::spawn(async move {
            if let Err(error) = api.deliver_note(note).await {
                tracing::warn!(%error, told = record, "failed to write an audit record");
            }
        }));
    }

    /// Also retries after an unknown outcome: a duplicate record is better than a missing one.
    async fn deliver_note(&self, note: v1::NoteRequest) -> Result<(), Status> {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            let written = match self.replica.is_leader() {
                true => self.write_note(note.clone()).await,
                false => self.pass_note(note.clone()).await,
            };
            let is_transient = written.clone().is_err_and(|status| classify(&status.into()).is_some());
            if !is_transient || self.replica.is_stopped() || Instant::now() >= deadline {
                return written;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    pub(super) async fn write_note(&self, note: v1::NoteRequest) -> Result<(), Status> {
        let v1::NoteRequest { user, subject, change } = note;
        self.commit(None, user, Command::Note { subject, change }).await.map(drop)
    }

    /// A connection to the leader for this replica's own requests.
    pub(crate) fn to_leader(&self) -> Result<Transport, Status> {
        let leader = self.leader_addr().ok_or_else(|| error::not_leader(None))?;
        let identity = Identity::new(&self.cluster, self.join_token.expose()).unwrap_or_default();
        let client = Client::new(Vec::new(), identity.trusting(self.replica.tls()));
        client.transport(&leader).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn pass_note(&self, note: v1::NoteRequest) -> Result<(), Status> {
        let transport = self.to_leader()?;
        let call = async { AuditClient::new(transport).note(note).await };
        let answer = tokio::time::timeout(FORWARD_TIMEOUT, call).await;
        answer.unwrap_or_else(|_| Err(Status::deadline_exceeded("the leader does not answer"))).map(drop)
    }
}
