//! Reads jobs through the command line's client or a replica's, for code that both use.

use proto::v1;

pub trait JobReader: Sync {
    type Error;

    /// With its reruns. `None` if there is no such job any more.
    fn job(&self, id: u64) -> impl Future<Output = Result<Option<v1::Job>, Self::Error>> + Send;
    fn page(&self, request: v1::ListJobsRequest)
    -> impl Future<Output = Result<v1::ListJobsReply, Self::Error>> + Send;
}

#[cfg(test)]
pub(crate) mod tests {
    use std::convert::Infallible;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    pub(crate) fn now<T>(future: impl Future<Output = Result<T, Infallible>>) -> T {
        let Poll::Ready(Ok(value)) = pin!(future).poll(&mut Context::from_waker(Waker::noop())) else {
            unreachable!("the jobs are in memory")
        };
        value
    }

    pub(crate) struct NoJobs;

    impl JobReader for NoJobs {
        type Error = Infallible;

        async fn job(&self, _: u64) -> Result<Option<v1::Job>, Infallible> {
            Ok(None)
        }

        async fn page(&self, _: v1::ListJobsRequest) -> Result<v1::ListJobsReply, Infallible> {
            Ok(v1::ListJobsReply::default())
        }
    }
}
