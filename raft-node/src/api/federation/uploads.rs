//! The upload of a lent job stays in its home cluster. The partner's replicas relay it to their nodes.

use futures::StreamExt;
use proto::v1;
use statemachine::JobId;
use statemachine::record::Origin;
use tonic::Status;

use super::output::passed_on;
use crate::api::Api;
use crate::api::uploads::no_upload;
use crate::files::uploads::store::Chunks;

impl Api {
    /// The partner's side: streams a guest's upload from its home cluster.
    pub(in crate::api) async fn guest_upload(&self, origin: &Origin) -> Result<Chunks, Status> {
        let link = self.link_to(origin.home).ok_or_else(|| no_upload(origin.job))?;
        let request = v1::DownloadLentUploadRequest { proof: link.proof.clone(), job_id: origin.job.0 };
        let chunks = link.client.download_lent_upload(request).await;
        Ok(chunks.map_err(|error| passed_on(&link, error))?.boxed())
    }

    /// Home's side: serves the upload of a job that is lent to the caller.
    pub(super) async fn lent_upload(&self, request: v1::DownloadLentUploadRequest) -> Result<Chunks, Status> {
        let link = self.authenticate_partner(request.proof).await?;
        let (state, id) = (self.replica.state(), JobId(request.job_id));
        if state.jobs.get(&id).and_then(|job| job.value.loan()).is_none_or(|loan| loan.cluster != link.name) {
            return Err(no_upload(id));
        }
        self.job_upload(&state, id).await
    }
}
