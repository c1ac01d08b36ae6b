//! The rules that bind the caller.

use api_model::view;
use proto::v1;
use schemars::JsonSchema;
use serde::Serialize;

use crate::extract::Context;
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::call;

#[derive(Serialize, JsonSchema)]
pub(super) struct Rules {
    rules: Vec<view::Rule>,
}

pub(super) async fn list(cx: Context) -> Result<Json<Rules>, Problem> {
    let request = v1::ListRulesRequest { user: cx.user.clone(), ..Default::default() };
    let reply = cx.rpc.read(call!(tenants, list_rules, request)).await?;
    Ok(Json(Rules { rules: reply.rules.iter().map(view::Rule::new).collect() }))
}
