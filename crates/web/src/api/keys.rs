//! Reads the keyspace.

use api_model::view;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::params::MAX_PAGE_SIZE;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

/// Refuses a prefix that no key can have.
pub(crate) fn check_prefix(prefix: &str) -> Result<(), Problem> {
    match prefix.is_empty() || prefix.starts_with('/') {
        true => Ok(()),
        false => {
            Err(Problem::invalid_field("prefix", format!("{prefix:?}; each key begins with /, as /results/17 does")))
        }
    }
}

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ListParams {
    /// Only keys that begin so, such as /state/.
    #[schemars(pattern("^(/|$)"))]
    prefix: String,
    /// Most of them in the answer.
    #[schemars(range(min = 1, max = MAX_PAGE_SIZE))]
    limit: u32,
    /// What next_page of the page before said.
    #[schemars(length(max = 1_024))]
    page: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Keys {
    keys: Vec<view::KeyValue>,
    /// The page parameter of the next page; null after the last one.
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
