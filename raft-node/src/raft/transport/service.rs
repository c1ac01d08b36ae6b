//! The gRPC service for the other replicas, on Raft's own port. `pool` and `network` are the calling side.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, TransferLeaderRequest, VoteRequest};
use proto::v1::snapshot_part::What;
use proto::v1::{
    FetchHistoryRequest, FetchSnapshotRequest, HistoryRow, IdentifyReplicaReply, IdentifyReplicaRequest, Introduction,
    IntroductionReply, KeysHeld, KeysOrder, KnownLevelReply, KnownLevelRequest, ListUploadsReply, ListUploadsRequest,
    MembershipRequest, MissingFilesReply, MissingFilesRequest, PeerBytes, ReadIndexReply, ReadIndexRequest,
    SnapshotPart, StoreUploadReply, TryLargeReply, TryLargeRequest, UploadArchive,
};
use statemachine::storage::{self, StateImage};
use statemachine::{JobId, LEVEL, State};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::mtu_probe;
use super::peer_discovery::PeerDiscovery;
use super::pool::{AT, FROM, PROCESS};
use super::wire::{self, AppendResponse, SnapshotHeader, VoteMessage, Wire};
use crate::auth::key_rotation::KeyRotation;
use crate::files::uploads::Uploads;
use crate::files::uploads::store::{Chunks, Store};
use crate::linearizable_read::Reads;
use crate::log::storage::to_id;
use crate::log::{LogError, LogReader};
use crate::raft::Raft;
use crate::raft::election_guards::copy_guard::CopyGuard;
use crate::raft::snapshot::transfer::{MAX_HISTORY_JOBS, file_parts, is_whole, receive_files, written};
use crate::raft::state::machine::Shared;
use crate::raft::types::{LogId, Peer, SnapshotFiles, TypeConfig, Vote};
use crate::runtime::blocking;
use crate::wall_clock::wall_ms;

/// Rows of history that may wait for the network.
const MAX_QUEUED_ROWS: usize = 64;
/// How long a snapshot may take to be written on request.
const SNAPSHOT_BUILD_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between attempts to trigger that snapshot.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The service of one replica.
pub struct PeerService {
    pub raft: Raft,
    pub reads: Reads,
    /// This replica's id in decimal, as in the metadata.
    pub replica: String,
    pub shared: Arc<Shared>,
    pub caution: CopyGuard,
    pub log: LogReader,
    pub acquaintance: PeerDiscovery,
    pub renewal: Arc<KeyRotation>,
    pub uploads: Uploads,
}

impl PeerService {
    /// Rejects a caller that has a member's ID but is not known as that member, since a copy may run beside its
    /// original. Only RPCs with side effects need this check. Any replica of the cluster may send queries, even before
    /// it can introduce itself.
    fn check<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let number = |key| metadata_value(request, key)?.parse::<u64>().ok();
        let (Some(from), Some(process)) = (number(FROM), number(PROCESS)) else { return Ok(()) };
        let at = metadata_value(request, AT).unwrap_or_default();
        if self.acquaintance.pool().with_book(|book| book.knows(from, process, at)) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!("replica {from} is not known at {at:?} yet: it must introduce itself")))
    }

    /// Refuses a leader that this replica may not follow.
    fn check_leader<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.check(request)?;
        if self.caution.may_follow() {
            return Ok(());
        }
        Err(Status::unavailable("this replica's directory is a copy, and not every other member has answered it yet"))
    }

    fn vote_request(&self, message: PeerBytes) -> Result<VoteRequest<TypeConfig>, Status> {
        let own_vote = self.raft.metrics().borrow_watched().vote;
        Ok(opened::<VoteMessage>(message)?.into_request(own_vote))
    }
}

fn metadata_value<'a, T>(request: &'a Request<T>, key: &str) -> Option<&'a str> {
    request.metadata().get(key)?.to_str().ok()
}

fn decoded<T: Wire>(bytes: Bytes) -> Result<T, Status> {
    wire::decode(bytes).map_err(|err| Status::invalid_argument(err.to_string()))
}

fn stopped(err: impl std::fmt::Display) -> Status {
    Status::unavailable(err.to_string())
}

fn opened<T: Wire>(message: PeerBytes) -> Result<T, Status> {
    wire::open(message).map_err(|err| Status::invalid_argument(err.to_string()))
}

#[tonic::async_trait]
impl proto::v1::peer_server::Peer for PeerService {
    type AppendStream = BoxStream<'static, Result<PeerBytes, Status>>;

    async fn append(&self, request: Request<Streaming<PeerBytes>>) -> Result<Response<Self::AppendStream>, Status> {
        self.check_leader(&request)?;
        // openraft assumes that all logs agree below its commit point, and would continue on top of another history.
        let (log, shared) = (self.log.clone(), self.shared.clone());
        let requests = readable_appends(request.into_inner()).take_while(move |request| {
            let entries = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
            let agrees =
                agrees(&log, &request.vote, entries).inspect_err(|error| shared.fail(error.to_string())).is_ok();
            std::future::ready(agrees)
        });
        let answers = self.raft.stream_append(requests).map(|answer| match answer {
            Ok(answer) => Ok(wire::seal(&AppendResponse(answer.map_err(StreamAppendError::from)))),
            Err(fatal) => Err(stopped(fatal)),
        });
        Ok(Response::new(answers.boxed()))
    }

    async fn vote(&self, request: Request<PeerBytes>) -> Result<Response<PeerBytes>, Status> {
        self.check(&request)?;
        let ask = self.vote_request(request.into_inner())?;
        let answer = self.caution.vote(&self.raft, ask).await.map_err(stopped)?;
        Ok(Response::new(wire::seal(&answer)))
    }

    async fn pre_vote(&self, request: Request<PeerBytes>) -> Result<Response<PeerBytes>, Status> {
        self.check(&request)?;
        let ask = self.vote_request(request.into_inner())?;
        let mut answer = self.caution.pre_vote(&self.raft, ask).await.map_err(stopped)?;
        answer.vote_granted &= !self.acquaintance.pool().ballot.is_open();
        Ok(Response::new(wire::seal(&answer)))
    }

    async fn snapshot(&self, request: Request<Streaming<SnapshotPart>>) -> Result<Response<PeerBytes>, Status> {
        self.check_leader(&request)?;
        let mut parts = request.into_inner();
        let header = match parts.message().await?.and_then(|part| part.what) {
            Some(What::Header(bytes)) => decoded::<SnapshotHeader>(bytes)?,
            _ => return Err(Status::invalid_argument("a snapshot must begin with its header")),
        };
        if let Err(error) = agrees(&self.log, &header.vote, header.meta.last_log_id) {
            self.shared.fail(error.to_string());
            return Err(stopped(error));
        }
        let received = receive_files(&self.shared.snapshots(), parts).await;
        let files = received.inspect_err(|status| {
            tracing::warn!(
                leader = header.vote.leader_id.node_id,
                what = status.message(),
                "failed to receive the leader's snapshot; the leader will retry"
            );
        })?;
        let snapshot = openraft::Snapshot { meta: header.meta, snapshot: files };
        let answer = self.raft.install_full_snapshot(header.vote, snapshot).await.map_err(stopped)?;
        Ok(Response::new(wire::seal(&answer.vote)))
    }

    async fn missing_files(
        &self,
        request: Request<MissingFilesRequest>,
    ) -> Result<Response<MissingFilesReply>, Status> {
        let (snapshots, manifest) = (self.shared.snapshots(), request.into_inner().manifest);
        let names = written(blocking(move || storage::snapshot::missing(&snapshots, &manifest)).await)?;
        Ok(Response::new(MissingFilesReply { names }))
    }

    async fn transfer_leader(&self, request: Request<PeerBytes>) -> Result<Response<PeerBytes>, Status> {
        self.check(&request)?;
        let ask: TransferLeaderRequest<TypeConfig> = opened(request.into_inner())?;
        if !self.caution.may_lead() {
            return Err(Status::aborted("this replica's directory is a copy that has not caught up yet"));
        }
        self.raft
            .handle_transfer_leader(ask)
            .await
            .map_err(stopped)?
            .map_err(|refused| Status::aborted(refused.to_string()))?;
        Ok(Response::new(PeerBytes::default()))
    }

    async fn read_index(&self, _: Request<ReadIndexRequest>) -> Result<Response<ReadIndexReply>, Status> {
        let index = self.reads.leader_index().await.map_err(stopped)?;
        Ok(Response::new(ReadIndexReply { index }))
    }

    async fn known_level(&self, _: Request<KnownLevelRequest>) -> Result<Response<KnownLevelReply>, Status> {
        Ok(Response::new(KnownLevelReply { level: u32::from(LEVEL) }))
    }

    async fn identify(
        &self,
        request: Request<IdentifyReplicaRequest>,
    ) -> Result<Response<IdentifyReplicaReply>, Status> {
        if metadata_value(&request, FROM) == Some(&self.replica)
            && let Some(process) = metadata_value(&request, PROCESS).and_then(|process| process.parse().ok())
        {
            self.acquaintance.meet_twin(process, metadata_value(&request, AT).unwrap_or_default());
        }
        Ok(Response::new(self.acquaintance.identity()))
    }

    async fn membership(&self, _: Request<MembershipRequest>) -> Result<Response<PeerBytes>, Status> {
        let newest = self.raft.metrics().borrow_watched().membership_config.clone();
        Ok(Response::new(wire::seal(&*newest)))
    }

    async fn introduce(&self, request: Request<Introduction>) -> Result<Response<IntroductionReply>, Status> {
        let Introduction { replica_id, process, peer_addr, api_addr } = request.into_inner();
        let claimed = Peer { peer_addr, api_addr };
        self.caution.record_caller(replica_id, claimed.clone());
        let shut = self.acquaintance.finds_shut(replica_id, &claimed.api_addr);
        let met = self.acquaintance.verify_address(replica_id, Some(process), &claimed).await;
        let moved = self.acquaintance.moved();
        Ok(Response::new(IntroductionReply { wall_unix_ms: wall_ms(), shut, moved, ..met }))
    }

    async fn try_large(&self, request: Request<TryLargeRequest>) -> Result<Response<TryLargeReply>, Status> {
        if !request.get_ref().padding.is_empty() {
            return Ok(Response::new(TryLargeReply::default()));
        }
        let pool = self.acquaintance.pool();
        let members = pool.with_book(|book| book.ids());
        Ok(Response::new(TryLargeReply {
            reached: mtu_probe::reachable_peers(pool, members).await.into_iter().collect(),
        }))
    }

    async fn renew(&self, request: Request<KeysOrder>) -> Result<Response<KeysHeld>, Status> {
        self.check(&request)?;
        Ok(Response::new(self.renewal.take(request.get_ref()).await?))
    }

    type FetchSnapshotStream = BoxStream<'static, Result<SnapshotPart, Status>>;

    async fn fetch_snapshot(
        &self,
        request: Request<FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        let files = snapshot_of(&self.raft, &self.shared, request.into_inner().at_least).await?;
        Ok(Response::new(file_parts(files).map(Ok).boxed()))
    }

    type ReadUploadStream = Chunks;

    async fn read_upload(&self, request: Request<UploadArchive>) -> Result<Response<Chunks>, Status> {
        // A wrong digest would make an intact archive look damaged.
        self.check(&request)?;
        self.uploads.store.stream(request.into_inner()).await.map(Response::new)
    }

    async fn store_upload(&self, request: Request<UploadArchive>) -> Result<Response<StoreUploadReply>, Status> {
        self.check_leader(&request)?;
        self.uploads.ensure(request.into_inner()).await?;
        Ok(Response::new(StoreUploadReply {}))
    }

    async fn list_uploads(&self, _: Request<ListUploadsRequest>) -> Result<Response<ListUploadsReply>, Status> {
        Ok(Response::new(ListUploadsReply {
            serials: self.uploads.store.run(Store::list).await?.into_iter().collect(),
        }))
    }

    type FetchHistoryStream = BoxStream<'static, Result<HistoryRow, Status>>;

    async fn fetch_history(
        &self,
        request: Request<FetchHistoryRequest>,
    ) -> Result<Response<Self::FetchHistoryStream>, Status> {
        let jobs = request.into_inner().jobs;
        if jobs.len() > MAX_HISTORY_JOBS {
            let what = format!("{} jobs were requested, the limit is {MAX_HISTORY_JOBS}", jobs.len());
            return Err(Status::invalid_argument(what));
        }
        let image = self.shared.image().ok_or_else(|| stopped("a snapshot is being installed"))?;
        let (rows, queue) = mpsc::channel(MAX_QUEUED_ROWS);
        let state = self.shared.state();
        tokio::task::spawn_blocking(move || send_rows(&state, &image, jobs, &rows));
        Ok(Response::new(ReceiverStream::new(queue).map(Ok).boxed()))
    }
}

/// Sends the rows that this replica can read. The caller must find the others elsewhere.
fn send_rows(state: &State, image: &StateImage, jobs: Vec<u64>, rows: &mpsc::Sender<HistoryRow>) {
    for job_id in jobs {
        match image.history(state, JobId(job_id)) {
            Ok(Some(row)) => {
                let row = HistoryRow { job_id, row: storage::canonical_row(&row).into() };
                if rows.blocking_send(row).is_err() {
                    return;
                }
            }
            Ok(None) => {}
            Err(error) => {
                tracing::warn!(%error, "another replica requested job history that is also damaged on this one")
            }
        }
    }
}

/// A snapshot that holds entry `at_least`: the newest one, or a new one.
pub async fn snapshot_of(raft: &Raft, shared: &Shared, at_least: u64) -> Result<SnapshotFiles, Status> {
    let applied = *shared.applied().borrow();
    // Without any state there is no snapshot, and requesting one would stop openraft.
    if !applied.has(at_least) {
        return Err(Status::unavailable(format!("applied up to {} only", applied.index)));
    }
    let reaches = |files: &SnapshotFiles| files.id.0.index >= at_least;
    let newest = || shared.newest_snapshot().filter(reaches);
    if let Some(files) = newest()
        && is_whole(files.clone()).await
    {
        return Ok(files);
    }
    // The check has removed a damaged snapshot; another one may have been finished meanwhile.
    if let Some(files) = newest() {
        return Ok(files);
    }
    let mut marks = shared.marks();
    let made = async {
        loop {
            // While openraft writes a snapshot that began before that entry, it ignores this request, so it is
            // repeated.
            raft.trigger().snapshot().await.map_err(stopped)?;
            let reached = marks.wait_for(|marks| marks.newest_snapshot.is_some_and(|index| index >= at_least));
            if tokio::time::timeout(SNAPSHOT_RETRY_INTERVAL, reached).await.is_ok() {
                return Ok(());
            }
        }
    };
    let late = || Status::unavailable("timed out creating a snapshot");
    tokio::time::timeout(SNAPSHOT_BUILD_TIMEOUT, made).await.unwrap_or_else(|_| Err(late()))?;
    newest().ok_or_else(late)
}

/// Checks that the leader's entries match those committed here. By log matching, comparing the newest common index is
/// enough.
fn agrees(log: &LogReader, leader: &Vote, entries: impl IntoIterator<Item = LogId>) -> Result<(), LogError> {
    let Some(committed) = log.committed() else { return Ok(()) };
    // A leader of an earlier term may have any entries: openraft refuses it.
    let followed = log.vote().map(|vote| (vote.term, vote.node));
    if Some((leader.leader_id.term, leader.leader_id.node_id)) < followed {
        return Ok(());
    }
    let newest = entries.into_iter().take_while(|id| id.index <= committed.index).last();
    newest.map_or(Ok(()), |remote| log.agrees_with(to_id(remote)))
}

/// The requests of a stream up to its end, or to the first that can't be read. The leader then begins another stream.
fn readable_appends(
    input: Streaming<PeerBytes>,
) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
    futures::stream::unfold(input, |mut input| async move {
        let bytes = match input.message().await {
            Ok(bytes) => bytes?,
            Err(status) => {
                tracing::debug!(%status, "a stream of appends broke off");
                return None;
            }
        };
        match wire::open(bytes) {
            Ok(request) => Some((request, input)),
            Err(err) => {
                tracing::error!(%err, "cannot decode an append request");
                None
            }
        }
    })
}
