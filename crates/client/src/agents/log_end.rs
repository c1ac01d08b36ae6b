//! The end of a log, read before it is printed. A sweep's logs are printed one after the other, and would otherwise each
//! wait for a round trip.

use bytes::Bytes;
use futures::future::Either;
use proto::v1::agent_logs_client::AgentLogsClient;
use proto::{Client, v1};
use tokio_stream::{Stream, StreamExt};
use tonic::Status;

use super::source::{Source, in_time};

/// How much of a log is read ahead. It is also the first guess at the length of its last lines.
pub const END_BYTES: u64 = 64 << 10;

/// All of a rank's log from some offset on.
#[derive(Clone, Debug)]
pub struct LogEnd {
    token: u64,
    rank: u32,
    start: u64,
    data: Bytes,
    has_ended: bool,
}

impl LogEnd {
    /// `None` if it cannot be read. The log is then read when it is printed, which reports the error.
    pub async fn read(client: &Client, source: &Source, rank: u32) -> Option<Self> {
        let token = source.token;
        let permit = source.permit.clone();
        let request = v1::ReadLogRequest { token, rank, tail_bytes: END_BYTES, permit, ..Default::default() };
        let chunks = async { read_log(client, source, request).await?.collect::<Result<Vec<_>, _>>().await };
        Self::of_chunks(token, rank, &in_time(client, chunks).await.ok()?)
    }

    /// `None` if the node has removed a part between them.
    fn of_chunks(token: u64, rank: u32, chunks: &[v1::LogChunk]) -> Option<Self> {
        let start = chunks.first()?.offset;
        let mut data = Vec::new();
        for chunk in chunks {
            if chunk.offset != start + data.len() as u64 {
                return None;
            }
            data.extend_from_slice(&chunk.data);
        }
        Some(Self { token, rank, start, data: data.into(), has_ended: chunks.last()?.end })
    }

    /// What the agent would send, if all of that is here.
    fn answer(&self, request: &v1::ReadLogRequest) -> Option<v1::LogChunk> {
        let is_same_log =
            (request.token, request.rank) == (self.token, self.rank) && !request.redirected && request.task.is_none();
        if !is_same_log || request.follow || request.timestamps {
            return None;
        }
        let length = self.start + self.data.len() as u64;
        let offset = if request.tail_bytes > 0 { length.saturating_sub(request.tail_bytes) } else { request.offset };
        if !(self.start..=length).contains(&offset) {
            return None;
        }
        let data = self.data.slice((offset - self.start) as usize..);
        Some(v1::LogChunk { data, offset, end: self.has_ended, ..Default::default() })
    }
}

/// The chunks of a log: from what was read ahead, or else from its agent.
pub async fn read_log(
    client: &Client,
    source: &Source,
    request: v1::ReadLogRequest,
) -> Result<impl Stream<Item = Result<v1::LogChunk, Status>> + Unpin + use<>, Status> {
    if let Some(chunk) = source.log_end.as_ref().and_then(|end| end.answer(&request)) {
        return Ok(Either::Left(tokio_stream::once(Ok(chunk))));
    }
    let transport =
        client.transport_to_agent(&source.address).map_err(|error| Status::invalid_argument(error.to_string()))?;
    Ok(Either::Right(in_time(client, AgentLogsClient::new(transport).read_log(request)).await?.into_inner()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(offset: u64, data: &'static str) -> v1::LogChunk {
        v1::LogChunk { offset, data: data.into(), ..Default::default() }
    }

    #[test]
    fn only_a_request_within_the_part_that_was_read_is_answered() {
        let end = LogEnd::of_chunks(7, 0, &[chunk(10, "abc"), chunk(13, "de"), chunk(15, "")]).unwrap();
        let of = |offset, tail_bytes| v1::ReadLogRequest { token: 7, offset, tail_bytes, ..Default::default() };
        assert_eq!(end.answer(&of(10, 0)), Some(chunk(10, "abcde")));
        assert_eq!(end.answer(&of(0, 2)), Some(chunk(13, "de")));
        assert_eq!(end.answer(&of(15, 0)), Some(chunk(15, "")));
        for other in [
            of(0, 0),
            of(16, 0),
            of(0, 6),
            v1::ReadLogRequest { token: 8, ..of(10, 0) },
            v1::ReadLogRequest { rank: 1, ..of(10, 0) },
            v1::ReadLogRequest { follow: true, ..of(10, 0) },
            v1::ReadLogRequest { timestamps: true, ..of(10, 0) },
            v1::ReadLogRequest { redirected: true, ..of(10, 0) },
            v1::ReadLogRequest { task: Some(Default::default()), ..of(10, 0) },
        ] {
            assert_eq!(end.answer(&other), None, "{other:?}");
        }
    }

    #[test]
    fn a_log_with_a_gap_is_not_kept() {
        assert!(LogEnd::of_chunks(7, 0, &[chunk(0, "abc"), chunk(20_000, "de")]).is_none());
    }
}
