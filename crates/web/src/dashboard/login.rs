//! Browser login: a cookie replaces the header that API clients send. In a secure cluster it holds a session, which the
//! cluster stores with the token that began it, and requires TLS. In an open cluster it holds an unverified user name.

use std::time::Duration;

use axum::body::Body;
use axum::http::header::{AUTHORIZATION, COOKIE, ORIGIN, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use maud::{Markup, html};
use proto::{reason, v1};
use trust::{AccessToken, BrowserSession};

use super::format::sentence;
use super::layout::{self, Frame, Page, Tab, View};
use super::query::{Query, encoded};
use super::request::PageRequest;
use crate::guard::is_encrypted;
use crate::problem::Problem;
use crate::rpc::call;
use crate::state::Host;
use crate::validation::percent_decode;

/// Browsers take a cookie with this prefix only over TLS, and only from the host itself.
const SESSION_COOKIE: &str = "__Host-ares";
const USER_COOKIE: &str = "ares-user";
/// A link from another site brings the cookie. That is safe, since a GET changes nothing and a form needs its `Origin`.
pub(crate) const COOKIE_ATTRIBUTES: &str = "HttpOnly; SameSite=Lax; Path=/";
const MAX_FORM_BYTES: usize = 2_048;
const FORM_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    let lines = headers.get_all(COOKIE).into_iter().filter_map(|line| std::str::from_utf8(line.as_bytes()).ok());
    lines.flat_map(|line| line.split(';')).find_map(|cookie| cookie.trim().strip_prefix(name)?.strip_prefix('='))
}

fn session(parts: &Parts) -> Option<BrowserSession> {
    BrowserSession::parse(cookie(&parts.headers, SESSION_COOKIE)?)
}

/// Whether the cookie applies. A change must carry an `Origin`, which the guard has checked.
pub(crate) fn is_meant(parts: &Parts) -> bool {
    [Method::GET, Method::HEAD].contains(&parts.method) || parts.headers.contains_key(ORIGIN)
}

/// Translates the login cookie into its header.
pub(crate) fn apply_cookie(host: &dyn Host, parts: &mut Parts) {
    let (header, value) = match host.is_secure() {
        true => {
            let session = if is_encrypted(parts) { session(parts) } else { None };
            (AUTHORIZATION.as_str(), session.map(|session| format!("Bearer {}", session.expose())))
        }
        false => (proto::client::USER, cookie(&parts.headers, USER_COOKIE).map(percent_decode)),
    };
    let value = value.and_then(|value| HeaderValue::from_bytes(value.as_bytes()).ok());
    if let Some(mut value) = value.filter(|_| is_meant(parts)) {
        value.set_sensitive(true);
        parts.headers.entry(header).or_insert(value);
    }
}

/// Whether the request was refused because it needs a login.
pub(super) fn is_missing(problem: &Problem) -> bool {
    [reason::LOGIN_NEEDED.name, reason::TLS_NEEDED.name].contains(&problem.reason.as_str())
}

/// The login form, shown for a denied page or after a failed login.
pub(super) fn ask(visit: &PageRequest<'_>, problem: &Problem) -> Response<Body> {
    let has_tried = visit.parts.method == Method::POST || visit.parts.headers.contains_key(AUTHORIZATION);
    let (next, why) = match visit.parts.method {
        Method::POST => ("/", Some(&*problem.detail)),
        _ => (visit.address(), has_tried.then_some(&*problem.detail)),
    };
    Page::of(view(visit, next, why)).send(&Frame::default(), StatusCode::UNAUTHORIZED)
}

pub(super) fn page(visit: &PageRequest<'_>) -> Response<Body> {
    Page::of(view(visit, visit.query.get("next"), None)).send(&Frame::default(), StatusCode::OK)
}

fn view(visit: &PageRequest<'_>, next: &str, why: Option<&str>) -> View {
    let form = |label: &str, field: Markup| {
        html! {
            form.fields method="post" action="/login" {
                input type="hidden" name="next" value=(next);
                label.grow { (label) (field) }
                button.first { "Sign in" }
            }
        }
    };
    let main = html! {
        section.card.narrow {
            h1 { "Sign in" }
            @if let Some(why) = why { p.alarm role="alert" { (sentence(why)) } }
            @if !visit.host.is_secure() {
                p { "This cluster is open: it does not verify user names, either here or in " code { "ares" } "." }
                (form("User name", html! { input name="user" required autocomplete="username"; }))
            } @else {
                p { "Run " code { "ares open" } " on your computer to open the dashboard with your credentials." }
                @if is_encrypted(&visit.parts) {
                    p { "Or paste a token from " code { "ares token create" } ". You stay signed in until you sign out or close the browser." }
                    (form("Token", html! { input type="password" name="token" required autocomplete="off"; }))
                } @else {
                    p { "Tokens cannot be sent over an unencrypted connection. Use " code { "https://" } " in the address." }
                }
            }
        }
    };
    View::still("Sign in", Tab::None, main)
}

pub(super) async fn read_form(body: Body) -> Result<Query, Problem> {
    let read = tokio::time::timeout(FORM_TIMEOUT, Limited::new(body, MAX_FORM_BYTES).collect()).await;
    let Ok(Ok(read)) = read else {
        return Err(Problem::bad_request(format!("the form is incomplete or larger than {MAX_FORM_BYTES} bytes")));
    };
    Ok(Query::read(&String::from_utf8_lossy(&read.to_bytes())))
}

pub(super) async fn sign_in(visit: &PageRequest<'_>, body: Body) -> Result<Response<Body>, Problem> {
    let form = read_form(body).await?;
    let next = own_address(form.get("next"));
    match cookie_value(visit, &form).await {
        Ok(value) => Ok(with_cookie(visit, next, &encoded(&value))),
        Err(problem) if is_missing(&problem) => {
            Ok(Page::of(view(visit, next, Some(&problem.detail))).send(&Frame::default(), StatusCode::UNAUTHORIZED))
        }
        Err(problem) => Err(problem),
    }
}

/// A new session for the form's token, or in an open cluster its user name.
async fn cookie_value(visit: &PageRequest<'_>, form: &Query) -> Result<String, Problem> {
    let refused = |what: &str| Problem::new(StatusCode::UNAUTHORIZED, reason::LOGIN_NEEDED, what);
    if !visit.host.is_secure() {
        let name = form.get("user").trim();
        if name.is_empty() || name.contains(char::is_control) {
            return Err(refused("a user name cannot be empty or contain control characters"));
        }
        return Ok(name.to_owned());
    }
    if !is_encrypted(&visit.parts) {
        return Err(refused("tokens are accepted only over TLS"));
    }
    let token = form.get("token").parse().map_err(|_| refused("the token is invalid"))?;
    Ok(begin_session(visit, &token).await?.expose())
}

async fn begin_session(visit: &PageRequest<'_>, token: &AccessToken) -> Result<BrowserSession, Problem> {
    let session = BrowserSession::generate(token).map_err(|error| tonic::Status::internal(error.to_string()))?;
    let bearer = HeaderValue::from_str(&format!("Bearer {}", token.expose()));
    let mut bearer = bearer.map_err(|_| Problem::bad_request("the token is invalid".to_owned()))?;
    bearer.set_sensitive(true);
    let rpc = visit.rpc.clone().with_authorization(bearer);
    let request = v1::SignInRequest { secret_hash: session.secret_hash().to_vec().into() };
    rpc.read(call!(people, sign_in, request)).await?;
    // The new cookie replaces the old one, whose session could never be ended otherwise.
    end_session(visit).await?;
    // A follower must have applied the session before the browser asks for the next page.
    let linearizable_read = v1::ListTokensRequest::default();
    rpc.read(call!(people, list_tokens, linearizable_read)).await?;
    Ok(session)
}

async fn end_session(visit: &PageRequest<'_>) -> Result<(), Problem> {
    let Some(session) = session(&visit.parts) else { return Ok(()) };
    let request = v1::SignOutRequest { session: session.expose() };
    visit.rpc.read(call!(people, sign_out, request)).await.map(drop)
}

/// After a failure the browser keeps its cookie, so that the user can try again.
pub(super) async fn sign_out(visit: &PageRequest<'_>) -> Result<Response<Body>, Problem> {
    end_session(visit).await?;
    Ok(with_cookie(visit, "/", "; Max-Age=0"))
}

/// Whether the request has a session that signing out ends.
pub(super) fn is_signed_in(visit: &PageRequest<'_>) -> bool {
    let name = if visit.host.is_secure() { SESSION_COOKIE } else { USER_COOKIE };
    visit.host.has_own_session() || cookie(&visit.parts.headers, name).is_some()
}

fn with_cookie(visit: &PageRequest<'_>, next: &str, value: &str) -> Response<Body> {
    let line = match visit.host.is_secure() {
        true => format!("{SESSION_COOKIE}={value}; Secure; {COOKIE_ATTRIBUTES}"),
        false => format!("{USER_COOKIE}={value}; {COOKIE_ATTRIBUTES}"),
    };
    let mut answer = layout::see_other(next);
    answer.headers_mut().extend(HeaderValue::from_str(&line).ok().map(|line| (SET_COOKIE, line)));
    answer
}

/// Prevents open redirects: an address outside this site becomes the overview's.
fn own_address(address: &str) -> &str {
    let is_plain = address.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    if is_plain && address.starts_with('/') && !address.starts_with("//") { address } else { "/" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_never_redirects_to_another_site() {
        assert_eq!(own_address("/jobs/7?rank=1"), "/jobs/7?rank=1");
        for other in ["", "//a.example", "/\\a.example", "/\t/a.example", "https://a.example", "javascript:1"] {
            assert_eq!(own_address(other), "/", "{other:?}");
        }
    }

    #[test]
    fn a_cookie_is_found_by_its_whole_name() {
        let mut headers = HeaderMap::new();
        for line in ["ares-users=no; x-ares-user=no", "a=ü; ares-user=ann"] {
            headers.append(COOKIE, HeaderValue::from_bytes(line.as_bytes()).expect("a value"));
        }
        assert_eq!((cookie(&headers, USER_COOKIE), cookie(&headers, SESSION_COOKIE)), (Some("ann"), None));
    }
}
