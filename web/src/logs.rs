//! The output of a job, passed on from the agent that has it: as its bytes, or as server-sent events, with which a reader
//! goes on at any replica. Nothing is kept here: the agent sends as fast as the reader takes.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use proto::v1;
use proto::v1::agent_logs_client::AgentLogsClient;
use serde::Deserialize;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Streaming;
use tonic::body::Body;
use tonic::codegen::http::header::ACCEPT;
use tonic::codegen::http::{Response, StatusCode};

use crate::answer;
use crate::asked::Asked;
use crate::calls::Calls;
use crate::events::{AGAIN_MS, KIND, LAST, QUIET, place};
use crate::layer::{Common, Host};
use crate::problem::Problem;
use crate::source::{self, AGAIN, ATTEMPT, Source};

/// The header that tells where in the output an answer begins.
const OFFSET: &str = "ares-offset";

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Wanted {
    id: u64,
    rank: u32,
    attempt: Option<u32>,
    offset: u64,
    tail: Option<String>,
    follow: bool,
}

/// Bytes of one attempt's output.
struct Piece {
    attempt: u32,
    offset: u64,
    data: Bytes,
}

struct Reader {
    calls: Calls,
    host: Arc<dyn Host>,
    wanted: Wanted,
    /// The first attempt of which output is left to send; `None`: the newest.
    attempt: Option<u32>,
    offset: u64,
    tail_bytes: u64,
    open: Option<(Source, Streaming<v1::LogChunk>)>,
    is_done: bool,
    _place: OwnedSemaphorePermit,
}

pub(crate) async fn read(asked: &Asked, common: &Common) -> Result<Response<Body>, Problem> {
    let wanted: Wanted = asked.parameters()?;
    let mut tail_bytes = wanted.tail.as_deref().map(bytes_of).transpose()?.unwrap_or(0);
    if tail_bytes > 0 && wanted.offset > 0 {
        return Err(Problem::of_field("tail", format!("{tail_bytes} beside offset; name either")));
    }
    let (mut attempt, mut offset) = (wanted.attempt, wanted.offset);
    if let Some((its, behind)) = last_seen(asked)? {
        (attempt, offset, tail_bytes) = (Some(its), behind, 0);
    }
    let (calls, host, _place) = (asked.calls.clone(), common.host.clone(), place(common)?);
    let mut reader = Reader { calls, host, wanted, attempt, offset, tail_bytes, open: None, is_done: false, _place };

    // What is wrong with the request is told by the status. A follower gets that at once, whenever the job starts.
    let mut first = None;
    if reader.wanted.follow {
        let (job, _) = source::readable(&reader.calls, reader.wanted.id).await?;
        if job.result.is_some() || !source::attempts(&job).is_empty() {
            Source::of(&job, reader.wanted.attempt, reader.wanted.rank)?;
        }
    } else {
        first = reader.next().await?;
    }
    let begins = first.as_ref().map(|piece| (piece.attempt, piece.offset));
    let later = stream::try_unfold(reader, |mut reader| async move {
        Ok::<_, Problem>(reader.next().await?.map(|piece| (piece, reader)))
    });
    let pieces = stream::iter(first.map(Ok)).chain(later).boxed();
    let accepted = asked.headers.get(ACCEPT).and_then(|kinds| kinds.to_str().ok()).unwrap_or_default();
    let mut answer = match accepted.contains(KIND) {
        true => answer::streamed(KIND, messages(pieces)),
        false => answer::streamed(answer::TEXT, pieces.map_ok(|piece| piece.data)),
    };
    if let Some((attempt, offset)) = begins {
        answer.headers_mut().insert(ATTEMPT, attempt.into());
        answer.headers_mut().insert(OFFSET, offset.into());
    }
    Ok(answer)
}

/// `65536` or `64k`.
fn bytes_of(text: &str) -> Result<u64, Problem> {
    let units = [(['k', 'K'], 1 << 10), (['m', 'M'], 1 << 20)];
    let (number, unit) =
        units.into_iter().find_map(|(letter, unit)| Some((text.strip_suffix(letter)?, unit))).unwrap_or((text, 1));
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(unit)).filter(|bytes| *bytes > 0);
    bytes
        .ok_or_else(|| Problem::of_field("tail", format!("{text:?}; it takes bytes from 1 on, such as 500, 64k or 2m")))
}

/// The attempt and the offset at which a reader of events goes on.
fn last_seen(asked: &Asked) -> Result<Option<(u32, u64)>, Problem> {
    let Some(last) = asked.headers.get(LAST).filter(|last| !last.is_empty()) else { return Ok(None) };
    let read = || {
        let (attempt, offset) = last.to_str().ok()?.split_once('-')?;
        Some((attempt.parse().ok()?, offset.parse::<u64>().ok().filter(|offset| *offset < 1 << 53)?))
    };
    let wrong = || Problem::of_field("Last-Event-ID", format!("{last:?}; it takes the id of an event, such as 1-4096"));
    read().map(Some).ok_or_else(wrong)
}

impl Reader {
    /// The next piece, which may be empty; `None` after the last one.
    async fn next(&mut self) -> Result<Option<Piece>, Problem> {
        while !self.is_done {
            let Some((source, chunks)) = &mut self.open else {
                self.begin().await?;
                continue;
            };
            let (attempt, is_followed) = (source.attempt, self.wanted.follow && source.is_live);
            let chunk = match is_followed {
                true => chunks.message().await.unwrap_or_default(),
                false => source.answer(chunks.message()).await?,
            };
            match chunk {
                Some(v1::LogChunk { data, offset, end }) => {
                    (self.offset, self.tail_bytes) = (offset + data.len() as u64, 0);
                    if end {
                        self.leave(attempt);
                    }
                    return Ok(Some(Piece { attempt, offset, data }));
                }
                // The permit has ended, or the agent starts again.
                None if is_followed => {
                    self.open = None;
                    tokio::time::sleep(AGAIN).await;
                }
                None => self.leave(attempt),
            }
        }
        Ok(None)
    }

    /// Whether later attempts follow behind this one.
    fn goes_on(&self) -> bool {
        self.wanted.follow && self.wanted.attempt.is_none()
    }

    fn leave(&mut self, attempt: u32) {
        (self.open, self.is_done) = (None, !self.goes_on());
        (self.attempt, self.offset, self.tail_bytes) = (Some(attempt.saturating_add(1)), 0, 0);
    }

    /// Opens the output that is next, or waits for the job to change.
    async fn begin(&mut self) -> Result<(), Problem> {
        let (job, mut updates) = source::readable(&self.calls, self.wanted.id).await?;
        let kept = source::attempts(&job);
        let next = match self.attempt {
            Some(first) => kept.iter().copied().find(|number| *number >= first),
            None => kept.last().copied(),
        };
        if self.wanted.follow && next.is_none() {
            self.is_done = job.result.is_some();
            if !self.is_done && !matches!(updates.message().await, Ok(Some(_))) {
                tokio::time::sleep(AGAIN).await;
            }
            return Ok(());
        }
        let source = Source::of(&job, if self.goes_on() { next } else { self.attempt }, self.wanted.rank)?;
        if self.attempt.replace(source.attempt).is_some_and(|before| before != source.attempt) {
            self.offset = 0;
        }
        let request = v1::ReadLogRequest {
            token: source.token,
            rank: self.wanted.rank,
            offset: self.offset,
            follow: self.wanted.follow && source.is_live,
            tail_bytes: self.tail_bytes,
            permit: source.permit.clone(),
        };
        let mut agent = AgentLogsClient::new(source.agent(&*self.host)?);
        let is_last = job.result.is_some() && kept.last() == Some(&source.attempt);
        match source.answer(agent.read_log(request)).await {
            Ok(chunks) => self.open = Some((source, chunks.into_inner())),
            // Its machine prepares it, or is away for a while.
            Err(_) if self.wanted.follow && source.is_live => tokio::time::sleep(AGAIN).await,
            // It could not start, or was lost with its machine.
            Err(problem) if self.goes_on() && (!is_last || problem.status == StatusCode::NOT_FOUND) => {
                self.leave(source.attempt);
            }
            Err(problem) => return Err(problem),
        }
        Ok(())
    }
}

/// The pieces as server-sent events. The last one is `end`, or `refused`.
fn messages(pieces: BoxStream<'static, Result<Piece, Problem>>) -> impl Stream<Item = Result<Bytes, Problem>> {
    let later = stream::unfold(Some((pieces, Texts::default())), |open| async move {
        let (mut pieces, mut texts) = open?;
        let text = match tokio::time::timeout(QUIET, pieces.next()).await {
            Ok(Some(Ok(piece))) => texts.add(&piece),
            Ok(Some(Err(problem))) => return Some((format!("event: refused\ndata: {}\n\n", problem.document()), None)),
            Ok(None) => return Some((format!("{}event: end\ndata: {{}}\n\n", texts.rest()), None)),
            Err(_) => ":\n\n".to_owned(),
        };
        Some((text, Some((pieces, texts))))
    });
    stream::iter([format!("retry: {AGAIN_MS}\n\n")]).chain(later).map(|text| Ok(Bytes::from(text)))
}

/// Makes messages of whole characters: a piece may end within one.
#[derive(Default)]
struct Texts {
    attempt: u32,
    /// The beginning of a character, and the offset behind it.
    held: Vec<u8>,
    end: u64,
}

impl Texts {
    fn add(&mut self, piece: &Piece) -> String {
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

    /// Of so many of the held bytes.
    fn message(&mut self, bytes: usize) -> String {
        if bytes == 0 {
            return String::new();
        }
        let text = String::from_utf8_lossy(&self.held[..bytes]).into_owned();
        self.held.drain(..bytes);
        let (attempt, behind) = (self.attempt, self.end - self.held.len() as u64);
        format!("id: {attempt}-{behind}\ndata: {}\n\n", json!({ "attempt": attempt, "text": text }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_has_whole_characters_and_tells_where_to_go_on() {
        let mut texts = Texts::default();
        let mut add = |attempt, offset, data| texts.add(&Piece { attempt, offset, data: Bytes::from_static(data) });
        assert_eq!(add(1, 0, b"a\n\xc3"), "id: 1-2\ndata: {\"attempt\":1,\"text\":\"a\\n\"}\n\n");
        assert_eq!(add(1, 3, b"\xa4\xff"), "id: 1-5\ndata: {\"attempt\":1,\"text\":\"\u{e4}\u{fffd}\"}\n\n");
        assert_eq!(add(1, 5, b"\xe2\x82"), "");
        let both = add(2, 0, b"b");
        assert!(both.starts_with("id: 1-7\n") && both.contains("id: 2-1\n"), "{both}");
    }

    #[test]
    fn a_tail_is_bytes_with_a_unit_or_without() {
        assert_eq!(["500", "64k", "2M"].map(|text| bytes_of(text).ok()), [Some(500), Some(65_536), Some(2 << 20)]);
        assert!(["", "0", "k", "-1", "1g", "99999999999999999m"].iter().all(|text| bytes_of(text).is_err()));
    }
}
