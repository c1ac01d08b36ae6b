use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::{StreamExt, future, stream};
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWrite, DuplexStream, ReadBuf};
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{mpsc, oneshot};
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::{Code, Status};
use tower::ServiceExt;

use super::connector::{Socket, Stream, connect};
use super::*;
use crate::client::{classify, never_connected};
use crate::retry::Event;

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

type Call = (Request<RecvStream>, SendResponse<Bytes>);

/// The server's end of one connection, which takes five calls at a time.
struct Served {
    calls: mpsc::UnboundedReceiver<Call>,
    go_away: Option<oneshot::Sender<()>>,
    task: tokio::task::JoinHandle<()>,
}

impl Served {
    async fn by(listener: &TcpListener) -> Self {
        let stream = listener.accept().await.unwrap().0;
        stream.set_nodelay(true).unwrap();
        Self::over(stream).await
    }

    async fn over(stream: impl Stream + 'static) -> Self {
        let mut connection = Builder::new().max_concurrent_streams(5).handshake(stream).await.unwrap();
        let ((pass, calls), (go_away, mut shutdown_signal)) = (mpsc::unbounded_channel(), oneshot::channel());
        let task = tokio::spawn(async move {
            loop {
                tokio::select! {
                    _ = &mut shutdown_signal, if !shutdown_signal.is_terminated() => connection.graceful_shutdown(),
                    call = connection.accept() => match call {
                        Some(Ok(call)) => drop(pass.send(call)),
                        _ => return,
                    },
                }
            }
        });
        Self { calls, go_away: Some(go_away), task }
    }

    async fn next(&mut self) -> Call {
        tokio::time::timeout(TEST_TIMEOUT, self.calls.recv()).await.expect("a call comes").expect("it is open")
    }

    /// Answers the next call with its own bytes.
    async fn echo(&mut self) {
        echo(self.next().await).await;
    }
}

async fn echo((request, mut answer): Call) {
    let (mut body, mut bytes) = (request.into_body(), Vec::new());
    while let Some(chunk) = body.data().await.transpose().unwrap() {
        body.flow_control().release_capacity(chunk.len()).unwrap();
        bytes.extend_from_slice(&chunk);
    }
    answer.send_response(Response::new(()), false).unwrap().send_data(bytes.into(), true).unwrap();
}

async fn pair() -> (Channel, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (Channel::lazy(&listener.local_addr().unwrap().to_string(), TEST_TIMEOUT, None).unwrap(), listener)
}

fn saying(text: &str) -> Body {
    Body::new(Full::new(Bytes::from(text.to_owned())))
}

fn of_pieces(pieces: impl futures::Stream<Item = Bytes> + Send + 'static) -> Body {
    Body::new(StreamBody::new(pieces.map(|piece| Ok::<_, Status>(Frame::data(piece)))))
}

/// The call begins at once, and ends with the bytes of its answer.
fn ask(channel: &Channel, body: Body) -> tokio::task::JoinHandle<Result<Bytes, Status>> {
    let answer = channel.clone().oneshot(Request::post("/a/b").body(body).unwrap());
    tokio::spawn(async { Ok(answer.await?.collect().await?.to_bytes()) })
}

/// A channel that has had one answer, so it knows the server's limit.
async fn connected() -> (Channel, TcpListener, Served) {
    let (channel, listener) = pair().await;
    let served = reached(&channel, &listener).await;
    (channel, listener, served)
}

/// The next call opens a connection, and is answered.
async fn reached(channel: &Channel, listener: &TcpListener) -> Served {
    let call = ask(channel, saying("hello"));
    let mut served = tokio::time::timeout(TEST_TIMEOUT, Served::by(listener)).await.expect("it connects");
    served.echo().await;
    assert_eq!(call.await.unwrap().unwrap(), "hello");
    served
}

#[tokio::test]
async fn endless_streams_do_not_block_later_calls() {
    use crate::server::{self, MAX_STREAMS, Port};

    let (channel, listener) = pair().await;
    let endless = service_fn(|_| async { Ok::<_, Status>(Response::new(of_pieces(futures::stream::pending()))) });
    let incoming = server::incoming(listener, Port::Api, None, trust::AllowedAccounts::All);
    tokio::spawn(server::builder(TEST_TIMEOUT, TEST_TIMEOUT).serve_with_incoming(endless, incoming));
    let mut open = Vec::new();
    for _ in 0..=MAX_STREAMS {
        let call = channel.clone().oneshot(Request::post("/a/b").body(Body::empty()).unwrap());
        open.push(tokio::time::timeout(TEST_TIMEOUT, call).await.expect("it does not wait").unwrap());
    }
    drop(open);
    let references: Vec<_> = channel.0.channels.lock().unwrap().iter().map(Arc::strong_count).collect();
    assert_eq!(references, [1, 1, 1]);
}

#[tokio::test]
async fn calls_beyond_the_stream_limit_queue_on_one_connection() {
    let (channel, _listener, mut served) = connected().await;
    let calls: Vec<_> = (0..300).map(|number| ask(&channel, saying(&number.to_string()))).collect();
    for _ in &calls {
        served.echo().await;
    }
    for (number, call) in calls.into_iter().enumerate() {
        assert_eq!(call.await.unwrap().unwrap(), number.to_string());
    }
}

#[tokio::test]
async fn a_failed_connect_is_unavailable_and_the_next_call_reconnects() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let channel = Channel::lazy(&socket.local_addr().unwrap().to_string(), TEST_TIMEOUT, None).unwrap();
    for refused in future::join_all([(); 3].map(|()| ask(&channel, saying("")))).await {
        let status = refused.unwrap().unwrap_err();
        assert!(status.code() == Code::Unavailable && never_connected(status.message()), "{status:?}");
    }
    reached(&channel, &socket.listen(1).unwrap()).await;
}

#[tokio::test]
async fn a_broken_connection_fails_only_its_in_flight_calls() {
    let (channel, listener, mut served) = connected().await;
    let call = ask(&channel, saying("lost"));
    let _unanswered = served.next().await;
    served.task.abort();
    let status = call.await.unwrap().unwrap_err();
    // The server has got it.
    assert!(status.code() == Code::Unknown && !never_connected(status.message()), "{status:?}");
    reached(&channel, &listener).await;
}

#[tokio::test]
async fn a_call_ended_by_an_http2_limit_is_retried() {
    let (channel, _listener, mut served) = connected().await;
    let call = ask(&channel, saying("before the response"));
    served.next().await.1.send_reset(Reason::ENHANCE_YOUR_CALM);
    let early = call.await.unwrap().unwrap_err();

    let call = tokio::spawn(channel.clone().oneshot(Request::post("/a/b").body(saying("during it")).unwrap()));
    let mut stream = served.next().await.1.send_response(Response::new(()), false).unwrap();
    let response = call.await.unwrap().unwrap();
    stream.send_reset(Reason::ENHANCE_YOUR_CALM);
    let late = response.collect().await.unwrap_err();

    assert_eq!([early.code(), late.code()], [Code::Unavailable; 2]);
    let relayed = Status::resource_exhausted(early.message());
    for status in [early, late, relayed] {
        assert_eq!(classify(&status.into()), Some(Event::Lost));
    }
    assert_eq!(classify(&crate::error::refusal(crate::reason::QUOTA, "over quota").into()), None);
}

#[tokio::test]
async fn graceful_shutdown_finishes_open_calls_while_new_ones_reconnect() {
    let (channel, listener, mut old) = connected().await;
    let (first, last) = (ask(&channel, saying("first")), ask(&channel, saying("last")));
    let (one, other) = (old.next().await, old.next().await);
    drop(old.go_away.take());
    tokio::task::yield_now().await;
    // This answer comes behind the server's word.
    echo(one).await;
    assert_eq!(first.await.unwrap().unwrap(), "first");
    // A request that meets the closing connection fails in a way that the client retries.
    let retried = async {
        while let Err(status) = ask(&channel, saying("new")).await.unwrap() {
            assert_eq!(classify(&status.into()), Some(Event::Lost));
        }
    };
    let served = async {
        let mut new = Served::by(&listener).await;
        new.echo().await;
        new
    };
    tokio::time::timeout(TEST_TIMEOUT, future::join(retried, served)).await.expect("it reconnects");
    echo(other).await;
    assert_eq!(last.await.unwrap().unwrap(), "last");
}

/// A channel over in-memory streams, and the server's ends. Paused time would advance while a real socket is idle.
fn in_memory() -> (Channel, mpsc::UnboundedReceiver<DuplexStream>) {
    let channel = Channel::lazy("127.0.0.1:1", TEST_TIMEOUT, None).unwrap();
    let (sender, accepted) = mpsc::unbounded_channel();
    let connector = service_fn(move |_| {
        let (client, server) = tokio::io::duplex(64 << 10);
        future::ready(sender.send(server).map(|()| hyper_util::rt::TokioIo::new(client)))
    });
    channel.0.channels.lock().unwrap().push(Arc::new(channel.0.endpoint.connect_with_connector_lazy(connector)));
    (channel, accepted)
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_ping_fails_the_call_and_the_next_one_reconnects() {
    let ((channel, mut accepted), start) = (in_memory(), tokio::time::Instant::now());
    let call = ask(&channel, saying("anyone?"));
    let _silent = accepted.recv().await.unwrap();
    assert_eq!(classify(&call.await.unwrap().unwrap_err().into()), Some(Event::Lost));
    assert_eq!(start.elapsed().as_secs(), 2 * KEEP_ALIVE_INTERVAL.as_secs());
    let call = ask(&channel, saying("again"));
    let mut served = Served::over(accepted.recv().await.unwrap()).await;
    served.echo().await;
    assert_eq!(call.await.unwrap().unwrap(), "again");
}

#[tokio::test(start_paused = true)]
async fn a_slow_call_survives_while_the_server_answers_pings() {
    let (channel, mut accepted) = in_memory();
    let call = ask(&channel, saying("slow"));
    let mut served = Served::over(accepted.recv().await.unwrap()).await;
    tokio::time::sleep(KEEP_ALIVE_INTERVAL * 100).await;
    served.echo().await;
    assert_eq!(call.await.unwrap().unwrap(), "slow");
}

#[tokio::test(start_paused = true)]
async fn a_request_stream_respects_flow_control_and_arrives_complete() {
    const PIECE: usize = 50_000;
    let (channel, mut accepted) = in_memory();
    let taken = Arc::new(AtomicUsize::new(0));
    let counted = taken.clone();
    // More than any window, each way.
    let pieces = (0..200).map(|number| Bytes::from(vec![number; PIECE]));
    let body = stream::iter(pieces.clone()).inspect(move |_| _ = counted.fetch_add(1, Ordering::Relaxed));
    let call = ask(&channel, of_pieces(body));
    let mut served = Served::over(accepted.recv().await.unwrap()).await;
    let unread = served.next().await;
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert!(taken.load(Ordering::Relaxed) <= 3, "{taken:?} pieces for a window of 64 KiB");
    echo(unread).await;
    assert!(call.await.unwrap().unwrap() == pieces.collect::<Vec<_>>().concat());
}

#[tokio::test]
async fn an_aborted_call_sends_a_cancel_to_the_server() {
    let (channel, _listener, mut served) = connected().await;
    for body in [saying("one message"), of_pieces(stream::pending())] {
        let call = ask(&channel, body);
        let (_request, mut answer) = served.next().await;
        call.abort();
        assert_eq!(poll_fn(|cx| answer.poll_reset(cx)).await.unwrap(), Reason::CANCEL);
    }
}

#[tokio::test]
async fn a_request_stream_is_dropped_once_the_response_is_complete() {
    let (channel, _listener, mut served) = connected().await;
    let (more, pieces) = mpsc::channel(1);
    let call = ask(&channel, of_pieces(tokio_stream::wrappers::ReceiverStream::new(pieces)));
    let (request, mut answer) = served.next().await;
    answer.send_response(Response::new(()), false).unwrap().send_data("enough".into(), true).unwrap();
    drop((request, answer));
    assert_eq!(call.await.unwrap().unwrap(), "enough");
    tokio::time::timeout(TEST_TIMEOUT, more.closed()).await.expect("nothing reads it any more");
}

#[tokio::test]
async fn the_connection_closes_after_the_channel_is_dropped_and_its_calls_finish() {
    let (channel, _listener, mut served) = connected().await;
    let call = ask(&channel, saying("last"));
    drop(channel);
    served.echo().await;
    assert_eq!(call.await.unwrap().unwrap(), "last");
    tokio::time::timeout(TEST_TIMEOUT, served.task).await.expect("it is closed").unwrap();
}

#[tokio::test]
async fn an_abrupt_tls_close_is_reported_in_plain_words() {
    struct Cut;
    impl tokio::io::AsyncRead for Cut {
        fn poll_read(self: Pin<&mut Self>, _: &mut Context<'_>, _: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Err(io::Error::new(io::ErrorKind::UnexpectedEof, "no close_notify")))
        }
    }
    let mut socket = Socket(Box::new(tokio::io::join(Cut, tokio::io::sink())));
    assert_eq!(socket.read_u8().await.unwrap_err().to_string(), "the other end closed the connection");
}

#[tokio::test]
async fn sockets_do_not_use_vectored_writes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let to = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
    assert!(
        !connect(to, Timeouts { tcp: TEST_TIMEOUT, tls: TEST_TIMEOUT }, None)
            .await
            .unwrap()
            .inner()
            .is_write_vectored()
    );
}

/// A blocking wrapper around the client may create a runtime for each call.
#[test]
fn a_channel_works_across_successive_tokio_runtimes() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let channel = Channel::lazy(&listener.local_addr().unwrap().to_string(), TEST_TIMEOUT, None).unwrap();
    for _ in 0..2 {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
            reached(&channel, &TcpListener::from_std(listener.try_clone().unwrap()).unwrap()).await;
        });
    }
}
