//! A server that accepts every submission and keeps none: what gRPC alone costs, for `jepsen-style-tests/figures floor`. It prints its
//! address, and answers each other call with an empty message.

use std::convert::Infallible;
use std::error::Error;
use std::future::ready;

use proto::{Message, Rpc, v1};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic_prost::ProstCodec;
use tower::service_fn;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into())?.with_nodelay(Some(true));
    println!("{}", incoming.local_addr()?);
    Ok(Server::builder().serve_with_incoming(service_fn(serve), incoming).await?)
}

async fn serve(call: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
    Ok(match Rpc::at(call.uri().path()) {
        Some(Rpc::JobsSubmitJob) => answer::<v1::SubmitJobRequest, v1::SubmitJobReply>(call).await,
        _ => answer::<(), ()>(call).await,
    })
}

/// Decodes the request, and replies with defaults.
async fn answer<Input, Reply>(call: http::Request<Body>) -> http::Response<Body>
where
    Input: Message + Default + 'static,
    Reply: Message + Default + 'static,
{
    let reply = service_fn(|_: tonic::Request<Input>| ready(Ok(tonic::Response::new(Reply::default()))));
    Grpc::new(ProstCodec::default()).unary(reply, call).await
}
