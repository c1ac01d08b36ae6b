//! Proxies step RPCs to the steps' supervisors. Those buffer the streams, so an agent restart loses no data.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use proto::v1::agent_steps_server::AgentSteps;
use proto::v1::step_call::What;
use proto::v1::{ForwardChunk, FromStep, StepCall, ToStep};
use proto::{Message, error, reason, tunnel};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio::task::block_in_place;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};
use trust::PeerInfo;

use super::job_ports;
use super::logs::{NodeService, has_ended, missing};
use crate::ipc::control_page::{ControlPage, Phase};
use crate::ipc::record;
use crate::shim::steps::SOCKET;
use crate::shim::steps::socket::{self, socket_name};

/// Messages buffered for a slow caller.
const MAX_BUFFERED_MESSAGES: usize = 4;
/// How long a call is held for a rank that has not started. The client then asks again.
const START_TIMEOUT: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl AgentSteps for NodeService {
    type TalkStream = ReceiverStream<Result<FromStep, Status>>;
    type ForwardStream = BoxStream<'static, Result<ForwardChunk, Status>>;

    async fn forward(
        &self,
        request: Request<Streaming<ForwardChunk>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        self.check_cluster(&request)?;
        let mut incoming = request.into_inner();
        let target = incoming.message().await?.and_then(|first| first.target).unwrap_or_default();
        // A notebook's port gives as much access as a step.
        self.readers.check_steps(target.permit.as_ref())?;
        self.check_reader(target.token, target.permit.as_ref(), None)?;
        let mut open = target.drains.then(|| self.drain.admit()).transpose()?;
        let socket = job_ports::connect(&self.attempts, target.token, target.port).await?;
        let port = u16::try_from(target.port).unwrap_or_default();
        // The port was open before, so refusing the forward would protect nothing.
        if let Err(error) = tokio::task::block_in_place(|| self.port_guard.guard_forwarded(target.token, port)) {
            tracing::warn!(token = target.token, port, %error, "failed to close a forwarded port to other users");
        }
        // The service proxy closes a tunnel by dropping it. HTTP itself shows whether a request is complete.
        if !target.drains {
            socket.set_zero_linger()?;
        }
        let (outgoing, chunks) = mpsc::channel(tunnel::MAX_BUFFERED_CHUNKS);
        tokio::spawn(async move {
            let announce_drain = async {
                if let Some(open) = &mut open {
                    open.stopping().await;
                    let _ = outgoing.send(ForwardChunk { draining: true, ..Default::default() }).await;
                }
                std::future::pending().await
            };
            // A write to a port that does not read must not outlast the call.
            tokio::select! {
                _ = tunnel::copy(socket, &mut incoming, outgoing.clone()) => {}
                () = outgoing.closed() => {}
                () = announce_drain => {}
            }
        });
        let ports = self.attempts.ports().clone();
        let chunks = ReceiverStream::new(chunks).inspect(move |chunk: &ForwardChunk| {
            if !chunk.data.is_empty() {
                ports.record_response(target.token, target.port);
            }
        });
        Ok(Response::new(chunks.map(Ok).boxed()))
    }

    async fn talk(&self, request: Request<Streaming<ToStep>>) -> Result<Response<Self::TalkStream>, Status> {
        self.check_cluster(&request)?;
        let caller = request.extensions().get::<PeerInfo>().cloned();
        let mut inbound = request.into_inner();
        let call = inbound.message().await?.and_then(|first| first.call).unwrap_or_default();
        if call.signal.is_none() {
            let _ = tokio::time::timeout(START_TIMEOUT, self.await_start(call.token, call.rank)).await;
        }
        if !(call.signal.is_some() && self.readers.is_manager(call.token, call.permit.as_ref(), true)) {
            self.check_reader(call.token, call.permit.as_ref(), caller.as_ref())?;
            self.readers.check_steps(call.permit.as_ref())?;
        }
        if let Some(request) = call.signal {
            let signalled = self.send_signal(call.token, request).await?;
            return Ok(single_reply(FromStep { signalled, ..Default::default() }));
        }
        if call.next_srun_step {
            let step = self.next_srun_step(call.token, call.rank).await?;
            return Ok(single_reply(FromStep { step, ..Default::default() }));
        }
        let first = ToStep { call: Some(StepCall { permit: None, ..call.clone() }), ..Default::default() };
        let bytes = first.encoded_len();
        if bytes > socket::MAX_PACKET_BYTES {
            let what = format!(
                "the step's command and variables have {bytes} bytes, the limit is {}",
                socket::MAX_PACKET_BYTES
            );
            return Err(error::refusal(reason::TOO_LARGE, what));
        }
        let step = block_in_place(|| self.reach(&call))?;
        let step = register(step)?;
        match pass(&step, &first).await {
            // A shim that rejected the step has already sent the reason.
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {}
            passed => passed?,
        }
        let is_own_step = matches!(call.what, Some(What::Start(_)));
        let (outbound, stream) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        tokio::spawn(async move {
            tokio::select! {
                result = up(&step, inbound) => {
                    // After a revocation the step need not wait for its client to reconnect.
                    if is_own_step && result.is_err_and(|status| status.code() == Code::PermissionDenied) {
                        let _ = socket::try_send(step.get_ref(), &ToStep { ends: true, ..Default::default() });
                    }
                }
                () = down(&step, &outbound) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

impl NodeService {
    /// The leader tells the client and the agent of an attempt at the same moment, so a call often comes first.
    async fn await_start(&self, token: u64, rank: u32) {
        let dir = self.attempts.rank_dir(token, rank);
        let mut changes = self.rank_changes.subscribe(token);
        let is_over = || if dir.exists() { has_ended(&dir) } else { self.attempts.is_packed(token) };
        while !block_in_place(|| has_started(&dir) || is_over()) {
            changes.next().await;
        }
    }

    /// Connects to the step's supervisor, or to the shim that starts one.
    fn reach(&self, call: &StepCall) -> Result<OwnedFd, Status> {
        let (dir, token) = (self.attempts.rank_dir(call.token, call.rank), call.token);
        if let Some(What::Start(start)) = &call.what
            && let Some(Ok(started)) = socket::durable_name(start).map(|name| socket::connect_to(&dir, &name))
        {
            return Ok(started);
        }
        let name = match &call.what {
            Some(What::Start(_)) => SOCKET.to_owned(),
            Some(What::Step(step)) => socket_name(*step),
            None => return Err(error::refusal(reason::INVALID_ARGUMENT, "the request must name a step or start one")),
        };
        let refused = match socket::connect_to(&dir, &name) {
            Ok(step) => return Ok(step),
            Err(refused) => refused,
        };
        Err(match (refused.kind(), &call.what) {
            _ if !dir.exists() => missing(&self.attempts, token),
            _ if has_ended(&dir) => error::refusal(reason::NOT_FOUND, format!("attempt {token} has ended here")),
            _ if !has_started(&dir) => Status::unavailable(format!("attempt {token} has not started yet")),
            (io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused, Some(What::Step(step @ 1..))) => {
                error::refusal(reason::NOT_FOUND, format!("step {step} has ended"))
            }
            (io::ErrorKind::NotFound, Some(What::Step(_))) => {
                let what =
                    format!("process {} of the job has no terminal: use ares exec --pty to open a new one", call.rank);
                error::refusal(reason::CONFLICT, what)
            }
            (io::ErrorKind::NotFound, _) => {
                let what = "cannot run commands in this job: it was started by an older agent, or the agent's directory \
                     does not support sockets";
                error::refusal(reason::CONFLICT, what)
            }
            _ => Status::unavailable(format!("attempt {token}: {refused}")),
        })
    }
}

fn has_started(rank_dir: &Path) -> bool {
    ControlPage::open(&rank_dir.join(record::CONTROL)).is_ok_and(|page| page.phase() == Phase::Started)
}

fn single_reply(message: FromStep) -> Response<ReceiverStream<Result<FromStep, Status>>> {
    let (sender, stream) = mpsc::channel(1);
    let _ = sender.try_send(Ok(message));
    Response::new(ReceiverStream::new(stream))
}

pub(super) fn register(socket: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: the socket stays open and unchanged for as long as it is registered, since it is never taken out.
    unsafe { AsyncFd::register(socket) }.map_err(io::Error::from)
}

pub(super) async fn pass(step: &AsyncFd<OwnedFd>, message: &impl Message) -> io::Result<()> {
    let tell = |step: &OwnedFd| -> io::Result<()> {
        if socket::try_send(step, message)? { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
    };
    step.async_io(Interest::WRITABLE, tell).await
}

pub(super) async fn receive<T: Message + Default>(link: &AsyncFd<OwnedFd>) -> io::Result<T> {
    let receive = |link: &OwnedFd| socket::try_receive(link)?.ok_or_else(|| io::ErrorKind::WouldBlock.into());
    link.async_io(Interest::READABLE, receive).await
}

/// Forwards the client's messages to the step until the client disconnects.
async fn up(step: &AsyncFd<OwnedFd>, mut inbound: Streaming<ToStep>) -> Result<(), Status> {
    while let Some(message) = inbound.message().await? {
        // An empty packet would look like end of file.
        if message.encoded_len() > 0 && pass(step, &message).await.is_err() {
            // Let `down` deliver the step's last messages.
            return std::future::pending().await;
        }
    }
    Ok(())
}

/// Forwards the step's messages to the client until either disconnects.
async fn down(step: &AsyncFd<OwnedFd>, outbound: &mpsc::Sender<Result<FromStep, Status>>) {
    while let Ok(message) = receive(step).await {
        if outbound.send(Ok(message)).await.is_err() {
            return;
        }
    }
    let _ = outbound
        .send(Err(error::refusal(reason::NOT_FOUND, "the step was stopped because the job's attempt has ended")))
        .await;
}
