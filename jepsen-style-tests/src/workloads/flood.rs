//! Raw requests that are never completed, or whose responses are never read.

use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::StreamBody;
use proto::client::Transport;
use proto::{Failure, Message, Rpc};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response, StatusCode};
use tower::ServiceExt;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay between opening calls. Opening all at once would stall this program's other clients.
const RAMP_INTERVAL: Duration = Duration::from_micros(500);

#[derive(Clone)]
pub struct RawCall {
    path: &'static str,
    /// `None`: an HTTP GET.
    message: Option<Bytes>,
    is_complete: bool,
}

impl RawCall {
    pub fn get(path: &'static str) -> Self {
        Self { path, message: None, is_complete: true }
    }

    pub fn grpc(rpc: Rpc, message: &impl Message) -> Self {
        Self::encoded(rpc, &message.encode_to_vec())
    }

    pub fn encoded(rpc: Rpc, message: &[u8]) -> Self {
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        Self { path: rpc.path(), message: Some(framed.into()), is_complete: true }
    }

    /// The same call without its last byte.
    pub fn unfinished(&self) -> Self {
        let message = self.message.as_ref().map(|message| message.slice(..message.len() - 1));
        Self { path: self.path, message, is_complete: false }
    }

    /// The unread response, or the reason of the refusal.
    pub async fn send(&self, transport: Transport) -> Result<Response<Body>, String> {
        let request = match self.message.clone() {
            None => Request::get(self.path).body(Body::empty()),
            Some(message) => {
                let rest = tokio_stream::pending().take(usize::from(!self.is_complete));
                let frames = tokio_stream::once(Ok::<_, Status>(Frame::data(message))).chain(rest);
                Request::post(self.path)
                    .header("content-type", "application/grpc")
                    .body(Body::new(StreamBody::new(frames)))
            }
        };
        let response = transport.oneshot(request.expect("a valid path")).await.map_err(|status| status.to_string())?;
        match (Status::from_header_map(response.headers()), response.status()) {
            (Some(status), _) => Err(Failure::from(status).reason),
            (None, StatusCode::OK) => Ok(response),
            (None, status) => Err(status.as_str().to_owned()),
        }
    }

    /// Keeps this many calls open until the result is dropped. Refused ones are retried.
    pub fn flood(&self, transport: &Transport, count: usize) -> JoinSet<()> {
        let hold = |(index, (call, transport)): (usize, (Self, Transport))| async move {
            tokio::time::sleep(RAMP_INTERVAL * index as u32).await;
            loop {
                if let Ok(_unread) = call.send(transport.clone()).await {
                    std::future::pending::<()>().await;
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        std::iter::repeat_n((self.clone(), transport.clone()), count).enumerate().map(hold).collect()
    }
}
