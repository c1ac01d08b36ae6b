//! The dashboard. Pages are rendered on the server and work without JavaScript, which only refreshes them. Like all
//! routes, they make their calls as the requesting user.

mod assets;
mod audit;
pub(crate) mod cache;
mod cluster;
mod error_cache;
mod format;
mod job;
pub(crate) mod layout;
pub(crate) mod login;
mod nodes;
mod overview;
pub(crate) mod query;
mod queue;
mod request;
mod services;
mod usage;

use std::sync::Arc;

use axum::body::Body;
use axum::http::header::ORIGIN;
use axum::http::request::Parts;
use axum::http::{Method, Response, StatusCode};
use maud::html;

use crate::api::jobs::job::JobAction;
use crate::guard;
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::Host;
use crate::validation::percent_decode;
use assets::Asset;
use layout::{Frame, Page, Tab, View};
use nodes::{map, node};
use overview::my_jobs;
use query::Query;
use queue::queue_summary;
use request::PageRequest;

pub(crate) use cache::PageCache;
pub(crate) use login::apply_cookie;
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Route {
    Overview,
    Map,
    Queue,
    Job(u64),
    /// An array, and an index.
    Task(u64, u32),
    /// Text that is not a valid job ID.
    NoJob(String),
    Machines,
    Machine(String),
    Services,
    Service(String),
    Usage,
    Cluster,
    /// A search for a job or a node.
    Find,
    Entry,
    Asset(Asset),
    SignIn,
    SignOut,
    JobAction(u64, JobAction),
    Resubmit(u64),
    RemoveFiles(u64),
}

impl Route {
    pub(crate) fn of(method: &Method, path: &str) -> Option<Self> {
        let steps: Vec<&str> = path.strip_prefix('/')?.split('/').collect();
        Some(match (method, steps.as_slice()) {
            (&Method::GET | &Method::HEAD, steps) => match steps {
                [""] => Route::Overview,
                ["map"] => Route::Map,
                ["queue"] => Route::Queue,
                ["jobs", typed] => Self::of_job(&percent_decode(typed)),
                ["machines"] | ["machines", ""] => Route::Machines,
                ["machines", name] => Route::Machine(percent_decode(name)),
                ["services"] | ["services", ""] => Route::Services,
                ["services", name] => Route::Service(percent_decode(name)),
                ["usage"] => Route::Usage,
                ["cluster"] => Route::Cluster,
                ["find"] => Route::Find,
                ["login"] => Route::Entry,
                ["assets", name] => Route::Asset(Asset::named(name)?),
                _ => return None,
            },
            (&Method::POST, ["login"]) => Route::SignIn,
            (&Method::POST, ["logout"]) => Route::SignOut,
            (&Method::POST, ["jobs", id, "resubmit"]) => Route::Resubmit(id.parse().ok()?),
            (&Method::POST, ["jobs", id, "remove-files"]) => Route::RemoveFiles(id.parse().ok()?),
            (&Method::POST, ["jobs", id, verb]) => Route::JobAction(id.parse().ok()?, job::parse_action(verb)?),
            _ => return None,
        })
    }

    /// `17`, or `17_5` for a task of an array.
    fn of_job(typed: &str) -> Self {
        let task =
            || typed.split_once('_').and_then(|(id, index)| Some(Route::Task(id.parse().ok()?, index.parse().ok()?)));
        typed.parse().map(Route::Job).ok().or_else(task).unwrap_or_else(|| Route::NoJob(typed.to_owned()))
    }
}

pub(crate) async fn respond(
    route: Route,
    rpc: RpcClient,
    host: &dyn Host,
    cache: &PageCache,
    parts: Parts,
    body: Body,
) -> Response<Body> {
    let query = Query::read(parts.uri.query().unwrap_or_default());
    let mut visit = PageRequest { host, rpc, parts, query, cut_off_since_unix_ms: None };
    if visit.parts.method != Method::POST
        && !matches!(route, Route::Asset(_))
        && let Ok(status) = visit.rpc.status().await
        && status.cut_off_since_unix_ms != 0
    {
        visit.cut_off_since_unix_ms = Some(status.cut_off_since_unix_ms);
        visit.rpc = visit.rpc.impatient();
    }
    match answer(route, &visit, cache, body).await {
        Ok(answer) => answer,
        Err(problem) if login::is_missing(&problem) => login::ask(&visit, &problem),
        Err(problem) => refusal(&problem, &visit.frame(None)),
    }
}

async fn answer(
    route: Route,
    visit: &PageRequest<'_>,
    cache: &PageCache,
    body: Body,
) -> Result<Response<Body>, Problem> {
    if visit.parts.method == Method::POST && !visit.parts.headers.contains_key(ORIGIN) {
        return Err(guard::refused(
            "forms must be submitted from this replica's pages; programs should use /v1".to_owned(),
        ));
    }
    let page = match route {
        Route::Asset(asset) => return Ok(asset.answer()),
        Route::Entry => return Ok(login::page(visit)),
        Route::SignIn => return login::sign_in(visit, body).await,
        Route::SignOut => return login::sign_out(visit).await,
        Route::JobAction(id, how) => return job::act(visit, id, how).await,
        Route::RemoveFiles(id) => return job::remove_files(visit, id).await,
        Route::Resubmit(id) => return job::resubmit(visit, id, body).await,
        Route::Find => return Ok(layout::see_other(&found(visit.query.get("q").trim()))),
        Route::Queue if !visit.query.get("mine").is_empty() => return Ok(queue::mine(visit)),
        Route::Overview => {
            let shared = cache.shared(visit).await?;
            match visit.user() {
                Some(user) => own(cache.in_turn(visit, my_jobs::view(visit, cache, &shared.overview, &user)).await?),
                None => shared.page("/", |all| Ok(overview::view(all, my_jobs::sign_in_hint()))).await?,
            }
        }
        Route::Map => cache.shared(visit).await?.page(visit.address(), |all| map::view(all, &visit.query)).await?,
        Route::Queue if visit.query.is_empty() => {
            cache.shared(visit).await?.page("/queue", |all| Ok(queue::view(all))).await?
        }
        Route::Machine(name) => {
            let shared = cache.shared(visit).await?;
            own(cache.in_turn(visit, node::view(visit, &shared.overview, &name)).await?)
        }
        Route::Machines => {
            let shared = cache.shared(visit).await?;
            shared.page_of_calls(visit.address(), cache.in_turn(visit, nodes::view(visit, &shared.overview))).await?
        }
        Route::Queue if !visit.query.get("by").is_empty() => {
            own(cache.in_turn(visit, queue_summary::view(visit)).await?)
        }
        Route::Queue => own(cache.in_turn(visit, queue::chosen(visit)).await?),
        Route::Job(id) => own(cache.in_turn(visit, job::view(visit, id)).await?),
        Route::Task(array, index) => own(cache.in_turn(visit, job::of_task(visit, array, index)).await?),
        Route::NoJob(typed) => {
            return Err(Problem::not_found(format!("{typed:?} is not a job ID such as 17, or 17_5 for an array task")));
        }
        Route::Services => own(cache.in_turn(visit, services::list(visit)).await?),
        Route::Service(name) => own(cache.in_turn(visit, services::show(visit, &name)).await?),
        Route::Usage => own(cache.in_turn(visit, usage::view(visit)).await?),
        Route::Cluster => {
            let page = Page::of(cache.in_turn(visit, cluster::view(visit)).await?);
            return Ok(page.answer(&visit.frame(None), &visit.parts.headers));
        }
    };
    Ok(page.answer(&visit.frame(cache.replicas.warning(visit).await), &visit.parts.headers))
}

/// A page that is not shared between users.
fn own(view: View) -> Arc<Page> {
    Arc::new(Page::of(view))
}

/// The address of the job or task with this id, or else of the node with this name.
fn found(typed: &str) -> String {
    match Route::of_job(typed) {
        _ if typed.is_empty() => "/".to_owned(),
        Route::Job(id) => query::of_job(id),
        Route::Task(array, index) => query::of_task(array, index),
        _ => query::of_machine(typed),
    }
}

pub(crate) fn refusal(problem: &Problem, frame: &Frame) -> Response<Body> {
    let title = if problem.status == StatusCode::NOT_FOUND { "Not found" } else { "Request failed" };
    let advice = proto::reason::find(&problem.reason).map(|reason| reason.advice);
    let main = html! {
        h1 { (title) }
        p.lead { (format::sentence(&problem.detail)) }
        @if let Some(advice) = advice.filter(|_| problem.status != StatusCode::NOT_FOUND) {
            p.soft { (problem.reason) ": " (advice) "." }
        }
        p { a href="/" { "Back to the overview" } }
    };
    Page::of(View::still(title, Tab::None, main)).send(frame, problem.status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_post_requests_are_routed_to_actions() {
        assert_eq!(Route::of(&Method::POST, "/jobs/7/cancel"), Some(Route::JobAction(7, JobAction::Cancel)));
        assert_eq!(Route::of(&Method::HEAD, "/machines/a%3Cb"), Some(Route::Machine("a<b".to_owned())));
        for (method, path) in [
            (Method::GET, "/jobs/7/cancel"),
            (Method::GET, "/jobs/7/resubmit"),
            (Method::GET, "/logout"),
            (Method::DELETE, "/jobs/7"),
            (Method::POST, "/jobs/7/burn"),
            (Method::GET, "/assets/../Cargo.toml"),
            (Method::GET, "/v1/jobs"),
        ] {
            assert_eq!(Route::of(&method, path), None, "{method} {path}");
        }
    }

    #[test]
    fn search_input_never_redirects_to_another_site() {
        assert_eq!(
            ["17", "gpu-1", "//a.example/", ""].map(found),
            ["/jobs/17", "/machines/gpu-1", "/machines/%2F%2Fa.example%2F", "/"]
        );
    }
}
