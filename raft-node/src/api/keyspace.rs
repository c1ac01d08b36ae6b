//! The keyspace's service: linearizable reads, and watches that neither miss nor repeat a change.

use std::cell::RefCell;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use planted::{Bug, planted};
use proto::{error, reason, v1};
use statemachine::keyspace::{self, Keyspace};
use statemachine::storage::StateImage;
use statemachine::{JobId, Revision, State};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::jobs::history::HistoryReadError;
use super::security::users::ResponseStream;
use super::{Api, errors, requests};
use crate::auth::authenticate::Person;

/// Keys of one page: `MAX_PAGE_SIZE` by default and at most with values, `MAX_KEYS_ONLY_PAGE_SIZE` at most without.
const MAX_PAGE_SIZE: usize = 1_000;
const MAX_KEYS_ONLY_PAGE_SIZE: usize = 10_000;
/// Bytes of a page's keys and values: well below the message limit.
const MAX_PAGE_BYTES: usize = 2 << 20;
/// Messages that may wait for a slow watcher; the events themselves stay in the event ring.
const WATCH_BUFFER: usize = 4;
/// Messages that are built at a time, however far behind a watcher is.
pub(super) const MAX_WATCH_BATCH: usize = 16;
/// Reads of keys that one user runs at a time; others wait. Each takes a thread and builds a whole response.
pub(super) const MAX_SCANS_PER_USER: usize = 4;
/// How often a watcher whose keys do not change learns the newest revision that it has covered.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl v1::keyspace_server::Keyspace for Api {
    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetReply>, Status> {
        let (person, request) = requests::split_caller(request);
        let state = self.read(request.read).await?;
        let revision = state.meta.rev;
        if !request.prefix {
            check_visible(&state, person.as_ref(), &request.key)?;
        }
        let page = self.read_keys(&state, person.as_ref(), move |keyspace| page(keyspace, &request, revision));
        page.await.map(Response::new)
    }

    type WatchStream = ResponseStream<v1::WatchReply>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (person, request) = requests::split_caller(request);
        let state = self.read(v1::ReadMode::Linearizable as i32).await?;
        let newest = state.meta.rev.0;
        let seen = match request.from_revision {
            0 => newest,
            from if from > newest + 1 => {
                let what = format!("revision {from} does not exist yet: the newest is {newest}");
                return Err(error::refusal(reason::FUTURE_REVISION, what));
            }
            _ if planted(Bug::WatchSkips) => newest,
            from => from - 1,
        };
        check_floor(&state, Revision(seen))?;
        let (out, stream) = mpsc::channel(WATCH_BUFFER);
        tokio::spawn(watch(self.clone(), person, request, Revision(seen), out));
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl Api {
    /// The result of `read` on the keyspace with its history, as this person may see it.
    pub(super) async fn read_keys<T, R>(&self, state: &State, person: Option<&Person>, read: R) -> Result<T, Status>
    where
        T: Send + 'static,
        R: Fn(&Keyspace<'_>) -> T + Clone + Send + 'static,
    {
        let permit = OptionFuture::from(person.map(|person| self.scans.of(&person.name).acquire_owned())).await;
        let permit = Arc::new(permit);
        let found = self.read_with_repair(|| {
            let permit = permit.clone();
            let (image, state, person, read) = (self.image(), state.clone(), person.cloned(), read.clone());
            // Use a blocking thread: thousands of keys, or history from disk, would stall other requests.
            let found = tokio::task::spawn_blocking(move || {
                // Hold the permit here, since the read outlives a cancelled request.
                let _permit = permit;
                with_history(&state, &image, person.as_ref(), read)
            });
            async { found.await.map_err(|error| Status::internal(format!("the read failed: {error}")))? }
        });
        found.await
    }
}

/// Refuses the read of another user's key.
pub(super) fn check_visible(state: &State, reader: Option<&Person>, key: &str) -> Result<(), Status> {
    state.check_key_visible(reader.map(Person::reader), key).map_err(|rejection| errors::rejected(&rejection))
}

/// The result of `read` on the keyspace with its history, as `reader` may see it; an error if a row that it needed can't
/// be read.
pub(super) fn with_history<T>(
    state: &State,
    image: &Result<Arc<StateImage>, Status>,
    reader: Option<&Person>,
    read: impl FnOnce(&Keyspace<'_>) -> T,
) -> Result<T, HistoryReadError> {
    let damage = RefCell::new(None);
    let history = |id: JobId| {
        let row = image.as_ref().map_err(|status| HistoryReadError::Refused(status.clone()));
        let row = row.and_then(|image| Ok(image.history(state, id)?));
        row.unwrap_or_else(|error| {
            damage.borrow_mut().get_or_insert(error);
            None
        })
    };
    let found = read(&Keyspace::with_history(state, &history).seen_by(reader.map(Person::reader)));
    match damage.take() {
        Some(error) => Err(error),
        None => Ok(found),
    }
}

fn page(keyspace: &Keyspace<'_>, request: &v1::GetRequest, revision: Revision) -> v1::GetReply {
    let revision = revision.0;
    let shown = |kv: statemachine::keyspace::Kv| v1::KeyValue {
        key: kv.key,
        value: if request.keys_only { String::new() } else { keyspace::text(kv.value) },
        create_revision: kv.create_rev.0,
        mod_revision: kv.mod_rev.0,
        version: u64::from(kv.version),
    };
    if !request.prefix {
        let kvs = keyspace.get(&request.key).map(shown).into_iter().collect();
        return v1::GetReply { kvs, revision, more: false };
    }
    let most = if request.keys_only { MAX_KEYS_ONLY_PAGE_SIZE } else { MAX_PAGE_SIZE };
    let limit = if request.limit == 0 { MAX_PAGE_SIZE } else { (request.limit as usize).min(most) };
    let after = (!request.after.is_empty()).then_some(request.after.as_str());
    let (found, mut more) = keyspace.range(&request.key, limit, after);
    let mut kvs = Vec::with_capacity(found.len());
    let mut bytes = 0;
    for kv in found {
        let kv = shown(kv);
        bytes += kv.key.len() + kv.value.len();
        if bytes > MAX_PAGE_BYTES && !kvs.is_empty() {
            more = true;
            break;
        }
        kvs.push(kv);
    }
    v1::GetReply { kvs, revision, more }
}

/// Refuses a watch if this replica no longer has every event after `seen`.
pub(super) fn check_floor(state: &State, seen: Revision) -> Result<(), Status> {
    let floor = state.events_floor();
    if seen >= floor {
        return Ok(());
    }
    let compacted = state.meta.compacted_rev;
    if seen < compacted {
        let what = format!("revision {} was compacted: events are kept from {} on", seen.0 + 1, compacted.0 + 1);
        return Err(error::refusal(reason::COMPACTED, what));
    }
    let what = format!("this replica keeps events from revision {} on, not from {}", floor.0 + 1, seen.0 + 1);
    Err(error::refusal(reason::REVISION_NOT_LOCAL, what))
}

/// Sends the changes of each revision in one message, until the watcher is gone or the event ring has dropped events
/// that it needs.
async fn watch(
    api: Api,
    reader: Option<Person>,
    request: v1::WatchRequest,
    mut seen: Revision,
    out: mpsc::Sender<Result<v1::WatchReply, Status>>,
) {
    let mut applied = api.replica.applied();
    let mut sent = seen;
    loop {
        applied.mark_unchanged();
        let state = api.replica.state();
        if let Err(status) = check_floor(&state, seen) {
            let _ = out.send(Err(status)).await;
            return;
        }
        let read = || ready(changes(&api.image(), &state, reader.as_ref(), &request, seen));
        let replies = match api.read_with_repair(read).await {
            Ok(replies) => replies,
            Err(status) => {
                let _ = out.send(Err(status)).await;
                return;
            }
        };
        let is_partial = replies.len() >= MAX_WATCH_BATCH;
        seen = replies.last().filter(|_| is_partial).map_or(state.meta.rev, |last| Revision(last.revision));
        drop(state);
        for reply in replies {
            sent = Revision(reply.revision);
            if out.send(Ok(reply)).await.is_err() {
                return;
            }
        }
        if is_partial {
            continue;
        }
        tokio::select! {
            changed = applied.changed() => if changed.is_err() { return },
            () = out.closed() => return,
            status = api.touch.lost() => {
                let _ = out.send(Err(status)).await;
                return;
            }
            () = tokio::time::sleep(PROGRESS_INTERVAL), if sent < seen => {
                sent = seen;
                if out.send(Ok(v1::WatchReply { events: Vec::new(), revision: seen.0 })).await.is_err() {
                    return;
                }
            }
        }
    }
}

/// The changes of the watched keys after `seen`, one message for each of up to [`MAX_WATCH_BATCH`] revisions.
fn changes(
    image: &Result<Arc<StateImage>, Status>,
    state: &State,
    reader: Option<&Person>,
    request: &v1::WatchRequest,
    seen: Revision,
) -> Result<Vec<v1::WatchReply>, HistoryReadError> {
    let Ok(events) = state.events_since(seen) else { return Ok(Vec::new()) };
    let wanted = |key: &str| if request.prefix { key.starts_with(&request.key) } else { key == request.key };
    with_history(state, image, reader, |keyspace| {
        let mut replies: Vec<v1::WatchReply> = Vec::new();
        for event in events {
            if replies.len() >= MAX_WATCH_BATCH && replies.last().is_some_and(|last| last.revision < event.rev.0) {
                break;
            }
            for (key, value) in keyspace.project(event).into_iter().filter(|(key, _)| wanted(key)) {
                let deleted = value.is_none();
                let value = value.filter(|_| !request.keys_only).map(keyspace::text).unwrap_or_default();
                let change = v1::KeyEvent { key, value, deleted, mod_revision: event.rev.0 };
                match replies.last_mut().filter(|reply| reply.revision == event.rev.0) {
                    Some(reply) => reply.events.push(change),
                    None => replies.push(v1::WatchReply { events: vec![change], revision: event.rev.0 }),
                }
            }
        }
        replies
    })
}
