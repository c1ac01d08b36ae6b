//! Changes of the keyspace as server-sent events. Each message has its revision as id, so a reader that comes back says where
//! it stopped, and goes on there at any replica.

use std::future::ready;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use proto::{reason, v1};
use serde::Deserialize;
use serde_json::json;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Streaming;
use tonic::body::Body;
use tonic::codegen::http::Response;

use crate::asked::Asked;
use crate::calls::Calls;
use crate::layer::Common;
use crate::lists::check_prefix;
use crate::problem::Problem;
use crate::{answer, ids};

pub(crate) const KIND: &str = "text/event-stream";
/// The revision after which a reader goes on; browsers send it by themselves.
pub(crate) const LAST: &str = "last-event-id";
/// A quiet stream says something after this time, so that proxies keep it, and readers that are gone are noticed.
pub(crate) const QUIET: Duration = Duration::from_secs(10);
/// After this time a reader may try again, in ms.
pub(crate) const AGAIN_MS: u64 = 1_000;

/// A place among the requests that wait for news, as long as the result lives.
pub(crate) fn place(common: &Common) -> Result<OwnedSemaphorePermit, Problem> {
    common.waiting.clone().try_acquire_owned().map_err(|_| {
        let what = "as many requests wait for news here as this replica takes: ask another one";
        proto::error::retry_later(reason::BUSY, what, Duration::from_millis(AGAIN_MS)).into()
    })
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Watch {
    prefix: String,
    from: Option<u64>,
    jobs: Option<String>,
}

pub(crate) async fn watch(asked: &Asked, common: &Common) -> Result<Response<Body>, Problem> {
    let Watch { prefix, from, jobs } = asked.parameters()?;
    let jobs = jobs.as_deref().map(ids::parse).transpose()?;
    check_prefix(&prefix)?;
    if jobs.is_some() {
        ids::check_meets(&prefix)?;
    }
    let place = place(common)?;
    let seen = match asked.headers.get(LAST).filter(|last| !last.is_empty()) {
        Some(last) => last
            .to_str()
            .ok()
            .and_then(|last| last.parse::<u64>().ok())
            .ok_or_else(|| Problem::of_field("Last-Event-ID", format!("{last:?}; it takes the id of an event")))?,
        None => match from {
            Some(from) => from.saturating_sub(1),
            // Told at once: a reader that is cut off before the first change knows where to go on.
            None => newest(&asked.calls).await?,
        },
    };
    let request =
        v1::WatchRequest { key: prefix, prefix: true, from_revision: seen.saturating_add(1), keys_only: false };
    let call = |calls: Calls| {
        let request = request.clone();
        async move { calls.keyspace().watch(request).await }
    };
    let changes = asked.calls.read(call).await?;
    let first = format!("retry: {AGAIN_MS}\nid: {seen}\n\n");
    Ok(answer::streamed(KIND, messages(first, changes, jobs, place)))
}

/// The newest revision.
async fn newest(calls: &Calls) -> Result<u64, Problem> {
    let call = |calls: Calls| async move {
        let none = v1::GetRequest { key: "/".to_owned(), ..Default::default() };
        calls.keyspace().get(none).await
    };
    Ok(calls.read(call).await?.revision)
}

/// `jobs`: the keys of these alone are told. `place` is free once the reader is gone.
fn messages(
    first: String,
    changes: Streaming<v1::WatchReply>,
    jobs: Option<Vec<v1::IdRange>>,
    place: OwnedSemaphorePermit,
) -> impl Stream<Item = Result<Bytes, Problem>> {
    let later = stream::unfold((changes, jobs, place), |(mut changes, jobs, place)| async move {
        let text = next(&mut changes, jobs.as_deref()).await?;
        Some((text, (changes, jobs, place)))
    });
    stream::once(ready(first)).chain(later).map(|text| Ok(Bytes::from(text)))
}

/// `None`: the stream has ended. The reader comes back, here or at another replica, and is told what is wrong.
async fn next(changes: &mut Streaming<v1::WatchReply>, jobs: Option<&[v1::IdRange]>) -> Option<String> {
    let (until, mut quiet) = (tokio::time::Instant::now() + QUIET, ":\n\n".to_owned());
    while let Ok(reply) = tokio::time::timeout_at(until, changes.message()).await {
        let mut reply = reply.ok()??;
        let is_progress = reply.events.is_empty();
        reply.events.retain(|event| jobs.is_none_or(|jobs| ids::has_key(jobs, &event.key)));
        if is_progress || !reply.events.is_empty() || tokio::time::Instant::now() >= until {
            return Some(message(&reply));
        }
        quiet = message(&reply);
    }
    Some(quiet)
}

/// All changes of one revision. Without any the id alone tells how far the stream has come.
fn message(reply: &v1::WatchReply) -> String {
    let id = reply.revision;
    if reply.events.is_empty() {
        return format!("id: {id}\n\n");
    }
    let events: Vec<_> = reply.events.iter().map(proto::json::key_event).collect();
    // JSON has no line breaks outside of its texts, and there they are escaped.
    format!("id: {id}\ndata: {}\n\n", json!({ "revision": id, "events": events }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_one_line_of_json_with_its_revision() {
        let event =
            v1::KeyEvent { key: "/user/a".into(), value: "a\nid: 9\n\n".into(), deleted: false, mod_revision: 7 };
        let text = message(&v1::WatchReply { events: vec![event], revision: 7 });
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines.len() == 3 && lines[0] == "id: 7" && lines[2].is_empty(), "{text}");
        let data: serde_json::Value =
            serde_json::from_str(lines[1].strip_prefix("data: ").expect("data")).expect("JSON");
        assert_eq!(data["events"][0]["value"], "a\nid: 9\n\n");
        assert_eq!(message(&v1::WatchReply { events: vec![], revision: 8 }), "id: 8\n\n");
    }
}
