//! The calls that submit jobs. Their requests are encoded once, where other calls copy theirs for each attempt: a job has many strings.

use std::borrow::Borrow;

use prost::Message;
use prost::bytes::Bytes;
use tower::Service;

use super::{Client, MAX_MESSAGE, Transport};
use crate::error::Error;
use crate::{Rpc, unary, v1};

impl Client {
    pub async fn submit_job(&self, request: impl Borrow<v1::SubmitJobRequest>) -> Result<v1::SubmitJobReply, Error> {
        self.send(Rpc::JobsSubmitJob, unary::framed(request.borrow())).await
    }

    pub async fn submit_jobs(&self, request: impl Borrow<v1::SubmitJobsRequest>) -> Result<v1::SubmitJobsReply, Error> {
        self.send(Rpc::JobsSubmitJobs, unary::framed(request.borrow())).await
    }

    async fn send<Reply: Message + Default + 'static>(&self, rpc: Rpc, request: Bytes) -> Result<Reply, Error> {
        let attempt = |mut transport: Transport| {
            let answer = transport.call(unary::request(rpc, request.clone()));
            Box::pin(async move { unary::answered(answer.await?, MAX_MESSAGE).await })
        };
        self.leader_call(attempt).await
    }
}
