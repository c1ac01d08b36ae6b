//! Finds the route of a request, and answers it.

use futures::future::BoxFuture;
use serde_json::Value;
use tonic::body::Body;
use tonic::codegen::http::{Method, Request, Response, StatusCode};
use trust::PeerInfo;

use crate::asked::{self, Asked, decoded};
use crate::calls::{Calls, Inside};
use crate::document::{DOCUMENT, operation};
use crate::layer::Common;
use crate::operators::{self, Kind};
use crate::problem::Problem;
use crate::{
    answer, dashboard, events, files, guard, jobs, lists, logs, manual, reports, resubmit, tasks, update, usage,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Route {
    ListJobs,
    SubmitJob,
    PreviewJob,
    ShowJob,
    WhyJob,
    Steer(jobs::Steer),
    UpdateJob,
    ResubmitJob,
    ReadLogs,
    JobUsage,
    ListFiles,
    FetchFile,
    EndedTasks,
    ShowTask,
    CancelTasks,
    ListNodes,
    ShowNode,
    DrainNode,
    ResumeNode,
    List(Kind),
    Show(Kind),
    Put(Kind),
    Delete(Kind),
    ShowPolicy,
    SetPolicy,
    Version,
    Manual,
    ListKeys,
    WatchKeys,
    ShowCluster,
    ReportUsage,
    ReportIdle,
    ReportService,
    ScrapeGpus,
    Scrape,
    IsLive,
    IsReady,
    Describe,
}

/// All routes, by the methods and paths of the document.
const ROUTES: &[(Route, &str, &str)] = &[
    (Route::ListJobs, "get", "/v1/jobs"),
    (Route::SubmitJob, "post", "/v1/jobs"),
    (Route::PreviewJob, "post", "/v1/preview"),
    (Route::ShowJob, "get", "/v1/jobs/{id}"),
    (Route::WhyJob, "get", "/v1/jobs/{id}/why"),
    (Route::Steer(jobs::Steer::Cancel), "post", "/v1/jobs/{id}/cancel"),
    (Route::Steer(jobs::Steer::Hold), "post", "/v1/jobs/{id}/hold"),
    (Route::Steer(jobs::Steer::Release), "post", "/v1/jobs/{id}/release"),
    (Route::Steer(jobs::Steer::Requeue), "post", "/v1/jobs/{id}/requeue"),
    (Route::UpdateJob, "post", "/v1/jobs/{id}/update"),
    (Route::ResubmitJob, "post", "/v1/jobs/{id}/resubmit"),
    (Route::ReadLogs, "get", "/v1/jobs/{id}/logs"),
    (Route::JobUsage, "get", "/v1/jobs/{id}/usage"),
    (Route::ListFiles, "get", "/v1/jobs/{id}/files"),
    (Route::FetchFile, "get", "/v1/jobs/{id}/files/{path}"),
    (Route::EndedTasks, "get", "/v1/jobs/{id}/tasks"),
    (Route::ShowTask, "get", "/v1/jobs/{id}/tasks/{index}"),
    (Route::CancelTasks, "post", "/v1/jobs/{id}/cancel-tasks"),
    (Route::ListNodes, "get", "/v1/nodes"),
    (Route::ShowNode, "get", "/v1/nodes/{name}"),
    (Route::DrainNode, "post", "/v1/nodes/{name}/drain"),
    (Route::ResumeNode, "post", "/v1/nodes/{name}/resume"),
    (Route::List(Kind::Tenant), "get", "/v1/tenants"),
    (Route::Show(Kind::Tenant), "get", "/v1/tenants/{name}"),
    (Route::Put(Kind::Tenant), "put", "/v1/tenants/{name}"),
    (Route::Delete(Kind::Tenant), "delete", "/v1/tenants/{name}"),
    (Route::List(Kind::Priority), "get", "/v1/priorities"),
    (Route::Show(Kind::Priority), "get", "/v1/priorities/{name}"),
    (Route::Put(Kind::Priority), "put", "/v1/priorities/{name}"),
    (Route::Delete(Kind::Priority), "delete", "/v1/priorities/{name}"),
    (Route::List(Kind::Reservation), "get", "/v1/reservations"),
    (Route::Show(Kind::Reservation), "get", "/v1/reservations/{name}"),
    (Route::Put(Kind::Reservation), "put", "/v1/reservations/{name}"),
    (Route::Delete(Kind::Reservation), "delete", "/v1/reservations/{name}"),
    (Route::ShowPolicy, "get", "/v1/policy"),
    (Route::SetPolicy, "put", "/v1/policy"),
    (Route::Version, "get", "/version"),
    (Route::Manual, "get", "/docs"),
    (Route::ListKeys, "get", "/v1/keys"),
    (Route::WatchKeys, "get", "/v1/events"),
    (Route::ShowCluster, "get", "/v1/cluster"),
    (Route::ReportUsage, "get", "/v1/report/usage"),
    (Route::ReportIdle, "get", "/v1/report/idle"),
    (Route::ReportService, "get", "/v1/report/service"),
    (Route::ScrapeGpus, "get", "/metrics/gpus"),
    (Route::Scrape, "get", "/metrics"),
    (Route::IsLive, "get", "/livez"),
    (Route::IsReady, "get", "/readyz"),
    (Route::Describe, "get", "/openapi.json"),
];

/// A route that has the request's path and method.
struct Found {
    route: Route,
    operation: &'static Value,
    /// The parameters in the path.
    path: Vec<(String, String)>,
}

/// The request must have passed [`guard::check_site`].
pub(crate) fn respond(inside: Inside, common: Common, request: Request<Body>) -> BoxFuture<'static, Response<Body>> {
    Box::pin(async move {
        let is_head = request.method() == Method::HEAD;
        let answer = answered(inside, common, request).await.unwrap_or_else(Problem::into_response);
        if is_head { answer.map(|_| Body::empty()) } else { answer }
    })
}

async fn answered(inside: Inside, common: Common, request: Request<Body>) -> Result<Response<Body>, Problem> {
    let (mut parts, body) = request.into_parts();
    dashboard::show_cookie(&*common.host, &mut parts);
    if let Some(page) = dashboard::Route::of(&parts.method, parts.uri.path()) {
        return Ok(dashboard::respond(page, inside, &common, parts, body).await);
    }
    guard::check_change(&*common.host, &parts)?;
    let Found { route, operation, path } = find(&parts.method, parts.uri.path())?;
    let parameters = asked::parameters(operation, &path, parts.uri.query().unwrap_or_default())?;
    asked::check_headers(operation, &parts.headers)?;
    let (body, text) = asked::body(operation, &parts.headers, body).await?;
    let met = parts.extensions.get::<PeerInfo>();
    let stated = || parts.headers.get(proto::client::USER).map(|name| String::from_utf8_lossy(name.as_bytes()));
    let user = common.host.name_of(met, &parts.headers);
    let user = user.unwrap_or_else(|| stated().unwrap_or_default().into_owned());
    let calls = Calls::new(inside, met.cloned(), &parts.headers);
    let site = guard::site(&parts);
    let asked = Asked { calls, parameters, body, text, headers: parts.headers, user };
    match route {
        Route::ListJobs => jobs::list(&asked).await,
        Route::SubmitJob => jobs::submit(&asked).await,
        Route::PreviewJob => jobs::preview(&asked).await,
        Route::ShowJob => jobs::show(&asked, &common).await,
        Route::WhyJob => jobs::why(&asked).await,
        Route::Steer(how) => jobs::steer(&asked, how).await,
        Route::UpdateJob => update::update(&asked).await,
        Route::ResubmitJob => resubmit::resubmit(&asked).await,
        Route::ReadLogs => logs::read(&asked, &common).await,
        Route::JobUsage => usage::of_job(&asked, &common).await,
        Route::ListFiles => files::list(&asked, &common).await,
        Route::FetchFile => files::fetch(&asked, &common).await,
        Route::EndedTasks => tasks::ended(&asked).await,
        Route::ShowTask => tasks::show(&asked).await,
        Route::CancelTasks => tasks::cancel(&asked).await,
        Route::ListNodes => lists::nodes(&asked).await,
        Route::ShowNode => lists::node(&asked).await,
        Route::DrainNode => operators::drain(&asked).await,
        Route::ResumeNode => operators::resume(&asked).await,
        Route::List(kind) => operators::list(&asked, kind).await,
        Route::Show(kind) => operators::show(&asked, kind).await,
        Route::Put(kind) => operators::put(&asked, kind).await,
        Route::Delete(kind) => operators::delete(&asked, kind).await,
        Route::ShowPolicy => operators::policy(&asked).await,
        Route::SetPolicy => operators::set_policy(&asked).await,
        Route::Version => lists::version(&asked).await,
        Route::Manual => Ok(manual::page(&site)),
        Route::ListKeys => lists::keys(&asked).await,
        Route::WatchKeys => events::watch(&asked, &common).await,
        Route::ShowCluster => lists::cluster(&asked, &common).await,
        Route::ReportUsage => reports::usage(&asked).await,
        Route::ReportIdle => reports::idle(&asked).await,
        Route::ReportService => reports::service(&asked).await,
        Route::ScrapeGpus => reports::gpus(&asked).await,
        Route::Scrape => lists::metrics(&asked).await,
        Route::IsLive => Ok(answer::text(StatusCode::OK, answer::TEXT, "ok\n".to_owned())),
        Route::IsReady => lists::ready(&asked).await,
        Route::Describe => Ok(answer::json(StatusCode::OK, &DOCUMENT)),
    }
}

fn find(method: &Method, path: &str) -> Result<Found, Problem> {
    let word = if method == Method::HEAD { "get".to_owned() } else { method.as_str().to_ascii_lowercase() };
    let mut others = Vec::new();
    for (route, its, pattern) in ROUTES.iter().copied() {
        match matched(pattern, path) {
            Some(path) if its == word => return Ok(Found { route, operation: operation(pattern, its), path }),
            Some(_) => others.push(its.to_ascii_uppercase()),
            None => {}
        }
    }
    if others.is_empty() {
        return Err(Problem::not_found(format!("there is no {path}")).advise("/docs lists what there is"));
    }
    let allowed = others.join(", ");
    Err(Problem::no_method(format!("{method} {path}: it takes {allowed}"), &allowed))
}

/// The parameters of a path that has this pattern.
fn matched(pattern: &str, path: &str) -> Option<Vec<(String, String)>> {
    let wanted: Vec<&str> = pattern.split('/').collect();
    // The path of a file has slashes of its own.
    let most = if pattern.ends_with("{path}") { wanted.len() } else { usize::MAX };
    let given: Vec<&str> = path.splitn(most, '/').collect();
    if wanted.len() != given.len() {
        return None;
    }
    let mut found = Vec::new();
    for (wanted, given) in wanted.into_iter().zip(given) {
        match wanted.strip_prefix('{').and_then(|name| name.strip_suffix('}')) {
            Some(name) if !given.is_empty() => found.push((name.to_owned(), decoded(given))),
            None if wanted == given => {}
            _ => return None,
        }
    }
    Some(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_document_has_each_route_and_no_other() {
        let paths = DOCUMENT["paths"].as_object().expect("paths");
        let methods = |(path, its): (&String, &Value)| {
            its.as_object().expect("methods").keys().map(|method| (method.clone(), path.clone())).collect::<Vec<_>>()
        };
        let mut told: Vec<(String, String)> = paths.iter().flat_map(methods).collect();
        let mut known: Vec<_> = ROUTES.iter().map(|(_, its, path)| ((*its).to_owned(), (*path).to_owned())).collect();
        told.sort();
        known.sort();
        assert_eq!(told, known);
    }

    #[test]
    fn a_path_is_found_with_its_parameters() {
        let found = find(&Method::GET, "/v1/nodes/n%201").unwrap_or_else(|problem| panic!("{problem:?}"));
        assert_eq!((found.route, found.path), (Route::ShowNode, vec![("name".to_owned(), "n 1".to_owned())]));
        assert_eq!(find(&Method::HEAD, "/livez").map(|found| found.route).ok(), Some(Route::IsLive));
        for (method, path, status) in [
            (Method::GET, "/v1", StatusCode::NOT_FOUND),
            (Method::GET, "/v1/nodes/", StatusCode::NOT_FOUND),
            (Method::GET, "/v1/jobs/7/", StatusCode::NOT_FOUND),
            (Method::DELETE, "/v1/jobs", StatusCode::METHOD_NOT_ALLOWED),
            (Method::GET, "/v1/jobs/7/cancel", StatusCode::METHOD_NOT_ALLOWED),
        ] {
            assert_eq!(find(&method, path).err().map(|problem| problem.status), Some(status), "{method} {path}");
        }
    }
}
