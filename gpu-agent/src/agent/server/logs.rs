//! The agent's own port. It serves the output of ranks, read from their files and followed while they run, and takes
//! the input of rank 0. No output goes through the Raft group. A followed log is polled by its length, and read at once
//! when its rank starts or ends. Without a reader there is no cost.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{Stream, TryFutureExt};
use proto::server::{self, Port, Quota};
use proto::v1::agent_files_server::AgentFilesServer;
use proto::v1::agent_logs_server::{AgentLogs, AgentLogsServer};
use proto::v1::agent_steps_server::AgentStepsServer;
use proto::v1::agent_trees_server::AgentTreesServer;
use proto::v1::{
    IdentifyReply, IdentifyRequest, InputPiece, InputWanted, LogChunk, MeasureReply, MeasureRequest, OutputTime,
    Permit, RankReport, ReadLogRequest,
};
use proto::{error, reason};
use rustix::fs::{OFlags, SeekFrom, seek};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::block_in_place;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Code, Request, Response, Status, Streaming};
use trust::{AllowedAccounts, PeerInfo};

use super::admission::{Admission, WINDOW_BYTES};
use super::authorization::Authorizer;
use super::drain::Drain;
use super::live_usage::UsageMeter;
use super::rank_changes::{RankChanges, Subscription};
use super::rank_report::ClockSkew;
use super::revocations::Revocations;
use super::stdin;
use crate::agent::data_dir::attempts::{Attempts, is_lock_held};
use crate::agent::data_dir::io_watchdog::IoRuntime;
use crate::agent::data_dir::retention::RemovalReason;
use crate::agent::fetch_workers::FetchWorkers;
use crate::agent::launch::preflight_policy::Preflight;
use crate::agent::port_guard::PortGuard;
use crate::agent::stalls::ActivityMonitor;
use crate::ipc::control_page::ControlPage;
use crate::ipc::record;
use crate::ipc::task_record::{TaskRecord, task_dir};

/// Largest piece of a log in one message.
const MAX_CHUNK_BYTES: usize = 64 << 10;
/// Smallest hole in a log that counts as removed output, in bytes. File systems may store runs of zeros as smaller
/// holes.
const MIN_HOLE_BYTES: u64 = 16 << 10;
/// Pieces buffered for a slow reader.
const MAX_BUFFERED_CHUNKS: usize = 1;
/// Time between two checks of a followed log.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Idle followers of one attempt that poll in each interval. More take turns, which bounds their CPU time.
pub const MAX_POLLERS: usize = 64;
/// How long to wait for a rank's directory: the leader reports RUNNING at the same moment, so a reader may come first.
const RANK_DIR_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a silent reader's connection is probed, and how long the reader has to answer.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

pub struct NodeService {
    pub attempts: Attempts,
    /// The joined cluster's id; empty before the first registration.
    pub cluster: Box<dyn Fn() -> String + Send + Sync>,
    pub identity: IdentifyReply,
    pub readers: Authorizer,
    pub needs: Preflight,
    pub meter: UsageMeter,
    /// [`MAX_POLLERS`] per attempt.
    pub pollers: Quota,
    pub activity: ActivityMonitor,
    pub port_guard: PortGuard,
    pub drain: Drain,
    pub rank_changes: RankChanges,
    pub fetch_workers: FetchWorkers,
}

/// The agent's running server, which stops on drop.
pub struct NodeServer {
    pub revocations: Arc<Revocations>,
    pub drain: Drain,
    pub rank_changes: RankChanges,
    /// Users' requests share no thread with leases, launches, exits or checkpoints.
    _runtime: IoRuntime,
}

/// Serves logs, input, left files and steps on the agent's port.
pub fn serve(service: NodeService, listener: TcpListener, allowed: AllowedAccounts) -> io::Result<NodeServer> {
    let (runtime, service, revocations) = (IoRuntime::open()?, Arc::new(service), Arc::<Revocations>::default());
    let (tls, drain) = (service.readers.tls.clone(), service.drain.clone());
    let rank_changes = service.rank_changes.clone();
    let admission = Admission::new(tls.clone(), service.readers.time.clone(), revocations.clone());
    runtime.handle.spawn(admission.clone().abort_revoked_calls());
    let routes = Routes::new(AgentLogsServer::from_arc(service.clone()))
        .add_service(AgentFilesServer::from_arc(service.clone()))
        .add_service(AgentTreesServer::from_arc(service.clone()))
        .add_service(AgentStepsServer::from_arc(service))
        .prepare();
    let server = server::builder(KEEPALIVE_INTERVAL, KEEPALIVE_INTERVAL)
        .initial_stream_window_size(WINDOW_BYTES)
        .initial_connection_window_size(WINDOW_BYTES);
    let serving = server.serve_with_incoming(
        tower::service_fn(move |request| admission.clone().respond(routes.clone(), request)),
        server::incoming(listener, Port::Agent, tls, allowed),
    );
    runtime.handle.spawn(serving.inspect_err(|error| tracing::error!(%error, "the job output server stopped")));
    Ok(NodeServer { revocations, drain, rank_changes, _runtime: runtime })
}

type Chunks = Pin<Box<dyn Stream<Item = Result<LogChunk, Status>> + Send>>;

#[tonic::async_trait]
impl AgentLogs for NodeService {
    type ReadLogStream = Chunks;
    type SendInputStream = ReceiverStream<Result<InputWanted, Status>>;

    async fn send_input(
        &self,
        request: Request<Streaming<InputPiece>>,
    ) -> Result<Response<Self::SendInputStream>, Status> {
        self.check_cluster(&request)?;
        let caller = request.extensions().get::<PeerInfo>().cloned();
        let mut pieces = request.into_inner();
        let first = pieces.message().await?.unwrap_or_default();
        super::authorization::check_input(first.permit.as_ref())?;
        let began = Instant::now();
        let mut changes = self.rank_changes.subscribe(first.token);
        let input = loop {
            let taken = match self.check_reader(first.token, first.permit.as_ref(), caller.as_ref()) {
                Ok(_) => block_in_place(|| stdin::connect(&self.attempts, first.token)),
                // The attempt is not here yet, so its user is not known.
                Err(status) if status.code() == Code::NotFound => None,
                Err(status) => Some(Err(status)),
            };
            match taken {
                Some(input) => break input?,
                None if began.elapsed() > RANK_DIR_TIMEOUT => {
                    let text = format!("attempt {} has not started on this machine", first.token);
                    return Err(error::refusal(reason::NOT_FOUND, text));
                }
                None => changes.next_within(POLL_INTERVAL).await,
            }
        };
        let (wanted, stream) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        if let Some(input) = input {
            stdin::forward(input, first, pieces, wanted).await?;
        }
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn identify(&self, request: Request<IdentifyRequest>) -> Result<Response<IdentifyReply>, Status> {
        let caller = request.extensions().get::<PeerInfo>().cloned();
        let IdentifyRequest { token, permit } = request.into_inner();
        let mut reply = self.identity.clone();
        if token != 0 && self.check_reader(token, permit.as_ref(), caller.as_ref()).is_ok() {
            block_in_place(|| {
                reply.left_running = self.attempts.names_at_exit(token, |ended| ended.left);
                reply.temporary_paths = self.attempts.names_at_exit(token, |ended| ended.temporary_paths);
            });
        }
        Ok(Response::new(reply))
    }

    async fn measure(&self, request: Request<MeasureRequest>) -> Result<Response<MeasureReply>, Status> {
        self.check_cluster(&request)?;
        let caller = request.extensions().get::<PeerInfo>().cloned();
        let MeasureRequest { token, permit, history, listening, steps } = request.into_inner();
        if !(steps && self.readers.is_manager(token, permit.as_ref(), false)) {
            self.check_reader(token, permit.as_ref(), caller.as_ref())?;
        }
        let listening = if listening { super::job_ports::listening(&self.attempts, token).await.ok() } else { None };
        block_in_place(|| {
            self.attempts.read_record(token).map_err(|_| missing(&self.attempts, token))?;
            if steps {
                return Ok(Response::new(MeasureReply { steps: self.srun_steps(token)?, ..Default::default() }));
            }
            if history {
                let history = Some(self.meter.history.read(token)?);
                return Ok(Response::new(MeasureReply { history, ..Default::default() }));
            }
            Ok(Response::new(MeasureReply { listening, ..self.meter.measure(token) }))
        })
    }

    async fn read_log(&self, request: Request<ReadLogRequest>) -> Result<Response<Chunks>, Status> {
        self.check_cluster(&request)?;
        let caller = request.extensions().get::<PeerInfo>().cloned();
        let request = request.into_inner();
        let dir = self.attempts.rank_dir(request.token, request.rank);
        let mut changes = self.rank_changes.subscribe(request.token);
        let began = Instant::now();
        let left = loop {
            // One blocking section: each hands the runtime's work to another thread, which costs more than these reads.
            match block_in_place(|| self.find_log(&dir, &request, caller.as_ref()))? {
                Found::Log { left } => break left,
                Found::Report(report) => {
                    let chunk = LogChunk { report: Some(*report), ..Default::default() };
                    return Ok(Response::new(Box::pin(tokio_stream::once(Ok(chunk)))));
                }
                Found::Nothing if request.follow && began.elapsed() <= RANK_DIR_TIMEOUT => {
                    changes.next_within(POLL_INTERVAL).await;
                }
                Found::Nothing => {
                    let text = format!(
                        "rank {} of attempt {} has no log here: it never started on this machine",
                        request.rank, request.token
                    );
                    return Err(error::refusal(reason::NOT_FOUND, text));
                }
            }
        };
        let (skew, pollers) = (self.clock_skew(), self.pollers.of(&request.token.to_string()));
        // Existing output is sent in full. Only a follower must renew its permit.
        let left = if request.follow { left } else { Duration::MAX };
        let (chunks, stream) = mpsc::channel(MAX_BUFFERED_CHUNKS);
        tokio::spawn(async move {
            let sending = send(&dir, &request, skew, &pollers, changes, &chunks);
            if let Ok(Err(error)) = tokio::time::timeout(left, sending).await {
                let status = Status::internal(format!("{}: {error}", dir.display()));
                let _ = chunks.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// What there is for a reader of a log.
enum Found {
    /// The rank has not started here, or not yet.
    Nothing,
    /// The reader may follow it for this long.
    Log {
        left: Duration,
    },
    Report(Box<RankReport>),
}

impl NodeService {
    /// Blocks while it reads files.
    fn find_log(&self, dir: &Path, request: &ReadLogRequest, caller: Option<&PeerInfo>) -> Result<Found, Status> {
        if !dir.exists() {
            if let Some((at, why)) = self.attempts.removed(request.token) {
                return Err(error::refusal(reason::NOT_FOUND, removed(at, why)));
            }
            if !self.attempts.is_packed(request.token) {
                return Ok(Found::Nothing);
            }
        }
        let left = self.check_reader(request.token, request.permit.as_ref(), caller)?;
        if let Some(id) = request.task.filter(|id| !task_dir(dir, id.step, id.task).exists()) {
            let text = format!("rank {} has no record of task {}.{}", request.rank, id.step, id.task);
            return Err(error::refusal(reason::NOT_FOUND, text));
        }
        Ok(if request.report { Found::Report(Box::new(self.rank_report(request)?)) } else { Found::Log { left } })
    }

    pub fn check_cluster<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let ours = (self.cluster)();
        let theirs = request.metadata().get(proto::client::CLUSTER).and_then(|id| id.to_str().ok()).unwrap_or("");
        if ours.is_empty() || theirs.is_empty() || ours == theirs {
            return Ok(());
        }
        let text = format!("this agent belongs to cluster {ours}, but the request is for {theirs}");
        Err(error::refusal(reason::CLUSTER_MISMATCH, text))
    }

    /// How long the caller may follow the attempt's output; see [`Authorizer::authorize`].
    pub fn check_reader(
        &self,
        token: u64,
        permit: Option<&Permit>,
        caller: Option<&PeerInfo>,
    ) -> Result<Duration, Status> {
        let user = || {
            let kept = block_in_place(|| self.attempts.read_record(token));
            kept.map(|kept| kept.user).map_err(|_| missing(&self.attempts, token))
        };
        self.readers.authorize(token, permit, caller, user)
    }
}

/// The refusal for an attempt of which nothing is here.
pub fn missing(attempts: &Attempts, token: u64) -> Status {
    let state = if attempts.is_packed(token) { "has ended" } else { "never started" };
    let unknown = || format!("attempt {token} {state} on this machine");
    let why = attempts.removed(token).map_or_else(unknown, |(at, why)| removed(at, why));
    error::refusal(reason::NOT_FOUND, why)
}

/// The message for output that was removed.
fn removed(at_ms: u64, why: RemovalReason) -> String {
    let why = match why {
        RemovalReason::Age => "it exceeded the retention period (ares policy set --keep-files)",
        RemovalReason::Disk => "the node was low on disk space, and it was the oldest",
    };
    format!("the output was removed on {}: {why}", format_minute(at_ms))
}

/// A time for display, to the minute.
fn format_minute(at_ms: u64) -> String {
    let at = i64::try_from(at_ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok()).unwrap_or_default();
    format!("{} UTC", at.strftime("%Y-%m-%d at %H:%M"))
}

/// Whether the rank has ended. Call it before reading, so that the read includes the rank's last output.
pub fn has_ended(dir: &Path) -> bool {
    dir.join(record::EXIT).exists() || !is_lock_held(dir) || ControlPage::holds(&dir.join(record::CONTROL))
}

async fn send(
    dir: &Path,
    request: &ReadLogRequest,
    skew: ClockSkew,
    pollers: &Semaphore,
    mut changes: Subscription,
    chunks: &mpsc::Sender<Result<LogChunk, Status>>,
) -> io::Result<()> {
    let task = request.task.map(|id| task_dir(dir, id.step, id.task));
    let path = task.as_deref().unwrap_or(dir).join(if request.redirected { record::REDIRECTED } else { record::LOG });
    let task_has_ended =
        || task.as_deref().is_some_and(|dir| TaskRecord::read(dir).is_none_or(|task| task.exit.is_some()));
    let mut file: Option<File> = None;
    let mut offset = request.offset;
    loop {
        // Reads nothing ahead for a stalled client.
        if chunks.reserve().await.is_err() {
            return Ok(());
        }
        let Piece { has_ended: ended, start, data, times, is_last } = block_in_place(|| {
            let has_ended = has_ended(dir) || task_has_ended();
            if file.is_none() {
                file = open(&path)?;
                if let (Some(file), true) = (&file, request.tail_bytes > 0) {
                    offset = file.metadata()?.len().saturating_sub(request.tail_bytes);
                }
            }
            let Some(file) = &file else {
                return Ok(Piece { has_ended, start: offset, is_last: true, ..Piece::default() });
            };
            let start = after_hole(file, offset);
            let (data, is_last) = read(file, start)?;
            let has_times = request.timestamps && !data.is_empty();
            let times = if has_times { skew.times(&path, start..start + data.len() as u64) } else { Vec::new() };
            io::Result::Ok(Piece { has_ended, start, data, times, is_last })
        })?;
        if start > offset {
            let data = Bytes::from(format!("\n[ares: {} bytes of output are left out here]\n", start - offset));
            let chunk = LogChunk { offset: start - data.len() as u64, data, ..Default::default() };
            if chunks.send(Ok(chunk)).await.is_err() {
                return Ok(());
            }
        }
        offset = start + data.len() as u64;
        let is_idle = data.is_empty();
        if !is_idle && chunks.send(Ok(LogChunk { data, offset: start, times, ..Default::default() })).await.is_err() {
            return Ok(());
        }
        if is_last && (ended || !request.follow) {
            let _ = chunks.send(Ok(LogChunk { offset, end: ended, ..Default::default() })).await;
            return Ok(());
        }
        if is_idle {
            let next_poll = async {
                let _turn = pollers.acquire().await;
                tokio::time::sleep(POLL_INTERVAL).await;
            };
            tokio::select! {
                () = next_poll => {}
                () = changes.next() => {}
                () = chunks.closed() => return Ok(()),
            }
        }
    }
}

/// One look at a log.
#[derive(Default)]
struct Piece {
    /// Whether the writer had ended before.
    has_ended: bool,
    start: u64,
    data: Bytes,
    times: Vec<OutputTime>,
    /// Nothing follows it so far.
    is_last: bool,
}

/// `None` = the rank has written nothing yet, or never started.
pub(super) fn open(path: &Path) -> io::Result<Option<File>> {
    // The log may belong to the job's user, whose lock on it must not stop the agent.
    match File::options().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Where the output continues: the middle of a long log may have been removed.
fn after_hole(file: &File, offset: u64) -> u64 {
    match seek(file, SeekFrom::Data(offset)) {
        Ok(next) if next >= offset + MIN_HOLE_BYTES => next,
        _ => offset,
    }
}

/// The next chunk, and whether it reaches the end of the file.
fn read(file: &File, offset: u64) -> io::Result<(Bytes, bool)> {
    // A chunk keeps its whole buffer, also while its follower is idle.
    let available = file.metadata()?.len().saturating_sub(offset);
    let mut buffer = vec![0; available.min(MAX_CHUNK_BYTES as u64) as usize];
    let length = file.read_at(&mut buffer, offset)?;
    buffer.truncate(length);
    Ok((Bytes::from(buffer), length == 0 || length as u64 == available))
}
