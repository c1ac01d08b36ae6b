//! Reads the audit log.

use api_model::view::AuditRecord;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::api::params::unix_ms;
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct ListParams {
    /// Only this node's history.
    #[schemars(length(max = 128))]
    node: String,
    /// Only this user's actions.
    #[schemars(length(max = 64))]
    user: String,
    /// Only records from this time on: 2026-11, 2026-11-25 or 2026-11-25T08:30:00Z. Defaults to all.
    #[schemars(length(max = 64))]
    since: Option<String>,
    /// The next_page value from the previous response.
    #[schemars(length(max = 20))]
    page: String,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct AuditRecords {
    records: Vec<AuditRecord>,
    /// Pass this as page to get the next page; null on the last page.
    next_page: Option<String>,
}

pub(super) async fn list(
    cx: Context,
    Params(ListParams { node, user, since, page }): Params<ListParams>,
) -> Result<Json<AuditRecords>, Problem> {
    let since_unix_ms = unix_ms("since", since.as_deref())?;
    let not_a_page = |_| Problem::invalid_field("page", format!("{page:?}; expected a next_page value"));
    let after = if page.is_empty() { 0 } else { page.parse::<u64>().map_err(not_a_page)? };
    let request = v1::ListRecordsRequest { after, since_unix_ms, user, node, ..Default::default() };
    let reply = cx.rpc.read(call!(audit, list_records, request)).await?;
    let records = reply.records.iter().filter_map(|line| AuditRecord::parse(line)).collect();
    Ok(Json(AuditRecords { records, next_page: (reply.next != 0).then(|| reply.next.to_string()) }))
}
