//! GET and PUT of the resources that operators name: tenants, priorities and reservations.

use api_model::view;
use proto::{reason, v1};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::extract::{Context, JsonBody, Params};
use crate::problem::Problem;
use crate::response::{Created, Json};
use crate::rpc::RpcClient;

#[derive(Deserialize, JsonSchema)]
pub(super) struct NamePath {
    /// 1 to 64 characters from `a-z A-Z 0-9 . _ - @`.
    #[schemars(length(min = 1, max = 64), pattern("^[a-zA-Z0-9._@-]+$"))]
    pub(super) name: String,
}

pub(super) trait Resource: Sized {
    const SINGULAR: &str;
    const PLURAL: &str;
    /// The body of a PUT.
    type Change: Clone;
    /// What the cluster reports about a change.
    type Reply;

    fn name(&self) -> &str;

    async fn list(rpc: &RpcClient) -> Result<Vec<Self>, Problem>;

    async fn set(cx: &Context, name: String, change: Self::Change, create: bool) -> Result<Self::Reply, Problem>;
}

/// Settings after a change that can lower a maximum.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Changed{T}")]
pub(super) struct Changed<T> {
    #[serde(flatten)]
    settings: T,
    /// Present if the change leaves waiting jobs above a maximum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    exceeding_jobs: Vec<view::ExceedingJobs>,
}

impl<T> Changed<T> {
    pub(super) fn new(settings: T, exceeding: Vec<v1::ExceedingJobs>) -> Self {
        Self { settings, exceeding_jobs: exceeding.into_iter().map(view::ExceedingJobs::new).collect() }
    }
}

/// Makes a PUT body accept what GET returns: the other fields of `View` are ignored, and validation refuses the rest.
pub(super) fn accept_fields_of<View: JsonSchema>(body: &mut Schema) {
    let view = View::json_schema(&mut SchemaGenerator::default()).to_value();
    let body = body.ensure_object();
    body.insert("additionalProperties".to_owned(), false.into());
    let Some(fields) = body.get_mut("properties").and_then(|fields| fields.as_object_mut()) else { return };
    for (name, _) in view["properties"].as_object().into_iter().flatten() {
        fields.entry(name).or_insert_with(|| json!({ "description": "Read-only, and ignored" }));
    }
}

async fn find<R: Resource>(rpc: &RpcClient, name: &str) -> Result<Option<R>, Problem> {
    Ok(R::list(rpc).await?.into_iter().find(|resource| resource.name() == name))
}

pub(super) async fn fetch<R: Resource>(rpc: &RpcClient, name: &str) -> Result<R, Problem> {
    let detail = || format!("{}; there is no such {}: /v1/{} lists them", json!(name), R::SINGULAR, R::PLURAL);
    find(rpc, name).await?.ok_or_else(|| Problem::missing("name", detail()))
}

pub(super) async fn show<R: Resource>(
    cx: Context,
    Params(NamePath { name }): Params<NamePath>,
) -> Result<Json<R>, Problem> {
    fetch(&cx.rpc, &name).await.map(Json)
}

pub(super) async fn put<R: Resource>(
    cx: Context,
    path: Params<NamePath>,
    body: JsonBody<R::Change>,
) -> Result<Created<R>, Problem> {
    store(cx, path, body).await.map(|(created, _)| created)
}

/// Like `put`, and also returns the cluster's reply.
pub(super) async fn store<R: Resource>(
    cx: Context,
    Params(NamePath { name }): Params<NamePath>,
    JsonBody(change, raw): JsonBody<R::Change>,
) -> Result<(Created<R>, R::Reply), Problem> {
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte)) {
        return Err(Problem::invalid_field(
            "name",
            format!("{name:?}; expected 1 to 64 characters from a-z A-Z 0-9 . _ - @"),
        ));
    }
    let is_new = find::<R>(&cx.rpc, &name).await?.is_none();
    let mut done = R::set(&cx, name.clone(), change.clone(), is_new).await;
    if done.as_ref().is_err_and(|problem| problem.reason == reason::REQUEST_MISMATCH.name) {
        // The first request with this key may have made it.
        done = R::set(&cx, name.clone(), change, !is_new).await;
    }
    let reply = done.map_err(|problem| problem.with_fields_of(&raw.json))?;
    Ok((Created { is_new, location: None, body: fetch(&cx.rpc, &name).await? }, reply))
}
