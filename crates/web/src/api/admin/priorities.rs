//! Priorities: list, set and delete.

use api_model::request::kept_fields::PrioritySettings;
use api_model::view;
use axum::response::NoContent;
use proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::resource::{NamePath, Resource, accept_fields_of};
use crate::extract::{Context, Params};
use crate::problem::Problem;
use crate::response::Json;
use crate::rpc::{RpcClient, call};

/// Omitted fields are unchanged, or take their defaults in a new class.
#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(default)]
#[schemars(transform = accept_fields_of::<view::Priority>)]
pub(super) struct PriorityChange {
    /// Higher priorities start first. A new class needs it.
    value: Option<i32>,
    /// The tenants that may use the class; "*" admits all. So does an empty list, unless the cluster is secure and
    /// the class preempts or goes before other tenants.
    tenants: Option<Vec<String>>,
    /// Its jobs may preempt preemptible jobs of lower priority.
    preempts: Option<bool>,
    preemptible: Option<bool>,
    /// The value ranks its jobs before fair share does: ahead of other tenants' jobs or, if negative, behind them.
    across_tenants: Option<bool>,
}

impl Resource for view::Priority {
    const SINGULAR: &str = "priority";
    const PLURAL: &str = "priorities";
    type Change = PriorityChange;
    type Reply = ();

    fn name(&self) -> &str {
        &self.name
    }

    async fn list(rpc: &RpcClient) -> Result<Vec<Self>, Problem> {
        let reply = rpc.read(call!(tenants, list_priorities, v1::ListPrioritiesRequest::default())).await?;
        Ok(reply.priorities.iter().map(Self::new).collect())
    }

    async fn set(cx: &Context, name: String, change: PriorityChange, create: bool) -> Result<(), Problem> {
        let PriorityChange { value, tenants, preempts, preemptible, across_tenants } = change;
        if create && value.is_none() {
            return Err(Problem::invalid_field("value", "a new priority class needs it".to_owned()));
        }
        let existing = cx.rpc.read(call!(tenants, list_priorities, v1::ListPrioritiesRequest::default())).await?;
        let settings = PrioritySettings { value, tenants, preempts, preemptible, across_tenants };
        let (class, keep) = settings.into_class(name, &existing.priorities);
        cx.rpc.require_level_of(&class).await?;
        let request = v1::SetPriorityRequest { request_id: cx.request_id()?, create, priority: Some(class), keep };
        cx.rpc.change(call!(tenants, set_priority, request)).await.map(drop)
    }
}

#[derive(Serialize, JsonSchema)]
pub(super) struct Priorities {
    priorities: Vec<view::Priority>,
}

pub(super) async fn list(cx: Context) -> Result<Json<Priorities>, Problem> {
    Ok(Json(Priorities { priorities: view::Priority::list(&cx.rpc).await? }))
}

pub(super) async fn delete(cx: Context, Params(NamePath { name }): Params<NamePath>) -> Result<NoContent, Problem> {
    let request = v1::RemovePriorityRequest { request_id: cx.request_id()?, name };
    cx.rpc.change(call!(tenants, remove_priority, request)).await.map(|_| NoContent)
}
