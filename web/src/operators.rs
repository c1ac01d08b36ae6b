//! What operators set: machines in and out of scheduling, tenants, priorities, reservations and the policy. A body has the
//! names under which the thing is shown.

use proto::client::MAX_MESSAGE;
use proto::v1::reservations_client::ReservationsClient;
use proto::v1::tenants_client::TenantsClient;
use proto::{reason, v1};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::{Response, StatusCode};

use crate::answer;
use crate::asked::Asked;
use crate::calls::Calls;
use crate::problem::Problem;

type Answer = Result<Response<Body>, Problem>;

/// As `ares node drain` says it.
const DRAINED: &str = "taken out by an operator";

/// A call that can be repeated: each try has a copy of the request.
macro_rules! call {
    ($service:expr, $method:ident, $request:expr) => {
        |calls: Calls| {
            let request = Clone::clone(&$request);
            async move { $service(calls).$method(request).await }
        }
    };
}

fn tenants(calls: Calls) -> TenantsClient<Calls> {
    TenantsClient::new(calls).max_decoding_message_size(MAX_MESSAGE)
}

fn reservations(calls: Calls) -> ReservationsClient<Calls> {
    ReservationsClient::new(calls).max_decoding_message_size(MAX_MESSAGE)
}

/// The things that have names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Tenant,
    Priority,
    Reservation,
}

impl Kind {
    /// What one is called, and several.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Kind::Tenant => ("tenant", "tenants"),
            Kind::Priority => ("priority", "priorities"),
            Kind::Reservation => ("reservation", "reservations"),
        }
    }

    async fn all(self, calls: &Calls) -> Result<Vec<Value>, Problem> {
        Ok(match self {
            Kind::Tenant => {
                let reply = calls.read(call!(tenants, list_tenants, v1::ListTenantsRequest::default())).await?;
                reply.tenants.iter().map(proto::json::tenant).collect()
            }
            Kind::Priority => {
                let reply = calls.read(call!(tenants, list_priorities, v1::ListPrioritiesRequest::default())).await?;
                reply.priorities.iter().map(proto::json::priority).collect()
            }
            Kind::Reservation => {
                let call = call!(reservations, list_reservations, v1::ListReservationsRequest::default());
                calls.read(call).await?.reservations.iter().map(proto::json::reservation).collect()
            }
        })
    }

    async fn named(self, asked: &Asked) -> Result<Option<Value>, Problem> {
        Ok(self.all(&asked.calls).await?.into_iter().find(|one| one["name"] == asked.parameters["name"]))
    }

    async fn told(self, asked: &Asked, status: StatusCode) -> Answer {
        let ((one, several), name) = (self.words(), &asked.parameters["name"]);
        let unknown = || Problem::missing("name", format!("{name}; there is no such {one}: /v1/{several} lists them"));
        Ok(answer::json(status, &self.named(asked).await?.ok_or_else(unknown)?))
    }
}

fn name(asked: &Asked) -> String {
    asked.parameters["name"].as_str().unwrap_or_default().to_owned()
}

pub(crate) async fn list(asked: &Asked, kind: Kind) -> Answer {
    Ok(answer::json(StatusCode::OK, &json!({ kind.words().1: kind.all(&asked.calls).await? })))
}

pub(crate) async fn show(asked: &Asked, kind: Kind) -> Answer {
    kind.told(asked, StatusCode::OK).await
}

pub(crate) async fn put(asked: &Asked, kind: Kind) -> Answer {
    let name = name(asked);
    if !name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"._-".contains(&byte)) {
        return Err(Problem::of_field("name", format!("{name:?}; it takes 1 to 64 of a-z 0-9 . _ -")));
    }
    let is_new = kind.named(asked).await?.is_none();
    let mut done = set(asked, kind, is_new).await;
    if done.as_ref().is_err_and(|problem| problem.reason == reason::REQUEST_MISMATCH.name) {
        // The first request with this key may have made it.
        done = set(asked, kind, !is_new).await;
    }
    done.map_err(|problem| problem.naming(&asked.body))?;
    kind.told(asked, if is_new { StatusCode::CREATED } else { StatusCode::OK }).await
}

async fn set(asked: &Asked, kind: Kind, create: bool) -> Result<(), Problem> {
    match kind {
        Kind::Tenant => set_tenant(asked, create).await,
        Kind::Priority => set_priority(asked, create).await,
        Kind::Reservation => reserve(asked).await,
    }
}

pub(crate) async fn delete(asked: &Asked, kind: Kind) -> Answer {
    let (request_id, name, calls) = (asked.request_id()?, name(asked), &asked.calls);
    match kind {
        Kind::Tenant => {
            let request = v1::RemoveTenantRequest { request_id, name };
            calls.change(call!(tenants, remove_tenant, request)).await?;
        }
        Kind::Priority => {
            let request = v1::RemovePriorityRequest { request_id, name };
            calls.change(call!(tenants, remove_priority, request)).await?;
        }
        Kind::Reservation => {
            let request = v1::DeleteReservationRequest { request_id, name };
            calls.change(call!(reservations, delete_reservation, request)).await?;
        }
    }
    Ok(answer::done())
}

/// The fields of a body that the document has checked. `None`: the field is left out, and stays as it is.
#[derive(Clone, Copy)]
struct Given<'a>(&'a Value);

impl Given<'_> {
    fn of<T: DeserializeOwned>(self, field: &str) -> Option<T> {
        T::deserialize(self.0.get(field)?).ok()
    }

    /// A name, which null takes away.
    fn name(self, field: &str) -> Option<String> {
        self.of::<Option<String>>(field).map(Option::unwrap_or_default)
    }

    /// A leader of an earlier release would silently drop these fields.
    async fn check_level(self, calls: &Calls, newer: &[&'static str]) -> Result<(), Problem> {
        let given: Vec<&str> = newer.iter().copied().filter(|field| self.0.get(field).is_some()).collect();
        calls.needs_level_2(&given).await
    }
}

async fn set_tenant(asked: &Asked, create: bool) -> Result<(), Problem> {
    let given = Given(&asked.body);
    given.check_level(&asked.calls, &["max_pending_per_user", "default_priority_class", "owners", "members"]).await?;
    let counts = |field| given.of(field).map(|counts| v1::TypeCounts { counts });
    let bound = |field| given.of(field).map(|value| v1::Bound { value });
    let names = |field| given.of(field).map(|names| v1::Names { names });
    let request = v1::SetTenantRequest {
        request_id: asked.request_id()?,
        name: name(asked),
        create,
        parent: given.name("parent"),
        weight: given.of("weight"),
        guaranteed: counts("guaranteed"),
        limit_by_type: counts("limit_by_type"),
        limit_gpus: bound("limit_gpus"),
        limit_cores: bound("limit_cores"),
        limit_mem_mib: bound("limit_mem_mib"),
        may_borrow: given.of("may_borrow"),
        default_limit_ms: given.of("default_limit_ms"),
        max_pending: given.of("max_pending"),
        max_limit_ms: given.of("max_limit_ms"),
        max_pending_per_user: given.of("max_pending_per_user"),
        default_priority_class: given.name("default_priority_class"),
        owners: names("owners"),
        members: names("members"),
        start_within_ms: None,
        start_share_ppm: None,
    };
    asked.calls.change(call!(tenants, set_tenant, request)).await.map(drop)
}

async fn set_priority(asked: &Asked, create: bool) -> Result<(), Problem> {
    let given = Given(&asked.body);
    let priority = v1::Priority {
        name: name(asked),
        value: given.of("value").unwrap_or_default(),
        tenants: given.of("tenants").unwrap_or_default(),
        preempts: given.of("preempts").unwrap_or_default(),
        preemptible: given.of("preemptible").unwrap_or_default(),
    };
    let request = v1::SetPriorityRequest { request_id: asked.request_id()?, create, priority: Some(priority) };
    asked.calls.change(call!(tenants, set_priority, request)).await.map(drop)
}

async fn reserve(asked: &Asked) -> Result<(), Problem> {
    let given = Given(&asked.body);
    let start = given.of::<String>("start").and_then(|time| time.parse::<jiff::Timestamp>().ok());
    let request = v1::CreateReservationRequest {
        request_id: asked.request_id()?,
        name: name(asked),
        maintenance: given.of("maintenance").unwrap_or_default(),
        tenants: given.of("tenants").unwrap_or_default(),
        users: given.of("users").unwrap_or_default(),
        nodes: given.of("nodes").unwrap_or_default(),
        gpu_type: given.of("gpu_type").unwrap_or_default(),
        labels: given.of("labels").unwrap_or_default(),
        count: given.of("count").unwrap_or_default(),
        start_unix_ms: start.map_or(0, jiff::Timestamp::as_millisecond),
        duration_ms: given.of("duration_ms").unwrap_or_default(),
        requeue: given.of("requeue").unwrap_or_default(),
        reason: given.name("reason").unwrap_or_default(),
    };
    let made = asked.calls.change(call!(reservations, create_reservation, request)).await;
    made.map(drop).map_err(|problem| {
        let detail =
            problem.detail.replace("start_wall_ms is", "start (in ms) is").replace("machines names", "nodes names");
        Problem { detail, ..problem }
    })
}

pub(crate) async fn policy(asked: &Asked) -> Answer {
    let policy = asked.calls.read(call!(tenants, get_policy, v1::GetPolicyRequest::default())).await?;
    Ok(answer::json(StatusCode::OK, &proto::json::policy(&policy)))
}

pub(crate) async fn set_policy(asked: &Asked) -> Answer {
    let given = Given(&asked.body);
    given.check_level(&asked.calls, &["default_priority_class", "max_priority", "lease_ms"]).await?;
    let request = v1::SetPolicyRequest {
        request_id: asked.request_id()?,
        order: given.of("order"),
        reservations: given.of("reservations"),
        aged_after_ms: given.of("aged_after_ms"),
        min_run_ms: given.of("min_run_ms"),
        preemptions: given.of("preemptions"),
        claim_ms: given.of("claim_ms"),
        turn_gpu_ms: given.of("turn_gpu_ms"),
        turn_run_ms: given.of("turn_run_ms"),
        turn_wait_ms: given.of("turn_wait_ms"),
        default_priority_class: given.name("default_priority_class"),
        max_priority: given.of::<Option<i32>>("max_priority").map(|most| most.unwrap_or(i32::MAX)),
        lease_ms: given.of("lease_ms"),
        trace_collector: None,
    };
    asked.calls.change(call!(tenants, set_policy, request)).await.map_err(|problem| problem.naming(&asked.body))?;
    policy(asked).await
}

pub(crate) async fn drain(asked: &Asked) -> Answer {
    let given = Given(&asked.body);
    let out_reason = given.of("reason").unwrap_or_else(|| DRAINED.to_owned());
    let request = v1::SetNodeAdminRequest { out_reason, evict_in_ms: given.of("evict_in_ms"), ..Default::default() };
    set_node(asked, request).await
}

pub(crate) async fn resume(asked: &Asked) -> Answer {
    let release_gpus = Given(&asked.body).of("release_gpus").unwrap_or_default();
    set_node(asked, v1::SetNodeAdminRequest { release_gpus, ..Default::default() }).await
}

async fn set_node(asked: &Asked, request: v1::SetNodeAdminRequest) -> Answer {
    let request = v1::SetNodeAdminRequest { request_id: asked.request_id()?, node: name(asked), ..request };
    let done = asked.calls.change(call!(Calls::cluster, set_node_admin, request)).await;
    done.map(|_| answer::done()).map_err(|problem| problem.naming(&asked.body))
}
