//! A job's output, relayed from its agent as bytes or as server-sent events, which resume at any replica.
//! Nothing is buffered: the agent sends as fast as the client reads.

use std::sync::Arc;

use api_model::view::to_json;
use axum::http::StatusCode;
use axum::http::header::ACCEPT;
use axum::response::Response;
use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt, TryStreamExt};
use proto::v1;
use proto::v1::agent_logs_client::AgentLogsClient;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::Streaming;

use super::agent::{self, ATTEMPT_HEADER, RETRY_DELAY, RankAgent};
use crate::api::params::MAX_JOB_ID;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::Host;
use crate::state::StreamPermit;
use crate::{response, sse};

/// The response's starting offset in the output.
const OFFSET_HEADER: &str = "ares-offset";

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct LogParams {
    #[schemars(range(max = MAX_JOB_ID))]
    id: u64,
    /// The rank. Defaults to 0.
    rank: u32,
    /// Only this srun task, which must have run on the rank's node.
    task: Option<u32>,
    /// The task's step. Defaults to 0.
    step: u32,
    /// Defaults to the latest attempt.
    #[schemars(range(min = 1))]
    attempt: Option<u32>,
    /// Wait for the job to start, then stream until it or the given attempt ends.
    follow: bool,
    /// Only this many bytes from the end, such as 500 or 64k.
    #[schemars(pattern("^[1-9][0-9]{0,11}[kKmM]?$"))]
    tail: Option<String>,
    /// The first byte to send.
    offset: u64,
}

/// An output event's data.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Printed")]
pub(super) struct LogEvent {
    attempt: u32,
    /// Invalid UTF-8 is replaced with U+FFFD.
    text: String,
}

/// Bytes of one attempt's output.
struct Chunk {
    attempt: u32,
    offset: u64,
    data: Bytes,
}

struct LogReader {
    rpc: RpcClient,
    host: Arc<dyn Host>,
    params: LogParams,
    /// The first attempt of which output is left to send; `None`: the newest.
    attempt: Option<u32>,
    offset: u64,
    tail_bytes: u64,
    open: Option<(RankAgent, Streaming<v1::LogChunk>)>,
    is_done: bool,
    _permit: StreamPermit,
}

pub(super) async fn read(cx: Context, Params(params): Params<LogParams>) -> Result<Response, Problem> {
    let mut tail_bytes = params.tail.as_deref().map(parse_size).transpose()?.unwrap_or(0);
    if tail_bytes > 0 && params.offset > 0 {
        return Err(Problem::invalid_field("tail", format!("{tail_bytes} cannot be combined with offset")));
    }
    let (mut attempt, mut offset) = (params.attempt, params.offset);
    if let Some((its, behind)) = last_seen(&cx)? {
        (attempt, offset, tail_bytes) = (Some(its), behind, 0);
    }
    let (rpc, host, _permit) = (cx.rpc.clone(), cx.state.host.clone(), cx.state.stream_permit()?);
    let mut reader = LogReader { rpc, host, params, attempt, offset, tail_bytes, open: None, is_done: false, _permit };

    let accepted = cx.headers.get(ACCEPT).and_then(|kinds| kinds.to_str().ok()).unwrap_or_default();
    let wants_events = accepted.contains(sse::MEDIA_TYPE);

    // Invalid requests get an HTTP error status. A follower gets its status without waiting for the job to start.
    let mut first = None;
    if reader.params.follow {
        let (job, _) = agent::watch_with_permit(&reader.rpc, reader.params.id).await?;
        if job.result.is_some() || !agent::attempts(&job).is_empty() {
            let source = RankAgent::find(&job, reader.params.attempt, reader.params.rank)?;
            // Plain text cannot report an error later, and output that is complete needs no wait.
            if !wants_events && (job.result.is_some() || reader.params.attempt.is_some() && !source.is_live) {
                first = reader.next().await?;
            }
        }
    } else {
        first = reader.next().await?;
    }
    let begins = first.as_ref().map(|piece| (piece.attempt, piece.offset));
    let later = stream::try_unfold(reader, |mut reader| async move {
        Ok::<_, Problem>(reader.next().await?.map(|piece| (piece, reader)))
    });
    let pieces = stream::iter(first.map(Ok)).chain(later).boxed();
    let mut response = match wants_events {
        true => response::streamed(sse::MEDIA_TYPE, messages(pieces)),
        false => response::streamed(response::TEXT, pieces.map_ok(|piece| piece.data)),
    };
    if let Some((attempt, offset)) = begins {
        response.headers_mut().insert(ATTEMPT_HEADER, attempt.into());
        response.headers_mut().insert(OFFSET_HEADER, offset.into());
    }
    Ok(response)
}

/// `65536` or `64k`.
fn parse_size(text: &str) -> Result<u64, Problem> {
    let units = [(['k', 'K'], 1 << 10), (['m', 'M'], 1 << 20)];
    let (number, unit) =
        units.into_iter().find_map(|(letter, unit)| Some((text.strip_suffix(letter)?, unit))).unwrap_or((text, 1));
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit)).filter(|bytes| *bytes > 0);
    bytes.ok_or_else(|| {
        Problem::invalid_field("tail", format!("{text:?}; expected a positive byte count, such as 500, 64k or 2m"))
    })
}

/// The attempt and offset from `Last-Event-ID`.
fn last_seen(cx: &Context) -> Result<Option<(u32, u64)>, Problem> {
    let Some(last) = cx.headers.get(sse::LAST_EVENT_ID).filter(|last| !last.is_empty()) else { return Ok(None) };
    let read = || {
        let (attempt, offset) = last.to_str().ok()?.split_once('-')?;
        Some((attempt.parse().ok()?, offset.parse::<u64>().ok().filter(|offset| *offset < 1 << 53)?))
    };
    let wrong = || Problem::invalid_field("Last-Event-ID", format!("{last:?}; expected an event ID, such as 1-4096"));
    read().map(Some).ok_or_else(wrong)
}

impl LogReader {
    /// The next piece, which may be empty; `None` after the last one.
    async fn next(&mut self) -> Result<Option<Chunk>, Problem> {
        while !self.is_done {
            let Some((source, chunks)) = &mut self.open else {
                self.begin().await?;
                continue;
            };
            let (attempt, is_followed) = (source.attempt, self.params.follow && source.is_live);
            let chunk = match is_followed {
                true => chunks.message().await.unwrap_or_default(),
                false => source.call(chunks.message()).await?,
            };
            match chunk {
                Some(v1::LogChunk { data, offset, end, .. }) => {
                    (self.offset, self.tail_bytes) = (offset + data.len() as u64, 0);
                    if end {
                        self.leave(attempt);
                    }
                    return Ok(Some(Chunk { attempt, offset, data }));
                }
                // The permit has expired, or the agent is restarting.
                None if is_followed => {
                    self.open = None;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                None => self.leave(attempt),
            }
        }
        Ok(None)
    }

    /// Whether the stream continues with later attempts.
    fn follows_attempts(&self) -> bool {
        self.params.follow && self.params.attempt.is_none()
    }

    fn leave(&mut self, attempt: u32) {
        (self.open, self.is_done) = (None, !self.follows_attempts());
        (self.attempt, self.offset, self.tail_bytes) = (Some(attempt.saturating_add(1)), 0, 0);
    }

    /// Opens the output that is next, or waits for the job to change.
    async fn begin(&mut self) -> Result<(), Problem> {
        let (job, mut updates) = agent::watch_with_permit(&self.rpc, self.params.id).await?;
        let kept = agent::attempts(&job);
        let next = match self.attempt {
            Some(first) => kept.iter().copied().find(|number| *number >= first),
            None => kept.last().copied(),
        };
        if self.params.follow && next.is_none() {
            self.is_done = job.result.is_some();
            if !self.is_done && !matches!(updates.message().await, Ok(Some(_))) {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            return Ok(());
        }
        let source =
            RankAgent::find(&job, if self.follows_attempts() { next } else { self.attempt }, self.params.rank)?;
        if self.attempt.replace(source.attempt).is_some_and(|before| before != source.attempt) {
            self.offset = 0;
        }
        let request = v1::ReadLogRequest {
            token: source.token,
            rank: self.params.rank,
            task: self.params.task.map(|task| v1::StepTaskId { step: self.params.step, task }),
            offset: self.offset,
            follow: self.params.follow && source.is_live,
            tail_bytes: self.tail_bytes,
            permit: source.permit.clone(),
            ..Default::default()
        };
        let mut agent = AgentLogsClient::new(source.agent(&*self.host)?);
        let is_last = job.result.is_some() && kept.last() == Some(&source.attempt);
        match source.call(agent.read_log(request)).await {
            Ok(chunks) => self.open = Some((source, chunks.into_inner())),
            // The node is preparing the attempt, or is temporarily unreachable.
            Err(_) if self.params.follow && source.is_live => tokio::time::sleep(RETRY_DELAY).await,
            // It could not start, or was lost with its machine.
            Err(problem) if self.follows_attempts() && (!is_last || problem.status == StatusCode::NOT_FOUND) => {
                self.leave(source.attempt);
            }
            Err(problem) => return Err(problem),
        }
        Ok(())
    }
}

/// The pieces as server-sent events. The last one is `end`, or `refused`.
fn messages(pieces: BoxStream<'static, Result<Chunk, Problem>>) -> impl Stream<Item = Result<Bytes, Problem>> {
    let later = stream::unfold(Some((pieces, EventEncoder::default())), |open| async move {
        let (mut pieces, mut encoder) = open?;
        let text = match tokio::time::timeout(sse::KEEP_ALIVE_INTERVAL, pieces.next()).await {
            Ok(Some(Ok(piece))) => encoder.add(&piece),
            Ok(Some(Err(problem))) => return Some((format!("event: refused\ndata: {}\n\n", problem.document()), None)),
            Ok(None) => return Some((format!("{}event: end\ndata: {{}}\n\n", encoder.rest()), None)),
            Err(_) => ":\n\n".to_owned(),
        };
        Some((text, Some((pieces, encoder))))
    });
    stream::iter([format!("retry: {}\n\n", sse::RETRY_MS)]).chain(later).map(|text| Ok(Bytes::from(text)))
}

/// Encodes chunks as events without splitting a UTF-8 character.
#[derive(Default)]
struct EventEncoder {
    attempt: u32,
    /// An incomplete character, and the offset after it.
    held: Vec<u8>,
    end: u64,
}

impl EventEncoder {
    fn add(&mut self, piece: &Chunk) -> String {
        let before =
            if (piece.attempt, piece.offset) == (self.attempt, self.end) { String::new() } else { self.rest() };
        (self.attempt, self.end) = (piece.attempt, piece.offset + piece.data.len() as u64);
        self.held.extend_from_slice(&piece.data);
        let last = self.held.utf8_chunks().last().map(|chunk| chunk.invalid()).unwrap_or_default();
        let is_begun = std::str::from_utf8(last).is_err_and(|error| error.error_len().is_none());
        let whole = self.held.len() - if is_begun { last.len() } else { 0 };
        before + &self.message(whole)
    }

    fn rest(&mut self) -> String {
        self.message(self.held.len())
    }

    /// Encodes the first `bytes` held bytes as an event.
    fn message(&mut self, bytes: usize) -> String {
        if bytes == 0 {
            return String::new();
        }
        let text = String::from_utf8_lossy(&self.held[..bytes]).into_owned();
        self.held.drain(..bytes);
        let (attempt, behind) = (self.attempt, self.end - self.held.len() as u64);
        format!("id: {attempt}-{behind}\ndata: {}\n\n", to_json(LogEvent { attempt, text }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_events_keep_utf8_characters_whole_and_carry_a_resume_offset() {
        let mut encoder = EventEncoder::default();
        let mut add = |attempt, offset, data| encoder.add(&Chunk { attempt, offset, data: Bytes::from_static(data) });
        assert_eq!(add(1, 0, b"a\n\xc3"), "id: 1-2\ndata: {\"attempt\":1,\"text\":\"a\\n\"}\n\n");
        assert_eq!(add(1, 3, b"\xa4\xff"), "id: 1-5\ndata: {\"attempt\":1,\"text\":\"\u{e4}\u{fffd}\"}\n\n");
        assert_eq!(add(1, 5, b"\xe2\x82"), "");
        let both = add(2, 0, b"b");
        assert!(both.starts_with("id: 1-7\n") && both.contains("id: 2-1\n"), "{both}");
    }

    #[test]
    fn tail_size_parses_with_or_without_a_unit() {
        assert_eq!(["500", "64k", "2M"].map(|text| parse_size(text).ok()), [Some(500), Some(65_536), Some(2 << 20)]);
        assert!(["", "0", "k", "-1", "1g", "99999999999999999m"].iter().all(|text| parse_size(text).is_err()));
    }
}
