//! One call with all its attempts at the replicas, and what the client learns from each.

use std::time::Duration;

use tokio::time::Instant;
use tonic::{Code, Response, Status};
use trust::{AccessToken, Role, is_permanent_error};

use super::overdue::Overdue;
use super::{Client, Elections, Transport, has_met, never_connected};
use crate::error::{Error, Failure};
use crate::names;
use crate::reason;
use crate::retry::{Action, Event, Retry};

/// A call without an answer for this long is reported through `on_silence`.
const SILENCE_NOTICE_DELAY: Duration = Duration::from_secs(2);
/// An attempt without an answer for this long marks its address as silent.
const SILENCE_THRESHOLD: Duration = Duration::from_millis(500);

/// How the wait for one attempt ended.
enum Waited<T> {
    Answer(T),
    Timeout,
    /// The replica at this address has announced that it leads now.
    Elected(String),
}

/// A call that is not answered yet.
pub struct Attempts<'a> {
    client: &'a Client,
    to_leader: bool,
    servers: Vec<String>,
    retry: Retry,
    elections: Elections,
    began: Instant,
    /// When a replica answered last, or the call began.
    heard: Instant,
    /// The leader that a replica named.
    named: Option<String>,
    /// The failure that the caller gets if no attempt succeeds.
    last: Option<Error>,
    /// The last replica that answered takes no calls from this client.
    is_barred: bool,
    /// Once an attempt was sent and not answered, the call's outcome is unknown unless a later attempt is answered.
    sent: bool,
    on_silence: Option<fn(&str, Duration)>,
    on_stranger: Option<fn(&str)>,
    on_ended: Option<fn() -> Option<AccessToken>>,
}

impl<'a> Attempts<'a> {
    /// Begins at `first`, if the client knows a leader, else at the `start`-th server.
    pub fn new(client: &'a Client, first: Option<String>, start: usize, to_leader: bool) -> Self {
        let (began, servers) = (Instant::now(), client.servers());
        Self {
            client,
            to_leader,
            retry: retry(client, servers.clone(), first, start).after_others(client.silent()),
            elections: client.elections(),
            servers,
            began,
            heard: began,
            named: None,
            last: None,
            is_barred: false,
            sent: false,
            on_silence: client.on_silence,
            on_stranger: client.on_stranger,
            on_ended: client.on_ended,
        }
    }

    pub async fn run<T, F, Fut>(mut self, call: F) -> Result<T, Error>
    where
        F: Fn(Transport) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let mut event = Event::Ready;
        let mut overdue = Overdue::<Fut>::new();
        loop {
            event = match self.retry.step(event, self.began.elapsed().as_millis() as u64) {
                Action::GiveUp => return Err(give_up(self.last, self.sent, &self.servers)),
                Action::Wait { ms } => {
                    let left = self.client.patience.call.saturating_sub(self.began.elapsed());
                    let backoff = (Duration::from_millis(ms) + self.client.jitter()).min(left);
                    tokio::select! {
                        () = tokio::time::sleep(backoff) => self.refresh_servers(),
                        leader = self.elections.next() => self.restart_at(leader),
                    }
                    Event::Ready
                }
                Action::Call { addr, timeout_ms } => {
                    let transport = self.transport(&addr)?;
                    let attempt_start = Instant::now();
                    let mut attempt = Box::pin(call(transport));
                    let answer = overdue.race(&addr, attempt.as_mut());
                    let failure = match self.wait(&addr, Duration::from_millis(timeout_ms), answer).await {
                        Waited::Answer((addr, Ok(response))) => {
                            self.client.note_answer(&addr, response.metadata());
                            self.client.note_success(response.metadata());
                            self.client.note_ca(&addr, response.metadata());
                            self.note_leader(addr);
                            return Ok(response.into_inner());
                        }
                        Waited::Answer((addr, Err(status))) => self.refusal(&addr, status),
                        Waited::Timeout => {
                            overdue.keep(&addr, attempt);
                            self.no_answer(&addr)
                        }
                        Waited::Elected(leader) => {
                            overdue.keep(&addr, attempt);
                            self.keep(self.no_answer(&addr), true);
                            self.restart_at(leader);
                            event = Event::Ready;
                            continue;
                        }
                    };
                    self.after(&addr, attempt_start, failure).await?
                }
            };
        }
    }

    /// The next attempt goes to a leader that has announced itself, whatever the call has tried so far.
    fn restart_at(&mut self, leader: String) {
        self.retry = retry(self.client, self.servers.clone(), Some(leader), 0).after_others(self.client.silent());
    }

    fn refresh_servers(&mut self) {
        let Some(members) = self.client.find_members.and_then(|find| find()) else { return };
        self.client.learn(members);
        let servers = self.client.servers();
        if servers != self.servers {
            self.retry = retry(self.client, servers.clone(), None, 0).after_others(self.client.silent());
            self.servers = servers;
        }
    }

    fn transport(&self, addr: &str) -> Result<Transport, Error> {
        // A single given address is trusted until a cluster has answered; among several, one may belong to another cluster by now.
        let has_answered = self.client.known().answered.is_some();
        let known_only = has_answered || self.client.shared.servers.len() > 1 || !self.is_given(addr);
        // A follower's redirect shows that only the leader can serve this read.
        let leader = self.client.unreachable_leader().filter(|_| self.to_leader || self.named.is_some());
        self.client.transport_to(addr, Role::Replica, (leader.and_then(|leader| leader.parse().ok()), None), known_only)
    }

    /// Whether the client was given this address, and did not learn it.
    fn is_given(&self, addr: &str) -> bool {
        self.client.shared.servers.iter().any(|given| given == addr)
    }

    /// Waits for the answer of `addr`, and reports once that the replicas are silent.
    async fn wait<T>(&mut self, addr: &str, timeout: Duration, answer: impl Future<Output = T>) -> Waited<T> {
        let answer = tokio::time::timeout(timeout, answer);
        tokio::pin!(answer);
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => return answer.map_or(Waited::Timeout, Waited::Answer),
                leader = self.elections.next() => return Waited::Elected(leader),
                () = tokio::time::sleep_until(self.heard + SILENCE_NOTICE_DELAY), if self.on_silence.is_some() => {
                    if let Some(tell) = self.on_silence.take() {
                        tell(addr, self.client.patience.call.saturating_sub(self.began.elapsed()));
                    }
                }
            }
        }
    }

    /// This replica has answered a call for the leader.
    fn note_leader(&self, addr: String) {
        if !self.to_leader {
            return;
        }
        let mut known = self.client.known();
        known.unreached.take_if(|_| self.named.as_ref() == Some(&addr));
        let is_new = known.leader.replace(addr.clone()).is_none_or(|before| before != addr);
        drop(known);
        if is_new && let Some(on_leader) = self.client.on_leader {
            on_leader(&self.client.shared.servers, &addr);
        }
    }

    fn refusal(&self, addr: &str, status: Status) -> Failure {
        let response_metadata = status.metadata().clone();
        let mut failure = Failure::from(status);
        if self.to_leader && failure.reason == reason::DISK_FULL.name {
            failure.message = format!("the disk of {addr} (leader) is full");
        }
        // Another cluster's members say nothing about this one.
        if failure.reason != reason::CLUSTER_MISMATCH.name {
            self.client.note_answer(addr, &response_metadata);
        }
        failure
    }

    fn no_answer(&self, addr: &str) -> Failure {
        Failure {
            code: Code::DeadlineExceeded,
            reason: String::new(),
            message: format!("{addr} did not answer within {}", waited(self.began.elapsed())),
            leader: None,
            retry_after: None,
            metadata: Default::default(),
        }
    }

    /// The retry event for a failed attempt, or an error if a retry would fail the same way.
    async fn after(&mut self, addr: &str, attempt_start: Instant, failure: Failure) -> Result<Event, Error> {
        let Some(next) = classify(&failure) else { return Err(failure.into()) };
        if next == Event::Unknown
            && let Some(token) = self.on_ended.take().and_then(|renew| renew())
        {
            self.client.hold(&token);
            return Ok(Event::Ready);
        }
        if next == Event::Stranger
            && let Some(event) = self.after_stranger(addr).await
        {
            return Ok(event);
        }
        if matches!(next, Event::Lost | Event::Unreachable) && attempt_start.elapsed() >= SILENCE_THRESHOLD {
            self.client.known().silent.insert(addr.to_owned(), Instant::now());
        }
        self.retry.set_silent(self.client.silent());
        self.note_no_leader(addr, &next);
        self.note_barred(&next);
        self.keep(failure, next == Event::Lost);
        Ok(next)
    }

    /// Handles a response from another cluster. `None` if the caller specified its cluster and should get the error.
    async fn after_stranger(&mut self, addr: &str) -> Option<Event> {
        // The address may lead to the right cluster again, while this connection stays with the other one.
        self.client.known().channels.remove(&(addr.to_owned(), Role::Replica));
        if !self.is_given(addr) {
            // A learned address that belongs to another cluster by now: its answer is not for the caller.
            return Some(Event::Stranger);
        }
        if self.client.known().identity.cluster.is_some() {
            return None;
        }
        if self.client.lives_beside(addr).await {
            self.on_stranger.take().iter().for_each(|tell| tell(addr));
            return Some(Event::Stranger);
        }
        if self.client.known().answered.is_some() {
            return None;
        }
        // The known cluster is gone: the given address counts.
        self.client.known().members = None;
        self.retry = retry(self.client, self.client.shared.servers.clone(), Some(addr.to_owned()), 0);
        Some(Event::Ready)
    }

    /// Notes that this replica does not lead, or can't be reached though another one names it.
    fn note_no_leader(&mut self, addr: &str, next: &Event) {
        match next {
            Event::NotLeader(leader) => self.named.clone_from(leader),
            Event::Lost | Event::Unreachable | Event::Barred if self.named.as_deref() == Some(addr) => {
                self.client.known().unreached = Some((addr.to_owned(), Instant::now()));
            }
            _ => {}
        }
        // A busy leader still leads, and the failure of a read says nothing about the leader.
        if self.to_leader && !matches!(next, Event::Busy { .. }) {
            self.client.known().leader.take_if(|leader| leader == addr);
        }
    }

    /// A client that is refused waits for a replica on its own machine alone, which knows its account and takes plaintext.
    fn note_barred(&mut self, next: &Event) {
        self.is_barred = match next {
            Event::Unknown | Event::Barred => true,
            Event::NotLeader(_) | Event::Busy { .. } => false,
            _ => self.is_barred,
        };
        let near = || self.servers.iter().filter(|server| names::is_near(server)).cloned().collect();
        self.retry.wait_for(self.is_barred.then(near));
    }

    /// Keeps the failure for the caller, unless an earlier one is more informative. `is_lost` means that the request
    /// may have taken effect.
    fn keep(&mut self, failure: Failure, is_lost: bool) {
        let may_count = self.to_leader && is_lost;
        self.sent |= may_count;
        // A replica's refusal tells the caller more than a later attempt without an answer, unless that attempt may have
        // taken effect.
        let error = Error::from(failure);
        let answered = |error: &Error| matches!(error, Error::Refused { .. });
        if answered(&error) {
            self.heard = Instant::now();
        }
        // So does reaching a replica of another cluster, or one without TLS, although no request was sent.
        let tells = |error: &Error| answered(error) || has_met(&error.to_string());
        if answered(&error) || may_count || !self.last.as_ref().is_some_and(tells) {
            self.last = Some(error);
        }
    }
}

fn retry(client: &Client, servers: Vec<String>, first: Option<String>, start: usize) -> Retry {
    let ms = |time: Duration| time.as_millis() as u64;
    let attempt = client.patience.attempt.max(client.known().jitter.max);
    Retry::new(servers, first, start, ms(client.patience.call), ms(attempt)).doubling_to(ms(client.longest_attempt))
}

/// What a failed attempt means for the next one; `None`: a refusal that another attempt would only repeat.
pub fn classify(failure: &Failure) -> Option<Event> {
    let name = failure.reason.as_str();
    if name == reason::NOT_LEADER.name {
        return Some(Event::NotLeader(failure.leader.clone()));
    }
    if name == reason::NO_QUORUM.name || name == reason::REVISION_NOT_LOCAL.name {
        return Some(Event::NotLeader(None));
    }
    if name == reason::STOPPING.name || failure.is_by_proxy() {
        return Some(Event::Unreachable);
    }
    if name == reason::CLUSTER_MISMATCH.name {
        return Some(Event::Stranger);
    }
    if name == reason::LOGIN_NEEDED.name {
        return Some(Event::Unknown);
    }
    if name == reason::TLS_NEEDED.name || name.is_empty() && is_permanent_error(&failure.message) {
        return Some(Event::Barred);
    }
    if let (Code::ResourceExhausted, Some(after)) = (failure.code, failure.retry_after) {
        return Some(Event::Busy { retry_ms: after.as_millis() as u64 });
    }
    match failure.code {
        Code::DeadlineExceeded => Some(Event::Lost),
        Code::Unavailable if name == reason::OUTCOME_UNKNOWN.name => Some(Event::Lost),
        Code::Unavailable if never_connected(&failure.message) => Some(Event::Unreachable),
        // The connection broke: the replica may have received the request.
        Code::Unavailable | Code::Cancelled | Code::Unknown | Code::Internal if name.is_empty() => Some(Event::Lost),
        _ => None,
    }
}

/// The duration as text, for the whole call and not only its last attempt.
fn waited(time: Duration) -> String {
    match time.as_millis() {
        ms @ ..1_000 => format!("{ms} ms"),
        ms => format!("{} s", (ms + 500) / 1_000),
    }
}

pub(super) fn give_up(last: Option<Error>, sent: bool, servers: &[String]) -> Error {
    let tried = servers.join(", ");
    match last {
        None => Error::Unreachable(format!("timed out before contacting {tried}")),
        Some(Error::Unreachable(text) | Error::Unknown(text)) if sent => {
            Error::Unknown(format!("{text} (asked {tried})"))
        }
        Some(error) if sent => Error::Unknown(format!("{error} (asked {tried})")),
        Some(Error::Unreachable(text) | Error::Unknown(text)) => Error::Unreachable(format!("{text} (asked {tried})")),
        // The replicas answered but named no leader, or only a dead one: the group has lost its quorum, or is electing.
        Some(Error::Refused { reason, code, .. }) if reason == reason::NOT_LEADER.name => Error::Refused {
            reason: reason::NO_QUORUM.name.to_owned(),
            code,
            message: format!("no leader was found (asked {tried})"),
            retry_after: None,
            metadata: Default::default(),
        },
        Some(refused) => refused,
    }
}
