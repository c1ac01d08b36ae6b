//! The context in which a command is applied, and replies that many commands share.

use crate::command::{Code, Rejection, Reply};
use crate::event::Change;
use crate::id::{NodeId, RequestId, Revision, SessionId};
use crate::record::StoredReply;
use crate::rules::JobKind;
use crate::state::State;

/// The context of one command.
pub(crate) struct Ctx<'a> {
    pub salt: u64,
    pub actor: &'a str,
    pub request: Option<RequestId>,
    /// The revision that this command gets if it changes the keyspace.
    pub rev: Revision,
    /// The id that the next job would have got when the command began.
    pub next_job: u64,
    /// The submitted job is an instance of a service that is already deployed.
    pub starts_instance: bool,
    /// Set if the submitted job is a service's or a partner's.
    pub job_kind: Option<JobKind>,
    pub changes: Vec<Change>,
}

impl<'a> Ctx<'a> {
    pub(crate) fn new(state: &State, salt: u64, actor: &'a str, request: Option<RequestId>) -> Self {
        let rev = Revision(state.meta.rev.0.saturating_add(1));
        Self {
            salt,
            actor,
            request,
            rev,
            next_job: state.meta.next_job,
            starts_instance: false,
            job_kind: None,
            changes: Vec::new(),
        }
    }

    pub(crate) fn emit(&mut self, change: Change) {
        self.changes.push(change);
    }
}

pub(crate) const DONE: Result<Reply, Rejection> = Ok(Reply::Stored(StoredReply::Done));

pub(crate) fn unknown_node(node: NodeId) -> Rejection {
    Rejection::new(Code::NotFound, format!("there is no node {node}"))
}

pub(crate) fn unknown_session(id: SessionId) -> Rejection {
    Rejection::new(Code::SessionUnknown, format!("there is no session {id}: it was ended, or its ttl passed"))
}
