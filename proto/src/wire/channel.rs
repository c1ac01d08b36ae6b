//! A connection for calls of gRPC, on `h2`. A call goes from its caller's task straight to its stream. tonic's channel passes
//! each through two queues and four tasks (docs/decisions/0062-a-short-way-for-submissions.md).

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::channel::oneshot;
use futures::future::{BoxFuture, Shared};
use h2::client::{Builder, SendRequest};
use h2::{Ping, PingPong};
use http_body::Body as _;
use prost::bytes::Bytes;
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::uri::{Authority, InvalidUri, Scheme};
use tonic::codegen::http::{Request, Response, Uri, Version};
use tonic::{ConnectError, Status};
use tower::{BoxError, Service};
use trust::{Role, Tls};

use super::body::{self, Received, broken};
use super::socket::{Life, Socket};

/// A connection is probed after this time without a byte from the other end, and given up if none comes for as long again.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Bytes that the other end may send ahead of their reader: on one stream, and on all.
const STREAM_WINDOW: u32 = 2 << 20;
const WINDOW: u32 = 5 << 20;
/// Bytes of a request that may wait for the socket.
const UNSENT: usize = 1 << 20;
/// Bytes of an answer's metadata.
const HEADERS: u32 = 16 << 10;
/// Calls under way until the server has told its limit. RFC 9113 advises against a lower one.
const FIRST_CALLS: usize = 100;

/// Connects when it is first used, and again after its connection has ended. Clones share the connection, which closes with the
/// last of them and of their calls.
#[derive(Clone)]
pub struct Channel(Arc<Target>);

struct Target {
    authority: Authority,
    patience: Duration,
    keep_alive: Duration,
    tls: Option<(Tls, Role)>,
    link: Mutex<Option<Link>>,
}

/// One try to connect. All calls that wait for it get its outcome.
type Link = Shared<oneshot::Receiver<Result<SendRequest<Bytes>, Status>>>;

impl Channel {
    /// `addr`: `host:port`. `patience`: for making a connection. In a secure cluster it is encrypted, and the machine there must
    /// have the given role.
    pub fn lazy(addr: &str, patience: Duration, tls: Option<(Tls, Role)>) -> Result<Self, InvalidUri> {
        Self::probing(addr, patience, KEEP_ALIVE, tls)
    }

    pub(super) fn probing(
        addr: &str,
        patience: Duration,
        keep_alive: Duration,
        tls: Option<(Tls, Role)>,
    ) -> Result<Self, InvalidUri> {
        // A path behind it means nothing.
        let authority = addr.split('/').next().unwrap_or(addr).parse()?;
        Ok(Self(Arc::new(Target { authority, patience, keep_alive, tls, link: Mutex::default() })))
    }

    async fn ask(self, request: Request<Body>) -> Result<Response<Received>, Status> {
        let (mut head, body) = request.into_parts();
        (head.uri, head.version) = (self.0.uri_of(head.uri), Version::HTTP_2);
        let mut sender = match self.0.open_sender() {
            Some(sender) => sender,
            None => self.0.link().await.unwrap_or_else(|_| Err(Status::unavailable("the program is ending")))?,
        };
        let is_empty = body.is_end_stream();
        let (answer, stream) = sender.send_request(Request::from_parts(head, ()), is_empty).map_err(broken)?;
        drop(sender);
        let mut sending = Abandoned(if is_empty { None } else { body::send(body, stream) });
        let answer = answer.await.map_err(broken)?;
        sending.0 = None;
        Ok(answer.map(Received))
    }
}

/// Ends the sending of a request whose caller has given up before the answer began. That resets its stream.
struct Abandoned(Option<AbortHandle>);

impl Drop for Abandoned {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

impl Target {
    fn uri_of(&self, path: Uri) -> Uri {
        let mut parts = path.into_parts();
        (parts.scheme, parts.authority) = (Some(Scheme::HTTP), Some(self.authority.clone()));
        Uri::from_parts(parts).unwrap_or_default()
    }

    fn known(&self) -> MutexGuard<'_, Option<Link>> {
        self.link.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The way into a connection that takes calls. A try that has failed, and a connection that has ended or is about to, are
    /// forgotten.
    fn open_sender(&self) -> Option<SendRequest<Bytes>> {
        let mut known = self.known();
        let link = known.as_ref()?;
        let outcome = link.peek().cloned().or_else(|| link.clone().now_or_never())?;
        let sender = outcome.ok().and_then(Result::ok).and_then(|mut sender| {
            poll_fn(|cx| sender.poll_ready(cx)).now_or_never().is_some_and(|ready| ready.is_ok()).then_some(sender)
        });
        known.take_if(|_| sender.is_none());
        sender
    }

    /// The try that is under way, or a new one. It goes on without its first caller.
    fn link(&self) -> Link {
        let begin = || {
            let (tell, told) = oneshot::channel();
            let socket = Socket::open(self.uri_of(Uri::default()), self.patience, self.tls.clone());
            tokio::spawn(run(socket, self.keep_alive, tell));
            told.shared()
        };
        self.known().get_or_insert_with(begin).clone()
    }
}

/// Makes a connection, and moves its bytes until it ends.
async fn run(
    socket: impl Future<Output = Result<Socket, BoxError>>,
    keep_alive: Duration,
    tell: oneshot::Sender<Result<SendRequest<Bytes>, Status>>,
) {
    let opening = async {
        let socket = socket.await?;
        let (life, mut builder) = (socket.life.clone(), Builder::new());
        builder.initial_window_size(STREAM_WINDOW).initial_connection_window_size(WINDOW);
        builder.max_send_buffer_size(UNSENT).max_header_list_size(HEADERS);
        builder.initial_max_send_streams(FIRST_CALLS).enable_push(false);
        Ok::<_, BoxError>((builder.handshake(socket).await?, life))
    };
    // Boxed, since a handshake takes more memory than a connection does.
    let ((sender, mut connection), life) = match Box::pin(opening).await {
        Ok(opened) => opened,
        Err(error) => return drop(tell.send(Err(Status::from_error(Box::new(ConnectError(error)))))),
    };
    drop(tell.send(Ok(sender)));
    let pings = connection.ping_pong().expect("taken once");
    let mut connection = pin!(connection);
    tokio::select! {
        // What has come counts first: this program may have been stopped meanwhile.
        biased;
        _ = &mut connection => {}
        () = silence(pings, &life, keep_alive) => {
            life.give_up();
            // Tells the calls why.
            connection.now_or_never();
        }
    }
}

/// Returns when the other end has not answered a ping.
async fn silence(mut pings: PingPong, life: &Life, keep_alive: Duration) {
    while let Some(heard) = life.heard() {
        if heard + keep_alive > Instant::now() {
            tokio::time::sleep_until(heard + keep_alive).await;
            continue;
        }
        let mut answer = pin!(pings.ping(Ping::opaque()));
        loop {
            let heard = life.heard();
            match tokio::time::timeout(keep_alive, &mut answer).await {
                Ok(Ok(_)) => break,
                // On a slow link the answer waits behind other bytes.
                Err(_) if life.heard() != heard => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }
}

impl Service<Request<Body>> for Channel {
    type Response = Response<Received>;
    type Error = Status;
    type Future = BoxFuture<'static, Result<Response<Received>, Status>>;

    /// Always: a call waits for its connection itself.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        self.clone().ask(request).boxed()
    }
}
