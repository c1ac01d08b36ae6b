//! The agent's calls to the cluster: registration, the session's stream, reports, job bodies. The typed client directs
//! each call to the leader; each answer becomes an event.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{Fuse, FusedFuture};
use proto::client::Patience;
use proto::desired::Mirror;
use proto::v1::agents_client::AgentsClient;
use proto::{Client, reason, v1};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use trust::PLAINTEXT;

/// Messages buffered for the network. A heartbeat that finds the buffer full is not sent, and so not acknowledged.
const MAX_OUTBOX_MESSAGES: usize = 16;
/// Wait after the end of a session, or after a failed attempt to open one. The client's jitter is added.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// Time limits for one attempt at one replica, and for a call with all its attempts.
pub const RPC_TIMEOUTS: Patience = Patience { call: Duration::from_secs(15), attempt: Duration::from_secs(2) };
/// The longest attempt of a call that waits for a commit, as a multiple of the usual one. A leader under load answers late, and
/// each repetition adds to its load: with a fixed limit a large fleet would never let it recover.
const MAX_TIMEOUT_FACTOR: u32 = 4;

/// How often the log repeats a problem that lasts.
const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The client for a call that waits for a commit: a report or a registration.
pub fn for_commit(client: &Client) -> Client {
    client
        .with_patience(Patience { call: 2 * RPC_TIMEOUTS.call, ..RPC_TIMEOUTS })
        .doubling_to(MAX_TIMEOUT_FACTOR * RPC_TIMEOUTS.attempt)
}

/// Problems that were logged lately: failing calls are repeated several times a second. Clones share the list.
#[derive(Clone, Default)]
pub struct LogThrottle(Arc<Mutex<BTreeMap<String, Instant>>>);

impl LogThrottle {
    /// Whether to log this problem now. Texts that differ only in digits (times, ports, counts) are the same problem.
    pub fn should_log(&self, what: &str) -> bool {
        let mut logged = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        logged.retain(|_, at| at.elapsed() < LOG_REPEAT_INTERVAL);
        // A plaintext mismatch persists, so log it as one problem, whichever calls fail.
        let is_open = what.contains(PLAINTEXT);
        let is_part = |letter: &char| !letter.is_ascii_digit();
        let what: String = if is_open { PLAINTEXT.to_owned() } else { what.chars().filter(is_part).collect() };
        let is_news = !logged.contains_key(&what);
        if is_news || is_open {
            logged.insert(what, Instant::now());
        }
        is_news
    }
}

/// A session's messages to the agent. They carry the session's `number`, since those of an older session are ignored.
pub enum SessionEvent {
    /// Replaces the session's previous stream, if any.
    Opened(StreamHandle),
    Message(v1::LeaderMessage),
    Closed,
    /// The cluster has removed this machine.
    Removed(proto::Error),
}

/// The sending half of a stream to the leader.
pub struct StreamHandle {
    /// The replica that accepted the stream.
    pub leader: Option<String>,
    outbox: mpsc::Sender<v1::AgentMessage>,
    doubted: Arc<Notify>,
}

/// A session under way; it ends when this is dropped.
pub struct Session {
    pub number: u64,
    task: JoinHandle<()>,
    pub stream: Option<StreamHandle>,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Session {
    /// `hello` is sent first: it identifies the agent, and has heartbeat number 0, whose acknowledgement extends no
    /// lease.
    pub fn open(
        client: &Client,
        hello: v1::AgentMessage,
        number: u64,
        events: mpsc::Sender<(u64, SessionEvent)>,
        throttle: LogThrottle,
    ) -> Self {
        let task = SessionTask { client: client.with_patience(RPC_TIMEOUTS), number, events, throttle };
        Self { number, task: tokio::spawn(task.run(hello)), stream: None }
    }

    /// Drops the message if the stream is closed or its buffer is full. The core notices the missing acknowledgement.
    pub fn send(&self, message: v1::AgentMessage) {
        if let Some(stream) = &self.stream {
            let _ = stream.outbox.try_send(message);
        }
    }

    /// Replaces the stream once a leader accepts a new one, unless an acknowledgement arrives first. Closing it right
    /// away would discard the late acknowledgements of an overloaded leader, and add to its load.
    pub fn doubt(&self) {
        if let Some(stream) = &self.stream {
            stream.doubted.notify_one();
        }
    }
}

struct Stream {
    handle: StreamHandle,
    inbox: Streaming<v1::LeaderMessage>,
}

struct SessionTask {
    client: Client,
    number: u64,
    events: mpsc::Sender<(u64, SessionEvent)>,
    throttle: LogThrottle,
}

impl SessionTask {
    async fn run(self, hello: v1::AgentMessage) {
        let mut next = self.connect(Some(&hello)).await;
        let error = loop {
            match next {
                Ok(stream) => next = self.receive(stream).await,
                Err(error) => break error,
            }
        };
        if self.throttle.should_log(&error) {
            tracing::info!(%error, "the session with the leader ended");
        }
        // Once a new leader has announced itself, there is no reason to wait.
        let _ = tokio::time::timeout(RECONNECT_DELAY + self.client.jitter(), self.client.elections().next()).await;
        self.emit(SessionEvent::Closed).await;
    }

    async fn emit(&self, event: SessionEvent) {
        let _ = self.events.send((self.number, event)).await;
    }

    async fn connect(&self, hello: Option<&v1::AgentMessage>) -> Result<Stream, String> {
        let opened = self.client.leader_call(|transport| async move {
            let (outbox, queue) = mpsc::channel(MAX_OUTBOX_MESSAGES);
            if let Some(hello) = hello {
                let _ = outbox.try_send(hello.clone());
            }
            let mut agents = AgentsClient::new(transport).max_decoding_message_size(proto::client::MAX_MESSAGE);
            Ok(agents.session(ReceiverStream::new(queue)).await?.map(|inbox| (outbox, inbox)))
        });
        match opened.await {
            Ok((outbox, inbox)) => {
                let handle = StreamHandle { leader: self.client.leader(), outbox, doubted: Arc::default() };
                Ok(Stream { handle, inbox })
            }
            Err(error) => {
                let text = with_advice(&error);
                if is_removed(&error) {
                    self.emit(SessionEvent::Removed(error)).await;
                }
                Err(text)
            }
        }
    }

    /// Opens a second stream, trying `leader` last. Nothing is sent on it yet: a leader sends desired sets to the stream
    /// with the newest message, and the agent may still keep the first one.
    async fn connect_replacement(&self, leader: Option<&str>) -> Result<Stream, String> {
        tokio::time::sleep(self.client.jitter()).await;
        if let Some(leader) = leader {
            if self.throttle.should_log(leader) {
                tracing::warn!(leader, "the leader does not acknowledge heartbeats; asking the other replicas");
            }
            self.client.found_silent(leader);
        }
        self.connect(None).await
    }

    /// Forwards the leader's messages to the agent. Returns the stream's replacement, which is opened when the agent doubts
    /// this leader or another one announces itself. An acknowledgement shows that this one still leads, and cancels that.
    async fn receive(&self, Stream { handle, mut inbox }: Stream) -> Result<Stream, String> {
        let (leader, doubted) = (handle.leader.clone(), handle.doubted.clone());
        let mut elections = self.client.elections();
        self.emit(SessionEvent::Opened(handle)).await;
        let mut mirror = Mirror::default();
        let mut replacement = pin!(Fuse::terminated());
        let error = loop {
            let message = tokio::select! {
                biased;
                () = doubted.notified() => {
                    if replacement.is_terminated() {
                        replacement.set(self.connect_replacement(leader.as_deref()).left_future().fuse());
                    }
                    continue;
                }
                // Also if this stream's own replica is elected: it may have been relaying to the previous leader.
                _ = elections.next() => {
                    replacement.set(self.connect(None).right_future().fuse());
                    continue;
                }
                message = inbox.message() => message,
                stream = &mut replacement => return stream,
            };
            let what = match message {
                Ok(Some(message)) => message.what,
                Ok(None) => break "the leader closed it".to_owned(),
                Err(status) => break status.message().to_owned(),
            };
            if matches!(what, Some(v1::leader_message::What::Ack(_))) {
                replacement.set(Fuse::terminated());
            }
            let what = what.map(|what| mirror.whole(what).ok_or("lease updates were missed")).transpose()?;
            self.emit(SessionEvent::Message(v1::LeaderMessage { what })).await;
        };
        // Keep-alive closes all streams to a frozen leader at once. Starting over would add to the next leader's load.
        if replacement.is_terminated() { Err(error) } else { replacement.await }
    }
}

/// The error, with what to do if the cluster was restored with another join token while this agent ran, or without the key
/// of its CA.
pub fn with_advice(error: &proto::Error) -> String {
    let text = error.to_string();
    if text.contains(PLAINTEXT) {
        return format!(
            "{text}: this node joined a secure cluster. If the cluster was restored without its ca.key, restore \
             the key. If it is meant to be open, delete certificate.json in the agent's directory, and restart \
             the agent with --server, --insecure and the join token"
        );
    }
    if text.contains(proto::error::tls_needed().message()) {
        return "this cluster is secure, and this agent does not know its CA: add the node with the command that \
             ares invite prints, or start the agent with ARES_CA and ARES_JOIN_TOKEN from a replica's DIR/env"
            .to_owned();
    }
    if trust::is_ca_mismatch(&text) {
        return format!(
            "{text}. If the cluster was restored, give its replica the latest ca.key and restart it. If this \
             node's certificate.json is outdated, restore the newest one; or, once its jobs have ended, remove \
             the node with ares node remove and add it again with ares invite"
        );
    }
    if error.reason() != reason::JOIN_TOKEN_REFUSED.name {
        return text;
    }
    format!("{text}: restart this agent with the ARES_JOIN_TOKEN from a replica's DIR/env")
}

/// The cluster of the replicas at these addresses, if none of them belongs to the known one.
pub async fn another_cluster(servers: &[String], known: &str) -> Option<String> {
    let mut other = None;
    for server in servers.iter().filter(|_| !known.is_empty()) {
        let timeouts = Patience { call: RPC_TIMEOUTS.attempt, attempt: RPC_TIMEOUTS.attempt };
        let client = Client::new(vec![server.clone()], proto::Identity::default()).with_patience(timeouts);
        match client.status(v1::StatusRequest {}).await {
            Ok(status) if status.cluster_id == known => return None,
            Ok(status) => other = Some(status.cluster_id),
            Err(_) => {}
        }
    }
    other
}

/// Whether the cluster has removed this machine: it refuses each call until the machine is invited again.
pub fn is_removed(error: &proto::Error) -> bool {
    error.reason() == reason::MACHINE_REMOVED.name
}

/// Whether the leader would refuse the first registration again. The agent then reports the reason and exits.
pub fn is_final(error: &proto::Error) -> bool {
    let finals = [
        reason::JOIN_TOKEN_REFUSED,
        reason::CLUSTER_MISMATCH,
        reason::IDENTITY_CONFLICT,
        reason::LEVEL_TOO_OLD,
        reason::INVALID_ARGUMENT,
        reason::INVALID_SPEC,
        reason::LIMIT,
    ];
    finals.iter().any(|reason| reason.name == error.reason())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tls_required_error_suggests_setting_the_ca() {
        let refused = proto::Error::Unreachable(proto::error::tls_needed().message().to_owned());
        assert!(with_advice(&refused).contains("ARES_CA"));
    }

    #[test]
    fn a_repeated_error_is_logged_once() {
        let troubles = LogThrottle::default();
        assert!(troubles.should_log("no answer within 200 ms"));
        assert!(!troubles.clone().should_log("no answer within 1900 ms"));
        assert!(troubles.should_log("the join token is not this cluster's"));
        assert!(troubles.should_log(&format!("register: {PLAINTEXT}")) && !troubles.should_log(PLAINTEXT));
    }
}
