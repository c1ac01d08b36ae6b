//! Serves checkpoints and results to other agents.

use proto::v1::ReadTreeRequest;
use proto::v1::agent_trees_server::AgentTrees;
use tonic::{Request, Response, Status};

use super::logs::NodeService;
use crate::agent::files::trees::reader::{self, Chunks};

#[tonic::async_trait]
impl AgentTrees for NodeService {
    type ReadStream = Chunks;

    async fn read(&self, request: Request<ReadTreeRequest>) -> Result<Response<Chunks>, Status> {
        self.check_cluster(&request)?;
        let request = request.into_inner();
        self.readers.authorize_tree(&request.tree.clone().unwrap_or_default(), request.permit.as_ref())?;
        reader::read(&self.attempts, request).await.map(Response::new)
    }
}
