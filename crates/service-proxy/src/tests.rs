//! The proxy between scripted clients and instances. Most tests run in memory, on a paused clock.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use http_body_util::{BodyExt, Full};
use hyper::http::request::Parts;
use hyper_util::rt::{TokioExecutor, TokioIo};
use proto::v1::ForwardChunk;
use proto::{error, reason};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::*;
use crate::limits::Budget;

const TIMEOUT: Duration = Duration::from_secs(400);
const POST: &str = "POST /m/v1?q HTTP/1.1\r\nauthorization: good\r\ncontent-length: 4\r\n\r\nping";
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\npong";
const STREAM: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
const EVENT: &str = "5\r\nevent\r\n";

struct Mock {
    routes: Mutex<Routes>,
    unreachable: Arc<Mutex<BTreeSet<u64>>>,
    is_revoked: Arc<AtomicBool>,
    tunnels: mpsc::UnboundedSender<Upstream>,
}

#[tonic::async_trait]
impl Backend for Mock {
    async fn authenticate(&self, service: &str, request: &mut Parts) -> Result<(String, AccessCheck), Status> {
        let is_known = request.headers.get("authorization").is_some_and(|token| token == "good");
        let is_revoked = self.is_revoked.clone();
        let check = move || match is_known && !is_revoked.load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err(error::refusal(reason::LOGIN_NEEDED, "")),
        };
        check()?;
        // A service's first letter names its owner.
        Ok((service.chars().take(1).collect(), Box::new(check)))
    }

    fn routes(&self, _: &str) -> Routes {
        lock(&self.routes).clone()
    }

    fn connector(&self, _: &str, instance: &Instance) -> Connector {
        let (job, tunnels, unreachable) = (instance.job, self.tunnels.clone(), self.unreachable.clone());
        Arc::new(move || {
            if lock(&unreachable).contains(&job) {
                return std::future::pending().boxed();
            }
            let ((up, incoming), (outgoing, down)) = (mpsc::channel(4), mpsc::channel(4));
            let _ = tunnels.send(Upstream { job, incoming, outgoing });
            std::future::ready(Ok(Tunnel::new(up, ReceiverStream::new(down).map(Ok).boxed()))).boxed()
        })
    }

    async fn explain(&self, _: &str) -> Refusal {
        Refusal::unavailable("QUOTA", String::new())
    }
}

/// The agent's end of a tunnel.
struct Upstream {
    job: u64,
    incoming: mpsc::Receiver<ForwardChunk>,
    outgoing: mpsc::Sender<ForwardChunk>,
}

impl Upstream {
    fn in_memory(self) -> Tunnel {
        Tunnel::new(self.outgoing, ReceiverStream::new(self.incoming).map(Ok).boxed())
    }

    /// A server's socket behind the agent's code.
    async fn over_tcp(self) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        tokio::spawn(proto::tunnel::copy_chunks(socket, ReceiverStream::new(self.incoming).map(Ok), self.outgoing));
        listener.accept().await.unwrap().0
    }
}

struct Fixture {
    proxy: Arc<Proxy>,
    mock: Arc<Mock>,
    tunnels: mpsc::UnboundedReceiver<Upstream>,
}

fn ready(jobs: &[u64]) -> Routes {
    limited(jobs, None)
}

fn limited(jobs: &[u64], limit: Option<u32>) -> Routes {
    let instances = jobs.iter().map(|&job| Instance { job, token: job, agent: String::new(), port: 80 }).collect();
    Routes::Ready { instances, limit }
}

impl Fixture {
    fn new(jobs: &[u64]) -> Self {
        let ((sender, tunnels), (unreachable, is_revoked)) = (mpsc::unbounded_channel(), Default::default());
        let mock = Arc::new(Mock { routes: Mutex::new(ready(jobs)), unreachable, is_revoked, tunnels: sender });
        Self { proxy: Arc::new(Proxy::new(mock.clone())), mock, tunnels }
    }

    async fn send(&self, request: &str) -> DuplexStream {
        let (mut client, server) = duplex(4_096);
        tokio::spawn(self.proxy.clone().serve(server, Peer::default()));
        client.write_all(request.as_bytes()).await.unwrap();
        client
    }

    async fn accept(&mut self) -> Upstream {
        timeout(TIMEOUT, self.tunnels.recv()).await.unwrap().unwrap()
    }

    /// Responds on the next new tunnel, which must lead to `job`.
    async fn reply(&mut self, job: u64, response: &str) -> Tunnel {
        let upstream = self.accept().await;
        assert_eq!(upstream.job, job);
        let mut server = upstream.in_memory();
        read_until(&mut server, "ping").await;
        server.write_all(response.as_bytes()).await.unwrap();
        server
    }

    /// The open, peak and active requests, once all tasks are idle.
    async fn demand(&self) -> (u32, u32, Vec<(u64, u32)>) {
        sleep(Duration::from_millis(100)).await;
        let traffic = self.proxy.take_demand().remove("m").unwrap_or_default();
        (traffic.open, traffic.peak, traffic.active.into_iter().collect())
    }
}

async fn read_until(io: &mut (impl AsyncRead + Unpin), end: &str) -> String {
    let mut text = String::new();
    while !text.ends_with(end) {
        let Ok(Ok(byte)) = timeout(TIMEOUT, io.read_u8()).await else { panic!("no {end:?} in {text:?}") };
        text.push(byte.into());
    }
    text
}

async fn assert_closed(io: &mut (impl AsyncRead + Unpin)) {
    assert!(timeout(TIMEOUT, io.read_u8()).await.unwrap().is_err());
}

async fn assert_refused(client: &mut DuplexStream, status: u16, code: &str) {
    let head = read_until(client, "\r\n\r\n").await;
    assert!(head.starts_with(&format!("HTTP/1.1 {status}")), "{head}");
    assert_eq!(head.contains("retry-after"), [429, 503].contains(&status));
    let body: serde_json::Value = serde_json::from_str(&read_until(client, "\n").await).unwrap();
    assert_eq!(body["error"]["code"], code);
}

#[tokio::test(start_paused = true)]
async fn an_unauthenticated_request_is_rejected_without_waking_the_service() {
    let fixture = Fixture::new(&[]);
    let mut client = fixture.send(&POST.replace("good", "bad")).await;
    assert_refused(&mut client, 401, "LOGIN_NEEDED").await;
    assert!(fixture.proxy.traffic().is_empty() && fixture.proxy.cold_request().now_or_never().is_none());
    assert_closed(&mut client).await;
    assert_closed(&mut fixture.send("GET /m/ HTTP/1.1\r\nhost").await).await;
}

#[tokio::test(start_paused = true)]
async fn a_request_during_a_drain_is_held_for_the_next_instance() {
    let mut fixture = Fixture::new(&[1]);
    let _streaming = (fixture.send(POST).await, fixture.reply(1, STREAM).await);
    *lock(&fixture.mock.routes) = ready(&[]);
    let mut clients = futures::future::join_all((0..50).map(|_| fixture.send(POST))).await;
    assert_eq!(fixture.demand().await, (51, 51, vec![(1, 1)]));
    assert!(fixture.proxy.cold_request().now_or_never().is_some());
    *lock(&fixture.mock.routes) = ready(&[2]);
    assert_eq!(fixture.demand().await, (51, 51, vec![(1, 1), (2, 50)]));
    for _ in 0..50 {
        fixture.reply(2, OK).await;
    }
    for client in &mut clients {
        read_until(client, "pong").await;
    }
    assert_eq!(fixture.demand().await, (1, 51, vec![(1, 1)]));
    assert_eq!(fixture.demand().await, (1, 1, vec![(1, 1)]));
}

#[tokio::test(start_paused = true)]
async fn some_held_requests_are_kept_for_instances_that_are_still_starting() {
    let mut fixture = Fixture::new(&[]);
    let _clients = futures::future::join_all((0..13).map(|_| fixture.send(POST))).await;
    assert_eq!(fixture.demand().await, (13, 13, vec![]));
    *lock(&fixture.mock.routes) = limited(&[1], Some(2));
    assert_eq!(fixture.demand().await, (13, 13, vec![(1, 2)]));
    let _server = fixture.reply(1, OK).await;
    assert_eq!(fixture.demand().await, (12, 13, vec![(1, 2)]));
    *lock(&fixture.mock.routes) = limited(&[1, 2], Some(2));
    assert_eq!(fixture.demand().await.2, [(1, 2), (2, 2)]);
    *lock(&fixture.mock.routes) = ready(&[1, 2, 3]);
    assert_eq!(fixture.demand().await.2, [(1, 4), (2, 4), (3, 4)]);
}

#[tokio::test(start_paused = true)]
async fn the_cold_start_request_limit_ends_after_a_minute_or_before_a_timeout() {
    for (cold_seconds, sharing_seconds) in [(1, 60), (260, 10)] {
        let fixture = Fixture::new(&[]);
        let _clients = (fixture.send(POST).await, fixture.send(POST).await);
        sleep(Duration::from_secs(cold_seconds)).await;
        *lock(&fixture.mock.routes) = limited(&[1], Some(1));
        sleep(Duration::from_secs(sharing_seconds - 1)).await;
        assert_eq!(fixture.demand().await.2, [(1, 1)]);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(fixture.demand().await.2, [(1, 2)]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_warm_instance_has_no_request_limit_while_another_one_starts() {
    let fixture = Fixture::new(&[]);
    *lock(&fixture.mock.routes) = limited(&[1], Some(1));
    let _clients = futures::future::join_all((0..3).map(|_| fixture.send(POST))).await;
    assert_eq!(fixture.demand().await, (3, 3, vec![(1, 3)]));
}

#[tokio::test(start_paused = true)]
async fn a_held_streamed_body_is_delivered_whole_unless_its_client_disconnects() {
    let data = format!("{}ping", "x".repeat(1 << 20));
    let sized = format!("content-length: {}\r\n\r\n{data}", data.len());
    let chunked = "transfer-encoding: chunked\r\n\r\n4\r\nping\r\n";
    let request = |body: &str| POST.replace("content-length: 4\r\n\r\nping", body);
    for body in [&sized, &sized[..500_000], chunked, &format!("{chunked}0\r\n\r\n")] {
        let fixture = Fixture::new(&[]);
        let client = timeout(Duration::from_secs(1), fixture.send(&request(body))).await.expect("the body is read");
        assert_eq!(fixture.demand().await.0, 1);
        drop(client);
        assert_eq!(fixture.demand().await.0, 0);
    }
    // The second budget ends within the body.
    for budget in [2 << 20, 128 << 10] {
        let mut fixture = Fixture::new(&[]);
        Arc::get_mut(&mut fixture.proxy).unwrap().limits.read_ahead = Budget::new("", budget, budget);
        let (mut client, request) = (fixture.send("").await, request(&sized));
        let sending = tokio::spawn(async move { client.write_all(request.as_bytes()).await.map(|()| client) });
        assert_eq!((fixture.demand().await.0, sending.is_finished()), (1, budget > data.len()));
        *lock(&fixture.mock.routes) = ready(&[1]);
        let (mut server, mut received) = (fixture.accept().await.in_memory(), vec![0; data.len()]);
        read_until(&mut server, "\r\n\r\n").await;
        server.read_exact(&mut received).await.unwrap();
        assert!(received == data.as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn a_held_request_that_cannot_be_served_gets_a_specific_error_code() {
    type Event = fn(&Fixture);
    let cases: [(Event, _, _, _); 6] = [
        (|_| {}, 503, "QUOTA", 300),
        (|it| *lock(&it.mock.routes) = ready(&[1]), 503, "INSTANCE_UNREACHABLE", 300),
        (|it| *lock(&it.mock.routes) = Routes::Failed, 503, "QUOTA", 0),
        (|it| *lock(&it.mock.routes) = Routes::Removed, 404, "NOT_FOUND", 0),
        (|it| it.mock.is_revoked.store(true, Ordering::Relaxed), 401, "LOGIN_NEEDED", 5),
        (|it| it.proxy.stop(), 503, "STOPPING", 0),
    ];
    for (event, status, code, seconds) in cases {
        let (fixture, start) = (Fixture::new(&[]), Instant::now());
        lock(&fixture.mock.unreachable).insert(1);
        let mut client = fixture.send(POST).await;
        assert_eq!(fixture.demand().await.0, 1);
        event(&fixture);
        assert_refused(&mut client, status, code).await;
        assert_eq!((start.elapsed().as_secs(), fixture.demand().await.0), (seconds, 0), "{code}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_gets_a_refusal_from_a_stopping_proxy() {
    let fixture = Fixture::new(&[1]);
    let mut client = fixture.send("").await;
    fixture.proxy.stop();
    timeout(Duration::from_millis(100), fixture.proxy.disconnected()).await.expect_err("the drain waits for it");
    client.write_all(POST.as_bytes()).await.unwrap();
    assert_refused(&mut client, 503, "STOPPING").await;
    timeout(Duration::from_secs(2), fixture.proxy.disconnected()).await.expect("it is closed");
}

#[tokio::test(start_paused = true)]
async fn a_client_disconnect_closes_the_upstream_and_ends_the_request_count() {
    for response in [None, Some(""), Some(STREAM)] {
        let mut fixture = Fixture::new(response.map(|_| 1).as_slice());
        let client = fixture.send(POST).await;
        let server = if let Some(response) = response { Some(fixture.reply(1, response).await) } else { None };
        assert_eq!(fixture.demand().await.0, 1);
        drop(client);
        assert_eq!(fixture.demand().await, (0, 1, vec![]));
        if let Some(mut server) = server {
            assert_closed(&mut server).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn requests_go_to_the_least_busy_reachable_instance() {
    let (mut fixture, mut open) = (Fixture::new(&[1, 2, 3]), Vec::new());
    lock(&fixture.mock.unreachable).insert(1);
    for job in [2, 3, 2, 3] {
        open.push((fixture.send(POST).await, fixture.reply(job, STREAM).await));
    }
    lock(&fixture.mock.unreachable).clear();
    sleep(Duration::from_secs(10)).await;
    open.push((fixture.send(POST).await, fixture.reply(1, STREAM).await));
    assert_eq!(fixture.demand().await.2, [(1, 1), (2, 2), (3, 2)]);
}

#[tokio::test(start_paused = true)]
async fn a_long_response_streams_unbuffered_until_a_crash_or_a_revocation() {
    for crashes in [true, false] {
        let mut fixture = Fixture::new(&[1]);
        let (mut client, mut server) = (fixture.send(POST).await, fixture.reply(1, STREAM).await);
        for _ in 0..3 {
            sleep(Duration::from_secs(360)).await;
            assert_eq!(fixture.demand().await.0, 1);
            server.write_all(EVENT.as_bytes()).await.unwrap();
            read_until(&mut client, EVENT).await;
        }
        if crashes {
            drop(server);
        } else {
            fixture.mock.is_revoked.store(true, Ordering::Relaxed);
        }
        // Without the final chunk.
        assert_closed(&mut client).await;
        assert_eq!(fixture.demand().await, (0, 1, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_is_reused_until_it_expires() {
    let mut fixture = Fixture::new(&[1]);
    let (_first, mut server) = (fixture.send(POST).await, fixture.reply(1, OK).await);
    assert_eq!(fixture.demand().await.0, 0);
    let _second = fixture.send(POST).await;
    read_until(&mut server, "ping").await;
    server.write_all(OK.as_bytes()).await.unwrap();
    sleep(Duration::from_millis(1_500)).await;
    let (_third, mut server) = (fixture.send(POST).await, fixture.reply(1, OK).await);
    sleep(Duration::from_millis(1_500)).await;
    assert_eq!(fixture.proxy.take_demand()["m"].responses, BTreeMap::from([(2, 3)]));
    assert_closed(&mut server).await;
}

#[tokio::test]
async fn a_request_that_reached_its_instance_is_resent_only_if_its_method_is_safe() {
    for (method, resets, deliveries) in [("POST", false, 1), ("POST", true, 1), ("GET", true, 2)] {
        let mut fixture = Fixture::new(&[1]);
        let mut client = fixture.send(&POST.replace("POST", method)).await;
        for _ in 0..deliveries {
            let mut server = fixture.accept().await.over_tcp().await;
            read_until(&mut server, "ping").await;
            if resets {
                server.set_zero_linger().unwrap();
            }
        }
        assert_refused(&mut client, 502, "INSTANCE_FAILED").await;
        assert!(fixture.tunnels.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_post_is_not_resent_once_any_of_it_was_delivered() {
    let mut fixture = Fixture::new(&[1]);
    let mut client = fixture.send(POST).await;
    for max_read_bytes in [Some(0), Some(1)] {
        let mut upstream = fixture.accept().await;
        upstream.incoming.recv().await.unwrap();
        upstream.outgoing.send(ForwardChunk { end: true, max_read_bytes, ..Default::default() }).await.unwrap();
    }
    assert_refused(&mut client, 502, "INSTANCE_FAILED").await;
    assert!(fixture.tunnels.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_http2_body_is_complete_only_with_end_stream() {
    let [data, headers, reset, settings] = [0, 1, 3, 4];
    let frame = |kind: u8, flags: u8, payload: &[u8]| {
        [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, u8::from(kind != settings)][..], payload].concat()
    };
    // END_STREAM, and a reset with NO_ERROR.
    for (last, is_complete) in [(frame(data, 1, b""), true), (frame(reset, 0, &[0; 4]), false)] {
        let mut fixture = Fixture::new(&[1]);
        let mut client = fixture.send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        // POST http://h/m, with its authorization.
        let head = frame(headers, 4, b"\x83\x86\x01\x01h\x04\x02/m\x57\x04good");
        client.write_all(&[frame(settings, 0, b""), head, frame(data, 0, b"ping")].concat()).await.unwrap();
        let mut server = fixture.accept().await.in_memory();
        read_until(&mut server, "ping\r\n").await;
        client.write_all(&last).await.unwrap();
        assert_eq!(timeout(TIMEOUT, server.read_u8()).await.unwrap().ok(), is_complete.then_some(b'0'));
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_is_resent_if_its_pooled_connection_closes_before_reading_it() {
    let mut fixture = Fixture::new(&[1]);
    let (mut client, upstream) = (fixture.send(POST).await, fixture.accept().await);
    let (outgoing, mut server) = (upstream.outgoing.clone(), upstream.in_memory());
    let max_read_bytes = Some(read_until(&mut server, "ping").await.len() as u64);
    server.write_all(OK.as_bytes()).await.unwrap();
    read_until(&mut client, "pong").await;
    assert_eq!(fixture.demand().await.0, 0);
    client.write_all(POST.as_bytes()).await.unwrap();
    read_until(&mut server, "ping").await;
    outgoing.send(ForwardChunk { end: true, max_read_bytes, ..Default::default() }).await.unwrap();
    fixture.reply(1, OK).await;
    read_until(&mut client, "pong").await;
}

#[tokio::test(start_paused = true)]
async fn a_draining_connection_finishes_its_response_and_is_not_reused() {
    let mut fixture = Fixture::new(&[1]);
    let (mut client, upstream) = (fixture.send(POST).await, fixture.accept().await);
    upstream.outgoing.send(ForwardChunk { draining: true, ..Default::default() }).await.unwrap();
    let mut server = upstream.in_memory();
    read_until(&mut server, "ping").await;
    server.write_all(OK.as_bytes()).await.unwrap();
    read_until(&mut client, "pong").await;
    assert_eq!(fixture.demand().await.0, 0);
    client.write_all(POST.as_bytes()).await.unwrap();
    fixture.reply(1, OK).await;
    read_until(&mut client, "pong").await;
    assert!(timeout(TIMEOUT, server.read_u8()).await.unwrap().is_err(), "the first connection is closed");
}

#[tokio::test(start_paused = true)]
async fn a_large_or_chunked_body_is_streamed() {
    for framing in ["content-length: 9000000000\r\n\r\n", "transfer-encoding: chunked\r\n\r\nff\r\n"] {
        for method in ["POST", "GET"] {
            let mut fixture = Fixture::new(&[1]);
            let mut client =
                fixture.send(&POST.replace("POST", method).replace("content-length: 4\r\n\r\n", framing)).await;
            let _server = fixture.reply(1, OK).await;
            read_until(&mut client, "pong").await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn request_and_byte_limits_apply_per_owner_and_in_total() {
    for limits in [
        Limits { requests: Budget::new("", 2, 1), ..Limits::default() },
        Limits { bytes: Budget::new("", 11, 7), ..Limits::default() },
    ] {
        let (mut fixture, mut held) = (Fixture::new(&[]), Vec::new());
        Arc::get_mut(&mut fixture.proxy).unwrap().limits = limits;
        for (path, is_admitted) in [("/m/", true), ("/m2/", false), ("/n/", true), ("/o/", false)] {
            let mut client = fixture.send(&POST.replace("/m/", path)).await;
            assert_eq!(fixture.demand().await.0, 1);
            if !is_admitted {
                assert_refused(&mut client, 429, "BUSY").await;
            }
            held.push(client);
        }
        held.clear();
        assert_eq!(fixture.demand().await.0, 0);
        let _client = fixture.send(POST).await;
        assert_eq!(fixture.demand().await.0, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn credentials_and_host_scoped_headers_are_stripped_in_both_directions() {
    let with = |message: &str, names: &str| {
        let lines: String = names.split(' ').map(|name| format!("{name}: secret\r\n")).collect();
        message.replacen("\r\n", &format!("\r\n{lines}Connection: X-Hop\r\nx-hop: secret\r\nx-kept: 1\r\n"), 1)
    };
    let mut fixture = Fixture::new(&[1]);
    let names = "Cookie cookie Proxy-Authorization X-Api-Key Ares-Join-Token X-Forwarded-Prefix Host";
    let (mut client, mut server) = (fixture.send(&with(POST, names)).await, fixture.accept().await.in_memory());
    let request = read_until(&mut server, "ping").await;
    assert!(request.starts_with("POST /v1?q ") && request.contains("x-forwarded-prefix: /m\r"), "{request}");
    let names = "Set-Cookie set-cookie Clear-Site-Data Alt-Svc Strict-Transport-Security X-Accel-Redirect";
    let redirect = OK.replace("200 OK", "307 Moved\r\nLocation: http://localhost:80/v1/");
    server.write_all(with(&redirect, names).as_bytes()).await.unwrap();
    let response = read_until(&mut client, "pong").await;
    assert!(response.contains("content-security-policy: sandbox\r") && response.contains("location: /m/v1/\r"));
    for message in [request, response] {
        assert!(message.contains("x-kept") && !message.contains("secret") && !message.contains("good"), "{message}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_may_use_http2() {
    let mut fixture = Fixture::new(&[1]);
    let io = TokioIo::new(fixture.send("").await);
    let (mut client, driver) = hyper::client::conn::http2::handshake(TokioExecutor::new(), io).await.unwrap();
    tokio::spawn(driver);
    let request = hyper::Request::post("http://localhost/m").header("authorization", "good");
    let response = client.send_request(request.body(Full::new(&b"ping"[..])).unwrap());
    let _server = fixture.reply(1, OK).await;
    assert_eq!(response.await.unwrap().into_body().collect().await.unwrap().to_bytes(), "pong");
}

#[tokio::test(start_paused = true)]
async fn a_client_that_stops_reading_releases_its_instance() {
    for (is_revoked, seconds) in [(false, 120), (true, 5)] {
        let (mut fixture, start) = (Fixture::new(&[1]), Instant::now());
        let _client = fixture.send(POST).await;
        let mut server = fixture.reply(1, "HTTP/1.1 200 OK\r\n\r\n").await;
        fixture.mock.is_revoked.store(is_revoked, Ordering::Relaxed);
        timeout(TIMEOUT, server.write_all(&vec![0; 1 << 20])).await.unwrap().unwrap();
        assert_eq!((start.elapsed().as_secs(), fixture.demand().await), (seconds, (0, 1, vec![])));
    }
}
