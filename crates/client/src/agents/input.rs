//! Passes the input piped to `ares run` to the job's first process. Input is peeked only on the job's request, and
//! consumed only once the job has read it, so that the rest stays for the shell:
//! `while read x; do ares run -- true; done <list` keeps its list. Once the job has read much, the rest is sent ahead.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{Client, v1};
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;

use super::source::readable;
use super::steps::is_cut;
use crate::connect::calls::cancel;
use crate::connect::user;
use crate::exit::{IO_ERROR, Outcome};
use crate::user_text::stdin::{MAX_CHUNK_BYTES, Peek, is_waiting};

/// Bytes kept for the job's next attempt, which reads the input from the beginning.
const MAX_REPLAY_BYTES: usize = 64 << 20;
/// Up to here each piece waits for the job's request, which takes a round trip. Then only flow control holds input back.
const ON_DEMAND_BYTES: usize = 1 << 20;
/// How long to wait, after the job's end, for its agent to report how much was read.
const FINAL_ACK_TIMEOUT: Duration = Duration::from_secs(2);
const RECONNECT_DELAY: Duration = Duration::from_millis(250);
/// How long a reconnect waits for the agent's current address and a new permit.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Peeks at the input on demand, in its own thread.
struct Reader {
    source: Arc<Peek>,
    asks: std::sync::mpsc::Sender<()>,
    pieces: mpsc::Receiver<io::Result<Vec<u8>>>,
    is_pending: bool,
}

impl Reader {
    fn new(from: OwnedFd) -> Self {
        let source = Arc::new(Peek::new(from));
        let (asks, requests) = std::sync::mpsc::channel();
        let (give, pieces) = mpsc::channel(1);
        let looks_at = source.clone();
        std::thread::spawn(move || while requests.recv().is_ok() && give.blocking_send(looks_at.peek()).is_ok() {});
        Self { source, asks, pieces, is_pending: false }
    }

    /// The next piece; empty at the end. If a call is abandoned, the next one returns its piece.
    async fn next(&mut self) -> io::Result<Vec<u8>> {
        if !self.is_pending {
            self.is_pending = self.asks.send(()).is_ok();
        }
        let piece = self.pieces.recv().await;
        self.is_pending = false;
        piece.unwrap_or_else(|| Ok(Vec::new()))
    }
}

/// The input, including what earlier attempts were sent.
struct Input {
    reader: Reader,
    /// The last [`MAX_REPLAY_BYTES`] that were seen, which is far more than a broken connection loses.
    read: VecDeque<u8>,
    /// Bytes peeked, and how many of them the job has read.
    seen: usize,
    taken: usize,
    /// The job may leave some of what was seen.
    is_open: Arc<AtomicBool>,
    /// The newest attempt has read some input, and was disconnected from the rest.
    is_cut: Arc<AtomicBool>,
    ended: bool,
}

impl Input {
    fn new(from: OwnedFd) -> Self {
        let reader = Reader::new(from);
        Self {
            reader,
            read: VecDeque::new(),
            seen: 0,
            taken: 0,
            is_open: Arc::default(),
            is_cut: Arc::default(),
            ended: false,
        }
    }

    /// Whether another attempt can start from the beginning.
    fn can_replay(&self) -> bool {
        self.read.len() == self.seen
    }

    /// The input after the first `at` bytes, which the job has read; empty at the end.
    async fn after(&mut self, at: usize) -> io::Result<Vec<u8>> {
        let start = at.checked_sub(self.seen - self.read.len());
        let start = start.ok_or_else(|| io::Error::other("the job requests input that is no longer buffered"))?;
        if start < self.read.len() {
            let (front, back) = self.read.as_slices();
            let rest = if start < front.len() { &front[start..] } else { &back[start - front.len()..] };
            return Ok(rest[..rest.len().min(MAX_CHUNK_BYTES)].to_vec());
        }
        if self.ended {
            return Ok(Vec::new());
        }
        self.take(self.seen);
        let piece = self.reader.next().await?;
        self.ended = piece.is_empty();
        self.seen += piece.len();
        self.update_is_open();
        self.read.drain(..(self.read.len() + piece.len()).saturating_sub(MAX_REPLAY_BYTES));
        self.read.extend(&piece);
        Ok(piece)
    }

    /// Consumes the first `count` bytes for the job; the rest stays for the shell.
    fn take(&mut self, count: usize) {
        let more = count.min(self.seen).saturating_sub(self.taken);
        if more > 0 {
            self.reader.source.take(more);
            self.taken += more;
        }
        self.update_is_open();
    }

    /// The attempt has ended after reading `count` bytes. A file gets back what was sent ahead.
    async fn settle(&mut self, count: usize) {
        if count < self.taken && self.reader.source.can_give_back() {
            // The other thread looks at the file's present offset, so it must finish first.
            if self.reader.is_pending {
                let _ = self.after(self.seen).await;
            }
            self.reader.source.give_back(self.taken - count);
            self.taken = count;
        }
        self.take(count);
    }

    fn update_is_open(&self) {
        self.is_open.store(self.seen > self.taken.min(ON_DEMAND_BYTES), Ordering::Release);
    }
}

/// Where an attempt's first process runs.
#[derive(Clone)]
struct InputTarget {
    node: String,
    address: String,
    token: u64,
    permit: Option<v1::Permit>,
}

/// Passes stdin to each attempt of the job in turn, while `following` waits for the job's end. The command fails if
/// the input was truncated, even if the job succeeds.
pub async fn pass_on(client: &Client, job_id: u64, following: impl Future<Output = Outcome>) -> Outcome {
    let Ok(stdin) = io::stdin().as_fd().try_clone_to_owned() else { return following.await };
    let input = Input::new(stdin);
    let is_cut = input.is_cut.clone();
    let feeding = feed(client, job_id, input);
    tokio::pin!(following, feeding);
    let code = tokio::select! {
        ended = &mut following => {
            // The command does not wait if the cluster stops answering at this point.
            let _ = tokio::time::timeout(2 * FINAL_ACK_TIMEOUT, feeding).await;
            ended?
        }
        () = &mut feeding => following.await?,
    };
    Ok(if code == ExitCode::SUCCESS && is_cut.load(Ordering::Acquire) { IO_ERROR.into() } else { code })
}

/// Ends with the job, once unread input is left to the shell again.
async fn feed(client: &Client, job_id: u64, input: Input) {
    // The calls that follow the job already report a cluster that does not answer.
    let mut client = client.clone();
    client.on_silence = None;
    let is_open = input.is_open.clone();
    let input = Arc::new(Mutex::new(input));
    let mut last = 0;
    let mut sending: Option<SendTask> = None;
    loop {
        let mut updates = client.watch_job(v1::WatchJobRequest::of(job_id, true)).await.ok();
        while let Some(updates) = &mut updates
            && let Some(Ok(job)) = updates.next().await
        {
            if job.result.is_some() {
                if let Some(sending) = sending.as_mut().filter(|_| is_open.load(Ordering::Acquire))
                    && tokio::time::timeout(FINAL_ACK_TIMEOUT, &mut sending.0).await.is_err()
                {
                    sending.0.abort();
                    input.lock().await.take(usize::MAX);
                }
                return;
            }
            // The next attempt may be far off, so stop calling the previous attempt's agent.
            if job.token != last
                && !is_open.load(Ordering::Acquire)
                && job.attempts.iter().any(|over| over.token == last)
            {
                sending = None;
            }
            let Some(part) = job.parts.iter().find(|part| part.first_rank == 0) else { continue };
            if job.token == 0 || job.token == last {
                continue;
            }
            last = job.token;
            // The previous attempt is over; this releases the input.
            drop(sending.take());
            let (node, address) = (part.node.clone(), part.address.clone());
            let place = InputTarget { node, address, token: job.token, permit: job.permit.clone() };
            let (client, input) = (client.clone(), input.clone());
            sending = Some(SendTask(tokio::spawn(async move { send(&client, job_id, &place, &input).await })));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Aborts its task when it is dropped.
struct SendTask(JoinHandle<()>);

impl Drop for SendTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The transfer to one attempt, across reconnects.
struct Transfer {
    client_id: String,
    /// In bytes; `None` until the job asks for input.
    sent: Option<usize>,
}

async fn send(client: &Client, job_id: u64, place: &InputTarget, input: &Mutex<Input>) {
    let mut input = input.lock().await;
    if !input.can_replay() {
        eprintln!("Cancelling job {job_id}: it is restarting, and its input cannot be replayed.");
        let cancelled = cancel(client, job_id, user()).await;
        if let Err(failure) = cancelled {
            failure.report();
        }
        return;
    }
    input.is_cut.store(false, Ordering::Release);
    let mut place = place.clone();
    let mut transfer = Transfer { client_id: uuid::Uuid::now_v7().to_string(), sent: None };
    loop {
        let Err(status) = attempt(client, &place, &mut input, &mut transfer).await else { return };
        // The attempt may not have started yet, and a permit expires.
        let is_transient = is_cut(&status)
            || status.code() == Code::NotFound
            || status.code() == Code::PermissionDenied && place.permit.is_some();
        if !is_transient && let Some(sent) = transfer.sent {
            eprintln!("The input of job {job_id} was truncated after {sent} bytes: {}.", status.message());
            input.is_cut.store(true, Ordering::Release);
            // No further attempt could get the whole input either.
            if status.code() == Code::DataLoss
                && let Err(failure) = cancel(client, job_id, user()).await
            {
                failure.report();
            }
            return;
        }
        if !is_transient {
            // An attempt that ended before it read anything needs no input; this task then ends with the job.
            tokio::time::sleep(Duration::from_secs(1)).await;
            while !is_waiting() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
            eprintln!("Job {job_id} gets no input on {}: {}.", place.node, status.message());
            return;
        }
        tokio::time::sleep(RECONNECT_DELAY).await;
        let Ok(Ok(job)) = tokio::time::timeout(LOOKUP_TIMEOUT, readable(client, job_id)).await else { continue };
        if job.token == place.token {
            // A restarted agent may listen on another port.
            let part = job.parts.into_iter().find(|part| part.first_rank == 0);
            place.address = part.map_or(place.address, |part| part.address);
            place.permit = job.permit;
        } else if job.attempts.iter().any(|ended| ended.token == place.token) {
            return input.take(transfer.sent.unwrap_or(0));
        }
    }
}

/// One call to the agent, until the input or the attempt has ended.
async fn attempt(
    client: &Client,
    place: &InputTarget,
    input: &mut Input,
    Transfer { client_id, sent }: &mut Transfer,
) -> Result<(), tonic::Status> {
    let transport =
        client.transport_to_agent(&place.address).map_err(|error| tonic::Status::unavailable(error.to_string()))?;
    let (pieces, stream) = mpsc::channel(2);
    let gone = |_| tonic::Status::unavailable("the connection was lost");
    let permit = place.permit.clone();
    let first = v1::InputPiece {
        token: place.token,
        gives_back: true,
        permit,
        client_id: client_id.clone(),
        ..Default::default()
    };
    pieces.send(first).await.map_err(gone)?;
    // Input that the job does not read yet must not hold up the calls for its output.
    let mut agent = AgentLogsClient::new(transport.exclusive());
    let mut wanted = agent.send_input(ReceiverStream::new(stream)).await?.into_inner();
    let mut pieces = Some(pieces);
    let mut is_requested = false;
    let mut sends_ahead = false;
    loop {
        // The agent may go while the job waits for input that is slow to come.
        let (room, data) = tokio::select! {
            biased;
            demand = wanted.next() => match demand {
                Some(Ok(demand)) if demand.is_over => {
                    input.settle(usize::try_from(demand.read).unwrap_or(usize::MAX)).await;
                    return Ok(());
                }
                Some(Ok(v1::InputWanted { resume_at: Some(offset), .. })) => {
                    *sent = sent.map(|sent| sent.min(usize::try_from(offset).unwrap_or(usize::MAX)));
                    continue;
                }
                Some(Ok(_)) => {
                    sent.get_or_insert(0);
                    is_requested = true;
                    continue;
                }
                Some(Err(status)) => break Err(status),
                None => break Err(tonic::Status::unavailable("its agent has stopped")),
            },
            // If the call has broken, its status has the reason.
            Some(next) = next_piece(pieces.clone(), input, sent.unwrap_or(0)), if is_requested || sends_ahead => next,
        };
        let data = match data {
            Ok(data) => data,
            Err(error) if *sent == Some(0) => {
                eprintln!("Cannot read standard input: {error}. Closing the job's input.");
                Vec::new()
            }
            Err(error) => break Err(tonic::Status::data_loss(format!("cannot read standard input: {error}"))),
        };
        // The node closes the pipe at the end of the input, and can then no longer tell what the job has left in it.
        if data.is_empty() && !is_requested {
            sends_ahead = false;
            continue;
        }
        *sent = sent.map(|sent| sent + data.len());
        is_requested = false;
        sends_ahead = sent.is_some_and(|sent| sent >= ON_DEMAND_BYTES);
        // The agent ends the call once it has received everything.
        if data.is_empty() {
            pieces = None;
        }
        room.send(v1::InputPiece { data: data.into(), ..Default::default() });
    }
}

/// Waits for room in the call, and then for the input after `at`. `None` if the call takes no more.
async fn next_piece(
    pieces: Option<mpsc::Sender<v1::InputPiece>>,
    input: &mut Input,
    at: usize,
) -> Option<(mpsc::OwnedPermit<v1::InputPiece>, io::Result<Vec<u8>>)> {
    let room = pieces?.reserve_owned().await.ok()?;
    Some((room, input.after(at).await))
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::FileExt;
    use std::pin::Pin;

    use proto::Identity;
    use proto::v1::agent_logs_server::{AgentLogs, AgentLogsServer};
    use proto::v1::{IdentifyReply, IdentifyRequest, InputPiece, InputWanted, LogChunk, ReadLogRequest};
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Request, Response, Status, Streaming};

    use super::*;

    /// Asks for input `asks` times and keeps what it gets; then the attempt ends, having read all but `leaves` bytes.
    struct Agent {
        asks: usize,
        leaves: u64,
        got: mpsc::Sender<(u64, Vec<u8>)>,
    }

    type Stream<T> = Pin<Box<dyn tokio_stream::Stream<Item = Result<T, Status>> + Send>>;

    #[tonic::async_trait]
    impl AgentLogs for Agent {
        type ReadLogStream = Stream<LogChunk>;
        type SendInputStream = ReceiverStream<Result<InputWanted, Status>>;

        async fn read_log(&self, _: Request<ReadLogRequest>) -> Result<Response<Self::ReadLogStream>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn measure(
            &self,
            _: Request<proto::v1::MeasureRequest>,
        ) -> Result<Response<proto::v1::MeasureReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn identify(&self, _: Request<IdentifyRequest>) -> Result<Response<IdentifyReply>, Status> {
            Err(Status::unimplemented(""))
        }

        async fn send_input(
            &self,
            request: Request<Streaming<InputPiece>>,
        ) -> Result<Response<Self::SendInputStream>, Status> {
            let mut pieces = request.into_inner();
            let token = pieces.message().await?.unwrap_or_default().token;
            let (out, wanted) = mpsc::channel(1);
            let (asks, leaves, got) = (self.asks, self.leaves, self.got.clone());
            tokio::spawn(async move {
                let mut all = Vec::new();
                for _ in 0..asks {
                    let _ = out.send(Ok(InputWanted::default())).await;
                    match pieces.message().await {
                        Ok(Some(piece)) if !piece.data.is_empty() => all.extend(piece.data),
                        _ => break,
                    }
                }
                let _ = out
                    .send(Ok(InputWanted { is_over: true, read: all.len() as u64 - leaves, ..Default::default() }))
                    .await;
                let _ = got.send((token, all)).await;
            });
            Ok(Response::new(ReceiverStream::new(wanted)))
        }
    }

    /// What an agent that asks `asks` times gets of this input.
    async fn sent(asks: usize, leaves: u64, token: u64, input: &Mutex<Input>) -> (u64, Vec<u8>) {
        let (got, mut given) = mpsc::channel(1);
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let service = AgentLogsServer::new(Agent { asks, leaves, got });
        let server = tonic::transport::Server::builder().add_service(service);
        let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        let client = Client::new(vec![address.clone()], Identity::default());
        send(&client, 1, &InputTarget { node: "n1".into(), address, token, permit: None }, input).await;
        serving.abort();
        given.recv().await.unwrap()
    }

    #[tokio::test]
    async fn recent_input_can_be_resent_beyond_the_replay_limit() {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(b"end", MAX_REPLAY_BYTES as u64).unwrap();
        let mut input = Input::new(file.into());
        while !input.after(input.seen).await.unwrap().is_empty() {}
        assert!(!input.can_replay());
        assert_eq!(input.after(MAX_REPLAY_BYTES + 1).await.unwrap(), b"nd");
        assert_eq!(input.after(3).await.unwrap()[0], 0);
        assert!(input.after(2).await.is_err());
    }

    #[tokio::test]
    async fn input_is_read_on_demand_and_replayed_for_the_next_attempt() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        let mut shell = reader.try_clone().unwrap();
        let input = Mutex::new(Input::new(reader.into()));
        std::io::Write::write_all(&mut writer, b"one").unwrap();
        assert_eq!(sent(0, 0, 7, &input).await, (7, Vec::new()));
        let mut left = [0; 3];
        shell.read_exact(&mut left).unwrap();
        assert_eq!(&left, b"one", "the job asked for nothing: it is still there");

        std::io::Write::write_all(&mut writer, b"two").unwrap();
        assert_eq!(sent(1, 0, 8, &input).await, (8, b"two".to_vec()));
        std::io::Write::write_all(&mut writer, b"three").unwrap();
        drop(writer);
        assert_eq!(sent(9, 0, 9, &input).await, (9, b"twothree".to_vec()));
    }

    #[tokio::test]
    async fn input_that_the_job_did_not_read_is_left_for_the_shell() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        let mut shell = reader.try_clone().unwrap();
        let input = Mutex::new(Input::new(reader.into()));
        std::io::Write::write_all(&mut writer, b"one\ntwo\n").unwrap();
        assert_eq!(sent(1, 4, 7, &input).await, (7, b"one\ntwo\n".to_vec()));
        drop(writer);
        let mut left = String::new();
        shell.read_to_string(&mut left).unwrap();
        assert_eq!(left, "two\n");
    }
}
