//! etcd's Watch service. A stream carries many watches, and each sends one message per revision. Stream errors are not
//! translated, since etcd's messages would keep clients from resuming on another replica.

use std::collections::BTreeMap;
use std::future::ready;

use bytes::Bytes;
use proto::etcdserverpb::watch_create_request::FilterType;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::etcdserverpb::watch_server::Watch;
use proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use proto::mvccpb::event::EventType;
use proto::{Message, error, mvccpb, reason, v1};
use statemachine::keyspace::{KeyChange, KeyRange};
use statemachine::{Revision, State};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, interval_at};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{shown, signed};
use crate::api::jobs::history::HistoryReadError;
use crate::api::keyspace::{MAX_WATCH_BATCH, PROGRESS_INTERVAL, with_history};
use crate::api::security::users::ResponseStream;
use crate::api::{Api, requests};
use crate::auth::authenticate::Person;

/// Messages that may wait for a slow client; the events themselves stay in the event ring.
const BUFFER: usize = 4;
/// Limit over all of a user's streams. A watch counts once for each KiB of its request.
pub(crate) const MAX_WATCHES_PER_USER: usize = 16_384;
/// Stands for all watches of a stream.
const ALL_WATCHES: i64 = -1;

#[tonic::async_trait]
impl Watch for Api {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let (person, incoming) = requests::split_caller(request);
        let (out, stream) = mpsc::channel(BUFFER);
        let mut watcher = Watcher { api: self.clone(), person, out: out.clone(), watches: BTreeMap::new(), next: 0 };
        tokio::spawn(async move {
            if let Err(status) = watcher.serve(incoming).await {
                let _ = out.send(Err(status)).await;
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

/// Serves one watch stream.
struct Watcher {
    api: Api,
    person: Option<Person>,
    out: mpsc::Sender<Result<WatchResponse, Status>>,
    watches: BTreeMap<i64, WatchState>,
    /// The id of the next watch.
    next: i64,
}

struct WatchState {
    span: KeyRange,
    /// All changes up to this revision have been sent.
    seen: Revision,
    request: WatchCreateRequest,
    /// Whether the watch has sent nothing since the last progress tick.
    is_quiet: bool,
    _permit: Option<OwnedSemaphorePermit>,
}

impl WatchState {
    fn wants(&self, change: &KeyChange) -> bool {
        let left_out = if change.now.is_some() { FilterType::Noput } else { FilterType::Nodelete };
        !self.request.filters().any(|filter| filter == left_out)
    }

    fn event(&self, change: KeyChange, rev: Revision) -> mvccpb::Event {
        let deleted =
            || mvccpb::KeyValue { key: change.key.into(), mod_revision: signed(rev.0), ..mvccpb::KeyValue::default() };
        let kind = if change.now.is_some() { EventType::Put } else { EventType::Delete };
        mvccpb::Event {
            r#type: kind.into(),
            kv: Some(change.now.map_or_else(deleted, shown)),
            prev_kv: change.before.filter(|_| self.request.prev_kv).map(shown),
        }
    }
}

impl Watcher {
    async fn serve(&mut self, mut incoming: Streaming<WatchRequest>) -> Result<(), Status> {
        let mut applied = self.api.replica.applied();
        let mut progress = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        let mut is_open = true;
        loop {
            applied.mark_unchanged();
            let covered = self.send_changes().await?;
            tokio::select! {
                request = incoming.message(), if is_open => match request? {
                    Some(request) => self.answer(request, covered).await?,
                    None => is_open = false,
                },
                changed = applied.changed() => if changed.is_err() { return Ok(()) },
                () = self.out.closed() => return Ok(()),
                status = self.api.touch.lost() => return Err(status),
                _ = progress.tick() => self.send_progress(covered).await?,
            }
        }
    }

    async fn answer(&mut self, request: WatchRequest, covered: Revision) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.begin(request).await,
            Some(RequestUnion::CancelRequest(request)) => match self.watches.remove(&request.watch_id) {
                Some(_) => {
                    self.send(WatchResponse { canceled: true, ..self.response(request.watch_id, covered) }).await
                }
                None => Ok(()),
            },
            Some(RequestUnion::ProgressRequest(_)) => self.send(self.response(ALL_WATCHES, covered)).await,
            None => Ok(()),
        }
    }

    async fn begin(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        let weight = request.encoded_len().div_ceil(1 << 10).max(1);
        let limit = || error::refusal(reason::LIMIT, format!("a user can have {MAX_WATCHES_PER_USER} watches"));
        let reserve = |person: &Person| self.api.watches.try_acquire(&person.name, weight).ok_or_else(limit);
        let _permit = self.person.as_ref().map(reserve).transpose()?;
        // A slice would keep the whole message in memory.
        let [key, range_end] = [&request.key, &request.range_end].map(|bytes| Bytes::copy_from_slice(bytes));
        let request = WatchCreateRequest { key, range_end, ..request };
        let newest = self.api.read(v1::ReadMode::Linearizable as i32).await?.meta.rev;
        let from = u64::try_from(request.start_revision).ok().and_then(|from| from.checked_sub(1));
        // An empty key means the smallest possible key.
        let key = if request.key.is_empty() { Bytes::from_static(&[0]) } else { request.key.clone() };
        let span = KeyRange { key, end: request.range_end.clone() };
        let watched = WatchState { span, seen: from.map_or(newest, Revision), request, is_quiet: true, _permit };
        let id = self.next;
        self.next += 1;
        self.watches.insert(id, watched);
        self.send(WatchResponse { created: true, ..self.response(id, newest) }).await
    }

    /// Sends each watch its new changes. Returns the revision up to which all are current.
    async fn send_changes(&mut self) -> Result<Revision, Status> {
        let (newest, mut from) = (self.api.replica.with_state(|state| state.meta.rev), 0);
        while let Some(next) = self.send_batch(from, newest).await? {
            from = next;
        }
        Ok(newest)
    }

    /// Sends the next changes of the watches from this ID on. Returns where to continue.
    async fn send_batch(&mut self, from: i64, newest: Revision) -> Result<Option<i64>, Status> {
        let state = self.api.replica.state();
        let floor = state.events_floor();
        let late = self.watches.range(from..).filter(|(_, watched)| watched.seen < floor).map(|(id, _)| *id);
        for id in late.collect::<Vec<_>>() {
            self.watches.remove(&id);
            let compact_revision = signed(floor.0 + 1);
            self.send(WatchResponse { canceled: true, compact_revision, ..self.response(id, newest) }).await?;
        }
        let changes = self.api.read_with_repair(|| ready(self.changes(&state, from, newest))).await?;
        drop(state);
        let next = changes.last_key_value().filter(|_| changes.len() >= MAX_WATCH_BATCH).map(|((id, _), _)| *id);
        for ((id, rev), events) in changes {
            self.send(WatchResponse { events, ..self.response(id, rev) }).await?;
            if let Some(watched) = self.watches.get_mut(&id) {
                (watched.seen, watched.is_quiet) = (rev, false);
            }
        }
        for (_, watched) in self.watches.range_mut(from..next.unwrap_or(i64::MAX)) {
            watched.seen = watched.seen.max(newest);
        }
        Ok(next)
    }

    /// The events of each watch and revision, for up to [`MAX_WATCH_BATCH`] responses.
    fn changes(
        &self,
        state: &State,
        from: i64,
        newest: Revision,
    ) -> Result<BTreeMap<(i64, Revision), Vec<mvccpb::Event>>, HistoryReadError> {
        with_history(state, &self.api.image(), self.person.as_ref(), |keyspace| {
            let mut changes: BTreeMap<_, Vec<_>> = BTreeMap::new();
            for (id, watched) in self.watches.range(from..) {
                for event in
                    state.events_since(watched.seen).into_iter().flatten().take_while(|event| event.rev <= newest)
                {
                    if changes.len() >= MAX_WATCH_BATCH && !changes.contains_key(&(*id, event.rev)) {
                        return changes;
                    }
                    let wanted = keyspace.changes(event, &watched.span).into_iter();
                    for change in wanted.filter(|change| watched.wants(change)) {
                        changes.entry((*id, event.rev)).or_default().push(watched.event(change, event.rev));
                    }
                }
            }
            changes
        })
    }

    /// Sends a progress notification to the idle watches that requested one.
    async fn send_progress(&mut self, covered: Revision) -> Result<(), Status> {
        for (id, watched) in &self.watches {
            if watched.request.progress_notify && watched.is_quiet && watched.seen == covered {
                self.send(self.response(*id, covered)).await?;
            }
        }
        self.watches.values_mut().for_each(|watched| watched.is_quiet = true);
        Ok(())
    }

    fn response(&self, watch_id: i64, revision: Revision) -> WatchResponse {
        WatchResponse { header: self.api.header(revision), watch_id, ..WatchResponse::default() }
    }

    async fn send(&self, response: WatchResponse) -> Result<(), Status> {
        self.out.send(Ok(response)).await.map_err(|_| Status::cancelled("the client is gone"))
    }
}
