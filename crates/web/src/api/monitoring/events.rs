//! Changes of the keyspace as server-sent events. An event's id is its revision, so a client can resume at any replica.

use std::future::ready;

use api_model::view::{self, to_json};
use axum::response::Response;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tonic::Streaming;

use super::keys::check_prefix;
use crate::api::job_ids;
use crate::api::params::JOB_IDS_PATTERN;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::rpc::{RpcClient, call};
use crate::state::StreamPermit;
use crate::{response, sse};

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct WatchParams {
    /// Only keys with this prefix, such as /results/.
    #[schemars(pattern("^(/|$)"))]
    prefix: String,
    /// Only jobs with these IDs, such as 17,20-29,1000-. In a listing, an array's ID also matches its tasks. For
    /// events, include the task IDs: 17-1017 for array 17 with 1000 tasks.
    #[schemars(length(max = 16_384), pattern(JOB_IDS_PATTERN))]
    jobs: Option<String>,
    /// The first revision to send; 0 is treated as 1. By default, only new changes are sent.
    from: Option<u64>,
}

/// An event's data: all changes in one revision.
#[derive(Serialize, JsonSchema)]
pub(super) struct Change {
    revision: u64,
    events: Vec<view::KeyEvent>,
}

pub(super) async fn watch(
    cx: Context,
    Params(WatchParams { prefix, from, jobs }): Params<WatchParams>,
) -> Result<Response, Problem> {
    let jobs = jobs.as_deref().map(job_ids::parse).transpose()?;
    check_prefix(&prefix)?;
    if jobs.is_some() {
        job_ids::check_prefix(&prefix)?;
    }
    let permit = cx.state.stream_permit()?;
    let seen = match cx.headers.get(sse::LAST_EVENT_ID).filter(|last| !last.is_empty()) {
        Some(last) => last
            .to_str()
            .ok()
            .and_then(|last| last.parse::<u64>().ok())
            .ok_or_else(|| Problem::invalid_field("Last-Event-ID", format!("{last:?}; expected an event ID")))?,
        None => match from {
            Some(from) => from.saturating_sub(1),
            // Send the revision at once, so that a client can resume even before the first change.
            None => newest(&cx.rpc).await?,
        },
    };
    let request =
        v1::WatchRequest { key: prefix, prefix: true, from_revision: seen.saturating_add(1), keys_only: false };
    let changes = cx.rpc.read(call!(keyspace, watch, request)).await?;
    let first = format!("retry: {}\nid: {seen}\n\n", sse::RETRY_MS);
    Ok(response::streamed(sse::MEDIA_TYPE, messages(first, changes, jobs, permit)))
}

/// The newest revision.
async fn newest(rpc: &RpcClient) -> Result<u64, Problem> {
    let call = |rpc: RpcClient| async move {
        let none = v1::GetRequest { key: "/".to_owned(), ..Default::default() };
        rpc.keyspace().get(none).await
    };
    Ok(rpc.read(call).await?.revision)
}

/// `jobs` limits events to these jobs' keys. `permit` is released when the client disconnects.
fn messages(
    first: String,
    changes: Streaming<v1::WatchReply>,
    jobs: Option<Vec<v1::IdRange>>,
    permit: StreamPermit,
) -> impl Stream<Item = Result<Bytes, Problem>> {
    let later = stream::unfold((changes, jobs, permit), |(mut changes, jobs, permit)| async move {
        let text = next(&mut changes, jobs.as_deref()).await?;
        Some((text, (changes, jobs, permit)))
    });
    stream::once(ready(first)).chain(later).map(|text| Ok(Bytes::from(text)))
}

/// `None` when the stream ends. The client gets any error when it reconnects, to any replica.
async fn next(changes: &mut Streaming<v1::WatchReply>, jobs: Option<&[v1::IdRange]>) -> Option<String> {
    let (until, mut quiet) = (tokio::time::Instant::now() + sse::KEEP_ALIVE_INTERVAL, ":\n\n".to_owned());
    while let Ok(reply) = tokio::time::timeout_at(until, changes.message()).await {
        let mut reply = reply.ok()??;
        let is_progress = reply.events.is_empty();
        reply.events.retain(|event| jobs.is_none_or(|jobs| job_ids::has_key(jobs, &event.key)));
        if is_progress || !reply.events.is_empty() || tokio::time::Instant::now() >= until {
            return Some(message(&reply));
        }
        quiet = message(&reply);
    }
    Some(quiet)
}

/// One event for a revision's changes. Without changes it has only the ID, to report progress.
fn message(reply: &v1::WatchReply) -> String {
    let id = reply.revision;
    if reply.events.is_empty() {
        return format!("id: {id}\n\n");
    }
    let events: Vec<_> = reply.events.iter().map(view::KeyEvent::new).collect();
    // JSON has no line breaks outside of its texts, and there they are escaped.
    format!("id: {id}\ndata: {}\n\n", to_json(Change { revision: id, events }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_event_is_one_json_line_with_its_revision_as_id() {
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
