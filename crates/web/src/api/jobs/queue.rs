//! Totals of the running and waiting jobs.

use api_model::view;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

#[derive(Default, Deserialize, JsonSchema)]
#[serde(default)]
pub(super) struct SummaryParams {
    /// What to group by. Defaults to user.
    #[schemars(extend("enum" = view::QUEUE_GROUPINGS))]
    by: String,
    /// Only this user's jobs.
    user: Option<String>,
    /// Only this tenant's jobs, excluding its subtenants.
    tenant: Option<String>,
    /// Only jobs with this name; * is a wildcard.
    name: Option<String>,
    /// Only jobs that run on this node, or last ran there.
    node: Option<String>,
    /// Only jobs with this label: KEY, or KEY=VALUE with * as a wildcard. Repeat it to require several labels.
    label: Vec<String>,
}

#[derive(Serialize, JsonSchema)]
pub(super) struct QueueSummary {
    /// Those with the most GPUs held come first.
    groups: Vec<view::QueueGroup>,
    /// Of all selected jobs, with the GPUs of the whole cluster.
    total: view::QueueGroup,
}

pub(super) async fn summary(cx: Context, Params(params): Params<SummaryParams>) -> Result<Json<QueueSummary>, Problem> {
    let SummaryParams { by, user, tenant, name, node, label: labels } = params;
    let by = if by.is_empty() { "user" } else { by.as_str() };
    let [users, tenants, names, nodes] = [user, tenant, name, node].map(Vec::from_iter);
    let filter = Some(v1::JobFilter { users, tenants, names, nodes, labels, ..Default::default() });
    let request = v1::SummarizeQueueRequest { by: by.to_owned(), filter, ..Default::default() };
    let summary = cx.rpc.read(call!(jobs, summarize_queue, request)).await?;
    Ok(Json(QueueSummary {
        groups: summary.groups.iter().map(|group| view::QueueGroup::new(group, by)).collect(),
        total: view::QueueGroup::new(&summary.total.unwrap_or_default(), ""),
    }))
}
