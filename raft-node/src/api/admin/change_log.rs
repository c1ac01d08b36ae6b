//! Commits operators' changes and logs each with its old and new values and its author: authenticated in a secure
//! cluster, otherwise as the client states.

use std::fmt::{self, Display};
use std::net::IpAddr;

use proto::client::{CALLER, USER};
use statemachine::audit::Draft;
use statemachine::command::Command;
use statemachine::{Cmd, NodeId, RequestId};
use tonic::{Request, Status};
use trust::{PeerInfo, Role, Via};

use crate::api::{Api, Committed};
use crate::auth::authenticate::Person;

/// The actor in the replicated log where no name is known.
const ACTOR: &str = "operator";
/// Longest name that is logged, in characters.
const MAX_NAME_CHARS: usize = 64;

/// The author of a change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Author {
    /// The unverified user name that the client sent.
    user: String,
    person: Option<Person>,
    /// The client's address, if another replica forwarded the request.
    forwarded_for: String,
    from: Option<IpAddr>,
}

impl Author {
    pub(crate) fn from_request<T>(request: &Request<T>) -> Self {
        let header = |key: &str| {
            let text = request.metadata().get(key).and_then(|value| value.to_str().ok()).unwrap_or_default();
            text.chars().take(MAX_NAME_CHARS).collect::<String>()
        };
        let peer = request.extensions().get::<PeerInfo>();
        let from = peer.and_then(|peer| peer.from).map(|addr| addr.ip().to_canonical());
        let person = request.extensions().get::<Person>().cloned();
        // In a secure cluster only replicas forward requests. A known account implies a secure cluster.
        let is_client = peer.is_some_and(|peer| match peer.via {
            Via::Tls(role) => role != Some(Role::Replica),
            Via::Plain | Via::Exposed => peer.account.is_some(),
        });
        let forwarded_for = if is_client { String::new() } else { header(CALLER) };
        Self { user: header(USER), person, forwarded_for, from }
    }

    /// The authenticated name, or else the claimed one. Claimed names with spaces are ignored, since they could pose as
    /// a node in the replicated log.
    pub(crate) fn name(&self) -> Option<&str> {
        let stated = Some(self.user.as_str()).filter(|user| !user.is_empty() && !user.contains(char::is_whitespace));
        self.person.as_ref().map(|person| person.name.as_str()).or(stated)
    }

    /// The name in the replicated log.
    pub(crate) fn actor(&self) -> String {
        self.name().unwrap_or(ACTOR).to_owned()
    }

    /// The name, or else the address.
    pub(crate) fn caller(&self) -> String {
        self.name().map_or_else(|| self.address(), str::to_owned)
    }

    /// The original client's address; empty if unknown.
    pub(crate) fn address(&self) -> String {
        let from = || self.from.map(|from| from.to_string()).unwrap_or_default();
        if self.forwarded_for.is_empty() { from() } else { self.forwarded_for.clone() }
    }

    pub(crate) fn log(&self, change: &str) {
        tracing::info!("{change}{self}");
    }
}

impl Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(",")?;
        if let Some(person) = &self.person {
            write!(f, " by {person}")?;
        } else if !self.user.is_empty() {
            write!(f, " by {} (as the client says)", self.user)?;
        }
        let from = self.from.map_or_else(|| "an unknown address".to_owned(), |from| from.to_string());
        match self.forwarded_for.as_str() {
            "" => write!(f, " from {from}"),
            forwarded_for => write!(f, " from {forwarded_for} through {from}"),
        }
    }
}

impl Api {
    /// Commits an operator's command, and logs what it changed.
    pub(in crate::api) async fn commit_operator_change(
        &self,
        author: &Author,
        id: RequestId,
        body: Command,
    ) -> Result<Committed, Status> {
        self.operate_before(author, id, body, None).await
    }

    /// Like `commit_operator_change`, with a follow-up command as in [`Api::commit_before`].
    pub(super) async fn operate_before(
        &self,
        author: &Author,
        id: RequestId,
        body: Command,
        follow_up: Option<(NodeId, Command)>,
    ) -> Result<Committed, Status> {
        // A replayed request changes nothing, so its follow-up must not run either.
        let follow_up = follow_up.filter(|_| !self.replica.with_state(|state| state.requests.contains(&id)));
        let actor = author.actor();
        let draft = self.replica.with_state(|state| Draft::begin(state, &actor, &body));
        let done = self.commit_before(Cmd { request: Some(id), actor, body }, follow_up).await?;
        let draft = draft.filter(|_| !done.replayed);
        if let Some((subject, change)) = draft.and_then(|draft| self.replica.with_state(|state| draft.describe(state)))
        {
            author.log(&format!("{subject}: {change}"));
        }
        Ok(done)
    }
}

#[cfg(test)]
mod tests {
    use trust::Account;

    use super::*;

    #[test]
    fn a_changes_author_is_described_by_user_and_verified_address() {
        let from = Some(IpAddr::from([10, 77, 0, 31]));
        let author = Author { user: "root".into(), from, ..Author::default() };
        assert_eq!(author.to_string(), ", by root (as the client says) from 10.77.0.31");
        assert_eq!((author.actor().as_str(), author.address().as_str()), ("root", "10.77.0.31"));
        for user in ["", "node 4"] {
            assert_eq!(Author { user: user.into(), ..Author::default() }.actor(), ACTOR, "{user:?} is no person");
        }
        let passed_on = |via, account| {
            let mut request = Request::new(());
            request.metadata_mut().insert(CALLER, "10.77.0.9".parse().expect("plain ASCII"));
            let from = from.map(|from| (from, 7401).into());
            request.extensions_mut().insert(PeerInfo { from, via, key: None, account, in_job: false });
            Author::from_request(&request).to_string()
        };
        for via in [Via::Plain, Via::Tls(Some(Role::Replica))] {
            assert_eq!(passed_on(via, None), ", from 10.77.0.9 through 10.77.0.31");
        }
        let alice = Account { name: "alice".into(), is_system: false };
        for (via, account) in [(Via::Tls(None), None), (Via::Plain, Some(alice))] {
            assert_eq!(passed_on(via, account), ", from 10.77.0.31", "a client can't hide its address");
        }
    }
}
