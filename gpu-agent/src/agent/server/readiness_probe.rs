//! Sends one HTTP request to the server of a job with `--ready`. `core::readiness` interprets the outcome.

use std::time::Duration;

use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper::{Request, header};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::block_in_place;
use tokio::time::timeout;
use tonic::Code;
use trust::socket_owner;

use super::job_ports;
use crate::agent::core::readiness::ProbeOutcome;
use crate::agent::data_dir::attempts::{Attempts, ServerRecord};

const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// Servers log an error if a response is cut off, so its body is read within these limits.
const MAX_BODY_BYTES: usize = 256 << 10;
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

pub async fn probe(attempts: &Attempts, token: u64) -> ProbeOutcome {
    let record = block_in_place(|| attempts.read_record(token));
    let Some(ServerRecord { port, path, refuses_other_hosts }) = record.ok().and_then(|record| record.server) else {
        return ProbeOutcome::Unresponsive;
    };
    // This check is much cheaper than that of ownership.
    let listeners = || block_in_place(socket_owner::listeners).into_iter().filter(move |it| it.local.port() == port);
    if listeners().next().is_none() {
        return ProbeOutcome::Closed;
    }
    let stream = match job_ports::connect(attempts, token, port.into()).await {
        Ok(stream) => Some(stream),
        Err(_) if listeners().next().is_none() => return ProbeOutcome::Closed,
        Err(status) if status.code() == Code::NotFound => return ProbeOutcome::Foreign,
        Err(_) => None,
    };
    let response = async {
        let stream = stream?;
        let peer = stream.peer_addr().ok()?;
        Some((peer.ip(), get(stream, &peer.to_string(), &path).await?))
    };
    match response.await {
        // A wildcard listener is probed over loopback. Any other address on this port is not known to be the job's.
        Some((peer, 200..400)) => {
            let ips: Vec<_> = listeners().map(|it| it.local.ip()).collect();
            let wildcard = ips.iter().copied().find(|ip| ip.is_unspecified() && !ips.contains(&peer));
            // The clients of a server on loopback are placed on its node.
            let address = if refuses_other_hosts { peer } else { wildcard.unwrap_or(peer) };
            if ips.is_empty() { ProbeOutcome::Closed } else { ProbeOutcome::Ready(address) }
        }
        Some((_, status)) => ProbeOutcome::Rejected(status),
        None => match attempts.ports().last_response(token, port.into()) {
            Some(at) if at.elapsed() <= PROBE_TIMEOUT => ProbeOutcome::Busy,
            _ => ProbeOutcome::Unresponsive,
        },
    }
}

/// Returns the HTTP status, or `None` if there is no valid response in time.
async fn get(stream: impl AsyncRead + AsyncWrite + Unpin, host: &str, path: &str) -> Option<u16> {
    let request = Request::get(path)
        .header(header::HOST, host)
        .header(header::USER_AGENT, "ares-probe")
        .header(header::CONNECTION, "close");
    let request = request.body(String::new()).ok()?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.ok()?;
    let exchange = async {
        let response = timeout(PROBE_TIMEOUT, sender.send_request(request)).await.ok()?.ok()?;
        let status = response.status().as_u16();
        let _ = timeout(BODY_TIMEOUT, Limited::new(response.into_body(), MAX_BODY_BYTES).collect()).await;
        Some(status)
    };
    // The connection may end before the exchange has consumed the response.
    let drive = async move {
        let _ = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        status = exchange => status,
        never = drive => never,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_probe_waits_15_seconds_for_the_status_line() {
        for (delay_s, response, expected) in [
            (14, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", Some(200)),
            (16, "HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n", None),
            (0, "HTTP/1.0 503 Loading\r\n\r\na body that never ends", Some(503)),
            (0, "not HTTP\r\n", None),
        ] {
            let (ours, mut theirs) = tokio::io::duplex(1_024);
            let serve = async {
                let mut line = [0; 16];
                theirs.read_exact(&mut line).await.unwrap();
                assert_eq!(&line, b"GET /health?a=1 ");
                tokio::time::sleep(Duration::from_secs(delay_s)).await;
                let _ = theirs.write_all(response.as_bytes()).await;
            };
            assert_eq!(tokio::join!(get(ours, "localhost", "/health?a=1"), serve).0, expected, "{response}");
        }
    }
}
