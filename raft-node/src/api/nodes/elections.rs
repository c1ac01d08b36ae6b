//! Serves `Agents.WatchElections`: a replica that becomes the leader tells the agents that stand by.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use proto::v1;
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use crate::api::Api;

pub(super) type ElectionStream = Pin<Box<dyn Stream<Item = Result<v1::Elected, Status>> + Send>>;

impl Api {
    /// The stream ends with the server, which would otherwise wait for it to drain.
    pub(super) fn elections(&self) -> ElectionStream {
        let mut is_stopping = self.is_stopping.subscribe();
        let stopped = async move { is_stopping.wait_for(|is_stopping| *is_stopping).await.is_ok() };
        let elections = WatchStream::from_changes(self.board.elected.subscribe());
        elections.map(|()| Ok(v1::Elected {})).take_until(stopped).boxed()
    }
}
