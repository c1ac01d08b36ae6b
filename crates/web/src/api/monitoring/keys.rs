//! Reads the keyspace.

use api_model::view;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::params::MAX_PAGE_SIZE;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

/// Refuses a prefix that no key can have.
pub(crate) fn check_prefix(prefix: &str) -> Result<(), Problem> {
    match prefix.is_empty() || prefix.starts_with('/') {
        true => Ok(()),
        false => Err(Problem::invalid_field("prefix", format!("{prefix:?}; keys start with /, as in /results/17"))),
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ListParams {
    /// Only keys with this prefix, such as /state/.
    #[schemars(pattern("^(/|$)"))]
    prefix: String,
    /// Maximum number of results.
    #[schemars(range(min = 1, max = MAX_PAGE_SIZE))]
    limit: u32,
    /// The next_page value from the previous response.
    #[schemars(length(max = 1_024))]
    page: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Keys {
    keys: Vec<view::KeyValue>,
    /// Pass this as page to get the next page; null on the last page.
    next_page: Option<String>,
    revision: u64,
}

pub(super) async fn list(
    cx: Context,
    Params(ListParams { prefix, limit, page }): Params<ListParams>,
) -> Result<Json<Keys>, Problem> {
    check_prefix(&prefix)?;
    let request = v1::GetRequest { key: prefix, prefix: true, limit, after: page, ..Default::default() };
    let reply = cx.rpc.read(call!(keyspace, get, request)).await?;
    let last = reply.kvs.last().filter(|_| reply.more).map(|kv| kv.key.clone());
    let keys = reply.kvs.iter().map(|kv| view::KeyValue::new(kv, false)).collect();
    Ok(Json(Keys { keys, next_page: last, revision: reply.revision }))
}
