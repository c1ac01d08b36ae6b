//! On a busy machine a leader's lease lapses now and then, and it refuses calls until its followers respond again.

use std::time::{Duration, Instant};

use raft_node::linearizable_read::ReadError;
use raft_node::membership::MemberError;
use raft_node::proposer::ProposeError;

use super::SOON;

pub trait Stall {
    fn is_stall(&self) -> bool;
}

impl Stall for ProposeError {
    fn is_stall(&self) -> bool {
        matches!(self, Self::NotLeader(None))
    }
}

impl Stall for MemberError {
    fn is_stall(&self) -> bool {
        matches!(self, Self::NotLeader(None)) || matches!(self, Self::Refused(why) if why.contains("no quorum"))
    }
}

impl Stall for ReadError {
    fn is_stall(&self) -> bool {
        matches!(self, Self::NoLeader | Self::NoQuorum)
    }
}

impl Stall for tonic::Status {
    fn is_stall(&self) -> bool {
        self.code() == tonic::Code::Unavailable
    }
}

/// Retries a call through such a stall, as a real client does.
pub async fn retrying<T, E: Stall, F: Future<Output = Result<T, E>>>(mut call: impl FnMut() -> F) -> Result<T, E> {
    let began = Instant::now();
    loop {
        match call().await {
            Err(error) if error.is_stall() && began.elapsed() < SOON => {}
            result => return result,
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}
