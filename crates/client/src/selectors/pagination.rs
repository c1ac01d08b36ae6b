//! Lists of jobs, page by page.

use proto::{Client, Error, v1};

/// Jobs per request.
pub const PAGE_SIZE: u32 = 500;
/// The same for a list that is read to its end. Replicas send fewer where they must.
pub const BULK_PAGE_SIZE: u32 = 20_000;

/// Gives each page of a list to `take`, until that returns false.
pub async fn each_page(
    client: &Client,
    mut request: v1::ListJobsRequest,
    mut take: impl FnMut(Vec<v1::Job>) -> bool,
) -> Result<(), Error> {
    let client = client.staying();
    loop {
        let reply = client.list_jobs(&request).await?;
        request.page = reply.next_page;
        if !take(reply.jobs) || request.page.is_empty() {
            return Ok(());
        }
    }
}
