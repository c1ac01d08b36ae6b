//! Relays calls to agents for clients that cannot reach the nodes.
//!
//! The target must be a registered node, and only the messages are forwarded, without the caller's token or this
//! replica's certificate. In a secure cluster every call about a job needs a permit: without one, an agent on this host
//! would authorise the call by the replica's account.

use std::time::Duration;

use proto::client::{MAX_MESSAGE, RELAY_TO, Transport};
use proto::v1::agent_files_client::AgentFilesClient;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::v1::agent_steps_client::AgentStepsClient;
use proto::{Client, Identity, abroad, error, reason, v1};
use tokio_stream::{Stream, StreamExt};
use tonic::{Request, Response, Status, Streaming};
use trust::Tls;

use crate::api::Api;

/// How long a caller may take to send the message with its permit.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

type Reply<T> = Result<Response<T>, Status>;
/// A permit, and the token of the attempt that it must cover.
type Credentials<'a> = (Option<&'a v1::Permit>, u64);

impl Api {
    /// A new connection to the agent that the request names, opened on first use.
    fn relay_target<T>(&self, request: &Request<T>) -> Result<Transport, Status> {
        let Some(address) = request.metadata().get(RELAY_TO).and_then(|address| address.to_str().ok()) else {
            return Err(Status::unimplemented("this is a replica, and the request names no agent of its cluster"));
        };
        if !self.replica.state().nodes.iter().any(|(_, node)| node.value.address == address) {
            return Err(Status::unavailable("no node of this cluster has that address"));
        }
        self.anonymous_transport(address)
    }

    /// A new connection to an agent, on which only a permit grants access.
    pub(in crate::api) fn anonymous_transport(&self, address: &str) -> Result<Transport, Status> {
        let tls = self.replica.tls().filter(|_| self.replica.is_secure()).map(|own| Tls::for_client(own.ca()));
        let tls = tls.transpose().map_err(|error| Status::internal(error.to_string()))?;
        Identity::new(&self.cluster, "")
            .and_then(|identity| Client::new(Vec::new(), identity.trusting(tls)).transport_to_agent(address))
            .map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Checks the permit in the first message, and returns the target with all messages.
    async fn relay_stream<T: Default + Send + 'static>(
        &self,
        mut request: Request<Streaming<T>>,
        credentials: fn(&T) -> Option<Credentials<'_>>,
    ) -> Result<(Transport, impl Stream<Item = T> + Send + use<T>), Status> {
        let first = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, request.get_mut().message()).await;
        let first = first.map_err(|_| Status::deadline_exceeded("the request has no message"))??.unwrap_or_default();
        let (permit, token) = credentials(&first).unwrap_or_default();
        self.check_permit(permit, token)?;
        let agent = self.relay_target(&request)?;
        Ok((agent, tokio_stream::once(first).chain(request.into_inner().map_while(Result::ok))))
    }
}

/// Drops the agent's metadata, which a client would take for the replica's.
fn relayed<T>(reply: Reply<T>) -> Reply<T> {
    reply.map(|response| Response::new(response.into_inner())).map_err(|mut status| {
        status.metadata_mut().clear();
        status
    })
}

#[tonic::async_trait]
impl v1::agent_logs_server::AgentLogs for Api {
    type ReadLogStream = Streaming<v1::LogChunk>;
    type SendInputStream = Streaming<v1::InputWanted>;

    async fn read_log(&self, request: Request<v1::ReadLogRequest>) -> Reply<Self::ReadLogStream> {
        if request.metadata().contains_key(abroad::HEADER) {
            return self.lent_log(request).await.map(Response::new);
        }
        self.check_permit(request.get_ref().permit.as_ref(), request.get_ref().token)?;
        let mut agent = AgentLogsClient::new(self.relay_target(&request)?);
        relayed(agent.read_log(request.into_inner()).await)
    }

    async fn identify(&self, request: Request<v1::IdentifyRequest>) -> Reply<v1::IdentifyReply> {
        let mut agent = AgentLogsClient::new(self.relay_target(&request)?);
        // Without a permit a viewer learns about the agent, but not about the attempt.
        let permitted = Some(request.into_inner()).filter(|it| self.check_permit(it.permit.as_ref(), it.token).is_ok());
        relayed(agent.identify(permitted.unwrap_or_default()).await)
    }

    async fn send_input(&self, request: Request<Streaming<v1::InputPiece>>) -> Reply<Self::SendInputStream> {
        let (agent, input) = self.relay_stream(request, |first| Some((first.permit.as_ref(), first.token))).await?;
        relayed(AgentLogsClient::new(agent).send_input(input).await)
    }

    async fn measure(&self, request: Request<v1::MeasureRequest>) -> Reply<v1::MeasureReply> {
        self.check_permit(request.get_ref().permit.as_ref(), request.get_ref().token)?;
        let mut agent = AgentLogsClient::new(self.relay_target(&request)?);
        relayed(agent.measure(request.into_inner()).await)
    }
}

#[tonic::async_trait]
impl v1::agent_files_server::AgentFiles for Api {
    type FetchFilesStream = Streaming<v1::FilePiece>;

    async fn fetch_files(&self, request: Request<v1::FetchFilesRequest>) -> Reply<Self::FetchFilesStream> {
        if request.metadata().contains_key(abroad::HEADER) {
            return self.lent_files(request).await.map(Response::new);
        }
        self.check_permit(request.get_ref().permit.as_ref(), request.get_ref().token)?;
        let mut agent = AgentFilesClient::new(self.relay_target(&request)?).max_decoding_message_size(MAX_MESSAGE);
        relayed(agent.fetch_files(request.into_inner()).await)
    }

    async fn look(&self, _: Request<v1::LookRequest>) -> Reply<v1::LookReply> {
        Err(error::refusal(reason::ROLE_NEEDED, "this call is for replicas, and is not relayed"))
    }
}

#[tonic::async_trait]
impl v1::agent_steps_server::AgentSteps for Api {
    type TalkStream = Streaming<v1::FromStep>;
    type ForwardStream = Streaming<v1::ForwardChunk>;

    async fn talk(&self, request: Request<Streaming<v1::ToStep>>) -> Reply<Self::TalkStream> {
        let (agent, messages) =
            self.relay_stream(request, |first| first.call.as_ref().map(|it| (it.permit.as_ref(), it.token))).await?;
        relayed(AgentStepsClient::new(agent).talk(messages).await)
    }

    async fn forward(&self, request: Request<Streaming<v1::ForwardChunk>>) -> Reply<Self::ForwardStream> {
        let (agent, chunks) =
            self.relay_stream(request, |first| first.target.as_ref().map(|it| (it.permit.as_ref(), it.token))).await?;
        relayed(AgentStepsClient::new(agent).forward(chunks).await)
    }
}
