//! openraft's network: appends, votes, snapshots and transfers of leadership, over the connections of `pool`.

use std::collections::VecDeque;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{Backoff, RPCOption, RPCTypes, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use proto::v1::{MissingFilesRequest, PeerBytes};
use tokio::sync::watch;
use tonic::{Code, Status};

use super::commit_piggyback::with_next_entries;
use super::pool::{CONNECT_TIMEOUT, Client, Pool, SNAPSHOT_TIMEOUT, TrafficClass, with_timeout};
use super::wire::{self, AppendResponse, SnapshotHeader, VoteMessage, Wire, WireError};
use crate::mutex::locked;
use crate::raft::election_guards::slow_disks::VOTE_TIMEOUT;
use crate::raft::snapshot::transfer::snapshot_parts;
use crate::raft::types::{Peer, Snapshot, SnapshotFiles, TypeConfig, Vote};

/// An append stream is reopened if its oldest request gets no response within this time, plus the transfer time of the
/// bytes in flight on the slowest link. It outlasts disk stalls without keeping users waiting for long.
const APPEND_STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The lowest assumed speed of a connection, in bytes per second: a fourth of a link of 64 KiB/s, over which replicas
/// can still join and catch up while appends share it with a snapshot.
const MIN_BYTES_PER_SECOND: u32 = 16 << 10;
/// How long a peer may take to accept a stream of appends, behind earlier data on the connection.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// Time between tries to reach a peer that does not answer.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// Makes openraft's network clients from the pool.
pub struct Network {
    pool: Pool,
}

impl Network {
    pub fn new(pool: Pool) -> Self {
        Self { pool }
    }

    fn link(&self, to: u64, peer: &Peer, lane: TrafficClass) -> PeerLink {
        PeerLink { pool: self.pool.clone(), to, addr: peer.peer_addr.clone(), lane }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = PeerLink;

    async fn new_client(&mut self, target: u64, node: &Peer) -> PeerLink {
        self.link(target, node, TrafficClass::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Peer) -> PeerLink {
        self.link(target, node, TrafficClass::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &Peer) -> PeerLink {
        self.link(target, node, TrafficClass::Snapshot)
    }
}

/// openraft's client for one peer.
pub struct PeerLink {
    pool: Pool,
    to: u64,
    addr: String,
    /// The connection for appends. Votes always use [`TrafficClass::Control`].
    lane: TrafficClass,
}

impl PeerLink {
    fn client(&self, lane: TrafficClass) -> Result<Client, RPCError<TypeConfig>> {
        self.pool
            .client(self.to, &self.addr, lane)
            .map_err(|status| self.failed(RPCTypes::AppendEntries, CONNECT_TIMEOUT, status))
    }

    fn failed(&self, action: RPCTypes, limit: Duration, status: Status) -> RPCError<TypeConfig> {
        if status.code() == Code::FailedPrecondition {
            self.pool.discovery_needed().notify_one();
        }
        failed(action, self.pool.me(), self.to, limit, status)
    }

    async fn ask_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        limit: Duration,
        pre: bool,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client(TrafficClass::Control)?;
        let data = wire::seal(&VoteMessage::from(request));
        let call = async { if pre { client.pre_vote(data).await } else { client.vote(data).await } };
        let answer = with_timeout(limit, call).await.map_err(|status| self.failed(RPCTypes::Vote, limit, status))?;
        decoded(answer.into_inner())
    }
}

/// Waits for a call as long as it makes progress: `sent` has the time of its last message.
async fn with_stall_timeout<T>(
    limit: Duration,
    sent: watch::Receiver<Instant>,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    let mut call = std::pin::pin!(call);
    loop {
        let due = *sent.borrow() + limit;
        match tokio::time::timeout(due.saturating_duration_since(Instant::now()), &mut call).await {
            Ok(answer) => return answer,
            Err(_) if *sent.borrow() + limit > due => {}
            Err(_) => return Err(Status::deadline_exceeded(format!("no progress for {} s", limit.as_secs()))),
        }
    }
}

/// Maps a failed call to openraft's errors: an unreachable peer is tried again after a pause, a slow one at once.
fn failed(action: RPCTypes, id: u64, target: u64, timeout: Duration, status: Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::DeadlineExceeded => RPCError::Timeout(Timeout { action, id, target, timeout }),
        Code::Cancelled | Code::Unknown | Code::Internal => RPCError::Network(NetworkError::new(&status)),
        _ => RPCError::Unreachable(Unreachable::new(&status)),
    }
}

fn decoded<T: Wire>(bytes: PeerBytes) -> Result<T, RPCError<TypeConfig>> {
    wire::open(bytes).map_err(unreadable)
}

fn unreadable(err: WireError) -> RPCError<TypeConfig> {
    RPCError::Unreachable(Unreachable::new(&err))
}

/// The unanswered requests of one stream.
struct Outstanding {
    /// How long a response may take, apart from the transfer time.
    timeout: Duration,
    /// Each request's size and the time when its response is due, oldest first.
    requests: VecDeque<(usize, Instant)>,
    bytes: usize,
}

impl Outstanding {
    fn new(timeout: Duration) -> Self {
        Self { timeout, requests: VecDeque::new(), bytes: 0 }
    }

    fn sent(&mut self, bytes: usize, now: Instant) {
        self.bytes += bytes;
        let on_the_way = Duration::from_secs_f64(self.bytes as f64 / f64::from(MIN_BYTES_PER_SECOND));
        self.requests.push_back((bytes, now + self.timeout + on_the_way));
    }

    fn answered(&mut self) {
        if let Some((bytes, _)) = self.requests.pop_front() {
            self.bytes -= bytes;
        }
    }

    fn due(&self) -> Option<Instant> {
        self.requests.front().map(|(_, due)| *due)
    }
}

impl RaftNetworkV2<TypeConfig> for PeerLink {
    type SnapshotData = SnapshotFiles;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let input = Box::pin(futures::stream::once(async { rpc }));
        let mut answers = self.stream_append(input, option).await?;
        match answers.next().await {
            Some(answer) => answer,
            None => Err(RPCError::Network(NetworkError::from_string("the stream ended without an answer"))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        Box::pin(async move {
            // openraft pauses between tries of an unreachable peer where it makes the next request. So the request is
            // awaited before connecting; otherwise a peer that is down would be tried without a pause.
            let mut input = input;
            let first = input.next().await;
            if self.pool.silent.load(Ordering::Relaxed) {
                return Err(RPCError::Unreachable(Unreachable::from_string("this leader is stepping down")));
            }
            let silent = self.pool.silent.clone();
            let input =
                with_next_entries(input.take_while(move |_| std::future::ready(!silent.load(Ordering::Relaxed))));
            let Some(first) = first else {
                return Ok(futures::stream::empty().boxed());
            };
            let mut client = self.client(self.lane)?;
            let input = futures::stream::once(async { first }).chain(input);
            #[cfg(feature = "planted")]
            if planted::planted(planted::Bug::AckBeforeQuorum) {
                return Ok(sent_is_stored(client, input));
            }
            let (open_timeout, response_timeout) = match self.lane {
                TrafficClass::Control => (self.pool.heartbeat_timeout(), self.pool.heartbeat_timeout()),
                _ => (STREAM_OPEN_TIMEOUT, APPEND_STALL_TIMEOUT),
            };
            let outstanding = Arc::new(Mutex::new(Outstanding::new(response_timeout)));
            let sent = outstanding.clone();
            let requests = input.map(move |request| {
                let message = wire::seal(&request);
                locked(&sent).sent(message.data.len(), Instant::now());
                message
            });
            let answers = with_timeout(open_timeout, client.append(requests))
                .await
                .map_err(|status| self.failed(RPCTypes::AppendEntries, open_timeout, status))?
                .into_inner();
            let (me, to) = (self.pool.me(), self.to);
            let answers = futures::stream::unfold(Some((answers, outstanding)), move |state| async move {
                let (mut answers, outstanding) = state?;
                match next_answer(&mut answers, &outstanding).await {
                    Ok(None) => None,
                    Ok(Some(bytes)) => match decoded::<AppendResponse>(bytes) {
                        Ok(AppendResponse(answer)) => {
                            locked(&outstanding).answered();
                            let goes_on = answer.is_ok();
                            Some((Ok(answer.map_err(AppendError::from)), goes_on.then_some((answers, outstanding))))
                        }
                        Err(err) => Some((Err(err), None)),
                    },
                    Err(status) => Some((Err(failed(RPCTypes::AppendEntries, me, to, response_timeout, status)), None)),
                }
            });
            let answers: BoxStream<'s, _> = Box::pin(answers);
            Ok(answers)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.ask_vote(rpc, VOTE_TIMEOUT, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        if self.pool.ballot.is_open() {
            return Err(RPCError::Unreachable(Unreachable::from_string("the last election may still be under way")));
        }
        self.ask_vote(rpc, option.soft_ttl(), true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client(TrafficClass::Snapshot).map_err(streaming)?;
        let header = SnapshotHeader { vote, meta: snapshot.meta };
        // Keeps the snapshot, and the log behind it, until the follower has it.
        let _held = snapshot.snapshot.clone();
        let (moves, sent) = watch::channel(Instant::now());
        let missing = missing_files(&mut client, &snapshot.snapshot, self.pool.request_timeout())
            .await
            .map_err(|status| streaming(self.failed(RPCTypes::InstallSnapshot, self.pool.request_timeout(), status)))?;
        let parts = snapshot_parts(header, snapshot.snapshot, missing).inspect(move |_| {
            moves.send_replace(Instant::now());
        });
        let send = with_stall_timeout(SNAPSHOT_TIMEOUT, sent, client.snapshot(parts));
        let cancel: Pin<Box<dyn Future<Output = ReplicationClosed> + Send>> = Box::pin(cancel);
        let answer = tokio::select! {
            answer = send => answer.map_err(|status| streaming(self.failed(RPCTypes::InstallSnapshot, SNAPSHOT_TIMEOUT, status)))?,
            closed = cancel => return Err(StreamingError::Closed(closed)),
        };
        let vote = decoded::<Vote>(answer.into_inner()).map_err(streaming)?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let limit = option.soft_ttl();
        let mut client = self.client(TrafficClass::Control)?;
        let data = wire::seal(&req);
        with_timeout(limit, client.transfer_leader(data))
            .await
            .map_err(|status| self.failed(RPCTypes::TransferLeader, limit, status))?;
        Ok(Ok(()))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RECONNECT_BACKOFF)))
    }
}

/// The snapshot files that the follower lacks; `None` if unknown, so that all are sent.
async fn missing_files(
    client: &mut Client,
    files: &SnapshotFiles,
    timeout: Duration,
) -> Result<Option<Vec<String>>, Status> {
    let request = MissingFilesRequest { manifest: files.manifest_bytes().into() };
    // Retry once, since the connection may predate a follower's restart.
    for _ in 0..2 {
        match with_timeout(timeout, client.missing_files(request.clone())).await {
            Ok(reply) => return Ok(Some(reply.into_inner().names)),
            // Otherwise a follower that comes up a moment later would be sent all history again.
            Err(status) if status.code() == Code::Unavailable => return Err(status),
            Err(_) => {}
        }
    }
    Ok(None)
}

fn streaming(err: RPCError<TypeConfig>) -> StreamingError<TypeConfig> {
    match err {
        RPCError::Timeout(err) => StreamingError::Timeout(err),
        RPCError::Network(err) => StreamingError::Network(err),
        RPCError::Unreachable(err) => StreamingError::Unreachable(err),
        RPCError::RemoteError(err) => StreamingError::Unreachable(Unreachable::new(&err)),
    }
}

/// The planted bug: acknowledges each append when it is sent, whether or not it arrives.
#[cfg(feature = "planted")]
fn sent_is_stored(
    mut client: Client,
    input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
) -> BoxStream<'static, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> {
    let (acks, answers) = tokio::sync::mpsc::unbounded_channel();
    let requests = input.map(move |request| {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        // Fails once the leadership is over, since no task reads the answers then.
        let _ = acks.send(Ok(Ok(last)));
        wire::seal(&request)
    });
    tokio::spawn(async move {
        let Ok(answers) = client.append(requests).await else { return };
        let mut answers = answers.into_inner();
        while let Ok(Some(_)) = answers.message().await {}
    });
    tokio_stream::wrappers::UnboundedReceiverStream::new(answers).boxed()
}

/// The stream's next response. Fails once the oldest outstanding request is overdue; an idle stream never times out.
async fn next_answer(
    answers: &mut tonic::Streaming<PeerBytes>,
    outstanding: &Mutex<Outstanding>,
) -> Result<Option<PeerBytes>, Status> {
    loop {
        let (due, timeout) = {
            let outstanding = locked(outstanding);
            (outstanding.due(), outstanding.timeout)
        };
        let wait = due.map_or(timeout, |due| due.saturating_duration_since(Instant::now()));
        match tokio::time::timeout(wait, answers.message()).await {
            Ok(answer) => return answer,
            Err(_) if due.is_some() => {
                let bytes = locked(outstanding).bytes;
                return Err(Status::deadline_exceeded(format!("an append timed out with {bytes} bytes in flight")));
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
