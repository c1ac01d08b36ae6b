//! The list of machines, page by page: a large cluster's whole list would exceed the largest message that a client
//! accepts.

use std::borrow::Borrow;

use crate::client::{Client, Target};
use crate::error::Error;
use crate::rpc::methods;
use crate::v1;

/// Machines per page: the largest take some kilobytes each.
const PAGE_SIZE: u32 = 500;

impl Client {
    /// All machines, or the one page that the request names.
    pub async fn list_nodes(&self, request: impl Borrow<v1::ListNodesRequest>) -> Result<v1::ListNodesReply, Error> {
        let mut request = request.borrow().clone();
        if request.limit > 0 {
            return self.page_of_nodes(&request).await;
        }
        request.limit = PAGE_SIZE;
        let mut all = self.page_of_nodes(&request).await?;
        while !all.next_page.is_empty() {
            request.page = std::mem::take(&mut all.next_page);
            let next = self.page_of_nodes(&request).await?;
            all.nodes.extend(next.nodes);
            (all.revision, all.next_page) = (next.revision, next.next_page);
        }
        Ok(all)
    }

    async fn page_of_nodes(&self, request: &v1::ListNodesRequest) -> Result<v1::ListNodesReply, Error> {
        self.unary(Target::AnyReplica, methods::ClusterListNodes, request).await
    }
}
