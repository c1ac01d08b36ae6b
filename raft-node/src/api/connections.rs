//! Serves the API's connections, HTTP/2 and HTTP/1, until told to stop. tonic's server does that on the same library, but copies
//! the services for each call and boxes the call and its bodies again.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures::future::Either;
use futures::{FutureExt, Stream, StreamExt};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::server::graceful::GracefulShutdown;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::transport::server::Connected;
use tonic::{Status, TimeoutExpired};
use tower::Service;

use super::together::Accepted;
use crate::callers::Caller;

/// A connection is probed after this time without traffic, and closed if the peer does not answer within as much again.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

/// Accepts callers until `stop`, then lets their calls end. `services` must always be ready.
pub(super) async fn serve<S>(
    callers: impl Stream<Item = io::Result<Caller>>,
    services: S,
    stop: impl Future<Output = ()>,
) where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http2().timer(TokioTimer::new()).max_concurrent_streams(None).max_local_error_reset_streams(None);
    builder.http2().keep_alive_interval(KEEP_ALIVE).keep_alive_timeout(KEEP_ALIVE);
    // With a timer, the head of a request has 30 s.
    builder.http1().timer(TokioTimer::new());
    let open = GracefulShutdown::new();
    // The port closes with this block: a caller that comes later must not wait for an answer.
    {
        let mut callers = pin!(callers.take_until(stop));
        while let Some(caller) = callers.next().await {
            let Ok(caller) = caller else { continue };
            let (met, services) = (caller.connect_info(), Mutex::new(services.clone()));
            let answer = service_fn(move |request: Request<Incoming>| {
                let mut request = request.map(Body::new);
                request.extensions_mut().insert(met.clone());
                let limit = time_limit(request.headers());
                within(limit, services.lock().unwrap_or_else(PoisonError::into_inner).call(request))
            });
            let connection = builder.serve_connection(TokioIo::new(Accepted::new(caller)), answer).into_owned();
            tokio::spawn(open.watch(connection));
        }
    }
    open.shutdown().await;
}

type Answer = Result<Response<Body>, Infallible>;

fn within(limit: Option<Duration>, answer: impl Future<Output = Answer>) -> impl Future<Output = Answer> {
    let Some(limit) = limit else { return Either::Left(answer) };
    let late = |_| Ok(Status::cancelled(TimeoutExpired(()).to_string()).into_http());
    Either::Right(Box::pin(tokio::time::timeout(limit, answer).map(move |answer| answer.unwrap_or_else(late))))
}

/// How long the caller waits for the answer to begin, as gRPC writes it: at most eight digits and a unit.
fn time_limit(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = text.split_at(text.len().checked_sub(1).filter(|digits| *digits <= 8)?);
    let unit = match unit {
        "H" => Duration::from_secs(3_600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * count.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_limit_that_can_not_be_read_is_none() {
        let ms = |text: &str| {
            let headers = HeaderMap::from_iter([("grpc-timeout".parse().unwrap(), text.parse().unwrap())]);
            time_limit(&headers).map(|limit| limit.as_millis())
        };
        let sound = ["2H", "2M", "2S", "2m", "2000u", "2000000n", "99999999H"];
        assert_eq!(sound.map(ms), [7_200_000, 120_000, 2_000, 2, 2, 2, 359_999_996_400_000].map(Some));
        assert_eq!(["", "S", "2", "2s", "-2S", "2.5S", "123456789S", "2µ"].map(ms), [None; 8]);
    }
}
