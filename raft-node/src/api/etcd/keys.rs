//! etcd's KV service: reads of any key, and transactions on keys below `/user/`.

use bytes::Bytes;
use proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use proto::etcdserverpb::kv_server;
use proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use proto::etcdserverpb::request_op::Request as OpRequest;
use proto::etcdserverpb::response_op::Response as OpResponse;
use proto::etcdserverpb::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use proto::{error, reason, v1};
use statemachine::command::Command;
use statemachine::command::txn::{self, KeyOp, Operand, Relation, Txn, TxnReply};
use statemachine::keyspace::user_keys::USER_PREFIX;
use statemachine::keyspace::{KeyRange, Kv};
use statemachine::{Reply, Revision};
use tonic::{Request, Response, Status};

use super::{shown, signed, span, worded};
use crate::api::keyspace::check_visible;
use crate::api::{Api, requests};
use crate::auth::authenticate::Person;

/// Maximum total size of the keys and values in a range response.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Maximum number of keys counted beyond a read's limit, since history may have millions.
const MAX_COUNTED_KEYS: usize = 10_000;
/// Maximum number of keys in a count-only read.
const MAX_COUNT_ONLY_KEYS: usize = 1_000_000;

#[tonic::async_trait]
impl kv_server::Kv for Api {
    async fn range(&self, request: Request<RangeRequest>) -> Result<Response<RangeResponse>, Status> {
        let (person, request) = requests::split_caller(request);
        let span = span(&request.key, &request.range_end)?;
        let mode = if request.serializable { v1::ReadMode::Stale } else { v1::ReadMode::Linearizable };
        let state = self.read(mode as i32).await.map_err(worded)?;
        let newest = state.meta.rev;
        let rev = u64::try_from(request.revision).ok().filter(|rev| *rev > 0).map_or(newest, Revision);
        if rev > newest {
            return Err(worded(error::refusal(reason::FUTURE_REVISION, "it does not exist yet")));
        }
        if span.end.is_empty() {
            check_visible(&state, person.as_ref(), span.first())?;
        }
        let found = self.read_keys(&state, person.as_ref(), move |keyspace| match keyspace.as_of(rev, &span) {
            Ok(kvs) => range_response(kvs, &request),
            Err(compacted) => Err(worded(error::refusal(reason::COMPACTED, compacted.to_string()))),
        });
        let found = found.await.map_err(worded)??;
        Ok(Response::new(RangeResponse { header: self.header(newest), ..found }))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let (person, request) = requests::split_caller(request);
        let then = vec![put(&request)?];
        let done = self.transact(person.as_ref(), Txn { then, ..Txn::default() }).await?;
        let found = done.found.into_iter().flatten().collect();
        Ok(Response::new(was_put(&request, found, self.header(done.rev))))
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        let (person, request) = requests::split_caller(request);
        let then = vec![KeyOp::Delete(user_range(&request.key, &request.range_end)?)];
        let done = self.transact(person.as_ref(), Txn { then, ..Txn::default() }).await?;
        let found = done.found.into_iter().flatten().collect();
        Ok(Response::new(was_deleted(&request, found, self.header(done.rev))))
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let (person, request) = requests::split_caller(request);
        let txn = Txn {
            compares: request.compare.iter().map(compare).collect::<Result<_, _>>()?,
            then: request.success.iter().map(operation).collect::<Result<_, _>>()?,
            otherwise: request.failure.iter().map(operation).collect::<Result<_, _>>()?,
            ..Txn::default()
        };
        let done = self.transact(person.as_ref(), txn).await?;
        let header = self.header(done.rev);
        let ops = if done.succeeded { &request.success } else { &request.failure };
        let answers = ops.iter().zip(done.found).map(|(op, found)| answer(op, found, header));
        let responses = answers.collect::<Result<_, _>>()?;
        Ok(Response::new(TxnResponse { header, succeeded: done.succeeded, responses }))
    }
}

impl Api {
    async fn transact(&self, person: Option<&Person>, txn: Txn) -> Result<TxnReply, Status> {
        let actor = requests::user(person, "")?;
        self.check_share(person, |state, user| state.check_share_of_keys(user, &txn))?;
        let access = self.replica.with_state(|state| state.key_access(person.map(Person::reader)));
        match self.commit(None, actor, Command::Txn(Txn { access, ..txn })).await.map_err(worded)?.reply {
            Reply::Txn(reply) => Ok(reply),
            other => Err(Status::internal(format!("the state machine answered {other:?}"))),
        }
    }
}

/// Applies the request's filters, order and limit to `kvs`, which are sorted by key.
fn range_response(kvs: impl Iterator<Item = Kv>, request: &RangeRequest) -> Result<RangeResponse, Status> {
    let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let (by, descending) = (request.sort_target(), request.sort_order() == SortOrder::Descend);
    let modified = (request.min_mod_revision, request.max_mod_revision);
    let created = (request.min_create_revision, request.max_create_revision);
    // With another order or a filter, all keys must be read before the limit applies.
    let is_plain = by == SortTarget::Key && !descending && modified == (0, 0) && created == (0, 0);
    let most = if is_plain { limit } else { usize::MAX };
    let (mut found, mut count, mut bytes) = (Vec::new(), 0, 0);
    for mut kv in kvs {
        count += 1;
        if request.count_only {
            if count > MAX_COUNT_ONLY_KEYS {
                let what = format!("there are more than {MAX_COUNT_ONLY_KEYS} keys: count them in parts");
                return Err(Status::resource_exhausted(what));
            }
            continue;
        }
        if found.len() >= most {
            if count >= most.saturating_add(MAX_COUNTED_KEYS) {
                break;
            }
            continue;
        }
        if request.keys_only && by != SortTarget::Value {
            kv.value = Bytes::new();
        }
        bytes += kv.key.len() + kv.value.len();
        if bytes > MAX_RESPONSE_BYTES {
            let what = format!("the answer has more than {MAX_RESPONSE_BYTES} bytes: read it in parts, with a limit");
            return Err(Status::resource_exhausted(what));
        }
        found.push(kv);
    }
    let within = |rev: Revision, (least, most): (i64, i64)| {
        let rev = signed(rev.0);
        rev >= least && (most == 0 || rev <= most)
    };
    found.retain(|kv| within(kv.mod_rev, modified) && within(kv.create_rev, created));
    match by {
        SortTarget::Key => {}
        SortTarget::Version => found.sort_by_key(|kv| kv.version),
        SortTarget::Create => found.sort_by_key(|kv| kv.create_rev),
        SortTarget::Mod => found.sort_by_key(|kv| kv.mod_rev),
        SortTarget::Value => found.sort_by_cached_key(|kv| kv.value.clone()),
    }
    if descending {
        found.reverse();
    }
    let more = !request.count_only && if is_plain { count > found.len() } else { found.len() > limit };
    found.truncate(limit);
    if request.keys_only {
        found.iter_mut().for_each(|kv| kv.value.clear());
    }
    let kvs = found.into_iter().map(shown).collect();
    Ok(RangeResponse { header: None, kvs, more, count: signed(count as u64) })
}

/// The key range of a write or transaction. Fails unless it lies below `/user/`.
fn user_range(key: &Bytes, end: &Bytes) -> Result<KeyRange, Status> {
    let span = span(key, end)?;
    if span.is_in(USER_PREFIX) {
        return Ok(span);
    }
    let what = format!(
        "etcdserver: permission denied: only keys below {USER_PREFIX} can be written, and read in transactions"
    );
    Err(Status::permission_denied(what))
}

fn put(request: &PutRequest) -> Result<KeyOp, Status> {
    user_range(&request.key, &Bytes::new())?;
    let key = std::str::from_utf8(&request.key).map_err(|_| Status::invalid_argument("a key is a text in UTF-8"))?;
    let value = (!request.ignore_value).then(|| request.value.clone());
    let session = (!request.ignore_lease).then(|| super::session(request.lease));
    Ok(KeyOp::Put { key: key.to_owned(), value, session })
}

fn operation(op: &RequestOp) -> Result<KeyOp, Status> {
    match &op.request {
        Some(OpRequest::RequestRange(range)) if range.revision == 0 => {
            Ok(KeyOp::Get(user_range(&range.key, &range.range_end)?))
        }
        Some(OpRequest::RequestPut(request)) => put(request),
        Some(OpRequest::RequestDeleteRange(delete)) => Ok(KeyOp::Delete(user_range(&delete.key, &delete.range_end)?)),
        Some(OpRequest::RequestRange(_)) => Err(Status::unimplemented("a transaction reads the newest revision alone")),
        None => Err(Status::unimplemented("a transaction has reads, puts and deletions alone")),
    }
}

fn compare(compare: &Compare) -> Result<txn::Compare, Status> {
    let span = user_range(&compare.key, &compare.range_end)?;
    let is = match compare.result() {
        CompareResult::Equal => Relation::Equal,
        CompareResult::Greater => Relation::Greater,
        CompareResult::Less => Relation::Less,
        CompareResult::NotEqual => Relation::NotEqual,
    };
    // An omitted target means zero.
    let number = match compare.target_union {
        Some(
            TargetUnion::Version(number)
            | TargetUnion::CreateRevision(number)
            | TargetUnion::ModRevision(number)
            | TargetUnion::Lease(number),
        ) => number,
        Some(TargetUnion::Value(_)) | None => 0,
    };
    let to = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, _) => Operand::Version(number),
        (CompareTarget::Create, _) => Operand::CreateRevision(number),
        (CompareTarget::Mod, _) => Operand::ModRevision(number),
        (CompareTarget::Lease, _) => Operand::Session(number),
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => Operand::Value(value.clone()),
        (CompareTarget::Value, _) => Operand::Value(Bytes::new()),
    };
    Ok(txn::Compare { span, is, to })
}

fn answer(op: &RequestOp, found: Vec<Kv>, header: Option<ResponseHeader>) -> Result<ResponseOp, Status> {
    let response = match &op.request {
        None => None,
        Some(OpRequest::RequestRange(range)) => {
            Some(OpResponse::ResponseRange(RangeResponse { header, ..range_response(found.into_iter(), range)? }))
        }
        Some(OpRequest::RequestPut(put)) => Some(OpResponse::ResponsePut(was_put(put, found, header))),
        Some(OpRequest::RequestDeleteRange(delete)) => {
            Some(OpResponse::ResponseDeleteRange(was_deleted(delete, found, header)))
        }
    };
    Ok(ResponseOp { response })
}

fn was_put(request: &PutRequest, found: Vec<Kv>, header: Option<ResponseHeader>) -> PutResponse {
    PutResponse { header, prev_kv: found.into_iter().next().filter(|_| request.prev_kv).map(shown) }
}

fn was_deleted(request: &DeleteRangeRequest, found: Vec<Kv>, header: Option<ResponseHeader>) -> DeleteRangeResponse {
    let deleted = signed(found.len() as u64);
    let prev_kvs = if request.prev_kv { found.into_iter().map(shown).collect() } else { Vec::new() };
    DeleteRangeResponse { header, deleted, prev_kvs }
}
