//! The list of services, and the page of each.

use api_model::view;
use maud::{Markup, html};
use proto::v1;

use super::layout::{Tab, View, facts, table};
use super::request::PageRequest;
use super::{format, query};
use crate::problem::Problem;
use crate::rpc::call;

/// An empty name selects all services.
async fn fetch(visit: &PageRequest<'_>, name: &str) -> Result<Vec<v1::Service>, Problem> {
    let request = v1::ListServicesRequest { read: v1::ReadMode::Stale.into(), name: name.to_owned() };
    Ok(visit.rpc.read(call!(services, list_services, request)).await?.services)
}

fn page(title: &str, command: String, main: Markup) -> View {
    View { title: title.to_owned(), tab: Tab::Services, command, unix_ms: format::now(), main }
}

pub(super) async fn list(visit: &PageRequest<'_>) -> Result<View, Problem> {
    let services = fetch(visit, "").await?;
    let rows = html! {
        @for service in services.iter().map(view::Service::new) {
            tr {
                th.job scope="row" { a href=(query::of_service(&service.name)) { (service.name) } }
                td { (badges(&service)) }
                td { (format::user(&service.user)) }
                td.n data-unit="Ready" { (service.ready_instances) }
                td data-unit="Instances" { (range(&service)) }
                td.text { (service.reason) }
            }
        }
    };
    let main = html! {
        h1 { "Services" }
        @if services.is_empty() {
            p.lead { "There are no services. " code { "ares service deploy" } " puts an HTTP server behind a stable URL." }
        } @else {
            section.card.jobs { (table("Services", &["Service", "State", "User", "#Ready", "Instances", "Status"], rows)) }
        }
    };
    Ok(page("Services", "ares service list".to_owned(), main))
}

pub(super) async fn show(visit: &PageRequest<'_>, name: &str) -> Result<View, Problem> {
    let record = fetch(visit, name).await?.pop().unwrap_or_default();
    let service = view::Service::new(&record);
    let why = match service.waiting_job {
        Some(job) => crate::api::jobs::job::explain(&visit.rpc, job).await.ok().filter(|why| !why.reason.is_empty()),
        None => None,
    };
    let main = html! {
        h1 { (name) " " (badges(&service)) }
        p.lead id="verdict" { (format::sentence(&service.reason)) }
        @if let Some(why) = why { p { "Waiting for " (format::job(record.waiting_job_id)) ": " (why.reason) "." } }
        @if let Some(generation) = service.previous_generation.filter(|_| service.deployment_failed) {
            p { code { "ares service rollback " (name) } " returns to generation " (generation) "." }
        }
        div.pair {
            section.card { h2 { "Instances" } (instances(&service)) }
            section.card { h2 { "Deployment" } (deployment(&service, &record)) }
        }
    };
    Ok(page(name, format::command(["ares", "service", "show", name]), main))
}

/// A failed deployment shows even while an earlier generation serves.
fn badges(service: &view::Service) -> Markup {
    let is_hidden = service.deployment_failed && service.state != "FAILED";
    html! { (format::badge(&service.state)) @if is_hidden { " " (format::badge("FAILED")) } }
}

fn range(service: &view::Service) -> Markup {
    let view::Service { min_instances: min, max_instances: max, .. } = service;
    html! { (min) @if max > min { " to " (max) } }
}

fn instances(service: &view::Service) -> Markup {
    if service.instances.is_empty() {
        return html! { p.soft { "None." @if let Some(job) = service.last_job { " The last was " (format::job(job)) "." } } };
    }
    let rows = html! {
        @for instance in &service.instances {
            tr {
                th scope="row" { (format::job(instance.job)) }
                td { (format::badge(&instance.state)) }
                td { @if let Some(node) = &instance.node { (format::machine(node)) } }
                td.n { (instance.generation) }
            }
        }
    };
    table("Instances", &["Job", "State", "Node", "#Generation"], rows)
}

fn deployment(service: &view::Service, record: &v1::Service) -> Markup {
    let command = format::command(service.command.iter().map(String::as_str));
    let [idle_after, keep_warm] = [service.idle_after_ms, service.keep_warm_ms].map(|ms| format::span(ms as i64));
    let failure = html! {
        @if let Some(failure) = &record.failure {
            (format::moment(failure.unix_ms, true)) ": "
            @if failure.job_id == 0 { (failure.message) } @else { a href=(query::of_job(failure.job_id)) { (failure.message) } }
        }
    };
    facts([
        // Not a link: it serves another user's code, and a visit would start an instance.
        ("URL", html! { @if let Some(url) = &service.url { code { (url) } } }),
        ("Local access", html! { code { "ares forward " (service.name) " 8000" } }),
        ("User", format::user(&service.user)),
        ("Tenant", html! { (service.tenant) }),
        ("Shared with", html! { @if let Some(tenant) = &service.allow_tenant { "tenant " (tenant) } }),
        ("Command", html! { @if !command.is_empty() { code { (command) } } }),
        ("Generation", html! { (service.generation) ", deployed " (format::moment(record.deployed_unix_ms, false)) }),
        ("Instances", range(service)),
        ("Concurrency", html! { (service.concurrency) " per instance" }),
        (
            "When idle",
            html! { @if service.min_instances < service.max_instances { "yields after " (idle_after) ", stops after " (keep_warm) } },
        ),
        ("Last failure", failure),
    ])
}
