//! The operations of operators: nodes, the audit log and the scheduling settings.

mod audit;
mod nodes;
mod policy;
mod priorities;
mod reservations;
mod resource;
mod rules;
mod settings;
mod tenants;

use api_model::view;
use axum::http::Method;

use crate::openapi::Operation;

pub(super) fn operations() -> Vec<Operation> {
    vec![
        Operation::new(Method::GET, "/v1/nodes", "listNodes", nodes::list).summary("List nodes"),
        Operation::new(Method::GET, "/v1/nodes/{name}", "showNode", nodes::show).summary("Get a node"),
        Operation::new(Method::POST, "/v1/nodes/{name}/drain", "drainNode", nodes::drain)
            .summary("Stop scheduling jobs on a node")
            .idempotent()
            .optional_body(),
        Operation::new(Method::POST, "/v1/nodes/{name}/resume", "resumeNode", nodes::resume)
            .summary("Resume scheduling jobs on a node")
            .idempotent()
            .optional_body(),
        Operation::new(Method::GET, "/v1/audit", "listAuditRecords", audit::list)
            .summary("List audit records, oldest first, such as a node's history"),
        Operation::new(Method::GET, "/v1/tenants", "listTenants", tenants::list).summary("List tenants, parents first"),
        Operation::new(Method::GET, "/v1/tenants/{name}", "showTenant", resource::show::<view::Tenant>)
            .summary("Get a tenant"),
        Operation::new(Method::PUT, "/v1/tenants/{name}", "putTenant", tenants::put)
            .summary("Create a tenant, or update the given fields")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/tenants/{name}", "deleteTenant", tenants::delete)
            .summary("Delete a tenant that has no jobs or subtenants")
            .idempotent(),
        Operation::new(Method::GET, "/v1/priorities", "listPriorities", priorities::list)
            .summary("List priority classes, highest first"),
        Operation::new(Method::GET, "/v1/priorities/{name}", "showPriority", resource::show::<view::Priority>)
            .summary("Get a priority class"),
        Operation::new(Method::PUT, "/v1/priorities/{name}", "putPriority", resource::put::<view::Priority>)
            .summary("Create a priority class, or update the given fields")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/priorities/{name}", "deletePriority", priorities::delete)
            .summary("Delete a priority class; its jobs keep their priority")
            .idempotent(),
        Operation::new(Method::GET, "/v1/reservations", "listReservations", reservations::list)
            .summary("List reservations by start time"),
        Operation::new(Method::GET, "/v1/reservations/{name}", "showReservation", resource::show::<view::Reservation>)
            .summary("Get a reservation"),
        Operation::new(Method::PUT, "/v1/reservations/{name}", "putReservation", resource::put::<view::Reservation>)
            .summary("Reserve nodes. An existing reservation that differs is a conflict")
            .idempotent(),
        Operation::new(Method::POST, "/v1/reservations/{name}/update", "updateReservation", reservations::update)
            .summary("Update the given fields of a reservation, like ares reservation set")
            .idempotent(),
        Operation::new(Method::DELETE, "/v1/reservations/{name}", "deleteReservation", reservations::delete)
            .summary("Delete a reservation; its jobs keep running")
            .idempotent(),
        Operation::new(Method::GET, "/v1/rules", "listRules", rules::list)
            .summary("List the site's rules that bind the caller, with the usage of their caps"),
        Operation::new(Method::GET, "/v1/policy", "showPolicy", policy::show).summary("Get the scheduling policy"),
        Operation::new(Method::PUT, "/v1/policy", "setPolicy", policy::set)
            .summary("Update the given fields of the scheduling policy")
            .idempotent(),
    ]
}
