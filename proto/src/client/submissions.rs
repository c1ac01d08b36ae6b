//! The calls that submit jobs. Their requests are encoded once, where other calls copy theirs for each attempt: a job has many strings.

use std::borrow::Borrow;

use prost::Message;
use prost::bytes::Bytes;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};

use super::{Client, MAX_MESSAGE, Transport};
use crate::codec::OfEncoded;
use crate::error::Error;
use crate::{Rpc, v1};

impl Client {
    pub async fn submit_job(&self, request: impl Borrow<v1::SubmitJobRequest>) -> Result<v1::SubmitJobReply, Error> {
        self.send(Rpc::JobsSubmitJob, request.borrow().encode_to_vec().into()).await
    }

    pub async fn submit_jobs(&self, request: impl Borrow<v1::SubmitJobsRequest>) -> Result<v1::SubmitJobsReply, Error> {
        self.send(Rpc::JobsSubmitJobs, request.borrow().encode_to_vec().into()).await
    }

    async fn send<Reply: Message + Default + 'static>(&self, rpc: Rpc, request: Bytes) -> Result<Reply, Error> {
        let attempt = |transport: Transport| {
            let request = request.clone();
            Box::pin(async move {
                let mut grpc = Grpc::new(transport).max_decoding_message_size(MAX_MESSAGE);
                grpc.ready().await.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
                let codec = OfEncoded::<Reply>::default();
                grpc.unary(Request::new(request), PathAndQuery::from_static(rpc.path()), codec).await
            })
        };
        self.leader_call(attempt).await
    }
}
