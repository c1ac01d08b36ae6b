//! The frame shared by all pages, and their HTTP responses.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;

use axum::body::Body;
use axum::http::header::{
    ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, ETAG, IF_NONE_MATCH, LOCATION, REFERRER_POLICY,
};
use axum::http::{HeaderMap, HeaderValue, Response, StatusCode};
use bytes::Bytes;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::Full;
use maud::{DOCTYPE, Markup, html};

use super::assets::Asset;
use super::{format, query};
use crate::response;

/// The form of the buttons whose request must take effect once.
pub(super) const ONCE_FORM: &str = "once";
const HTML: &str = "text/html; charset=utf-8";
/// Forbids inline code, external resources and framing.
const CSP: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
                      form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tab {
    None,
    Overview,
    Map,
    Queue,
    Services,
    Usage,
    Cluster,
}

const TABS: [(Tab, &str, &str); 6] = [
    (Tab::Overview, "Overview", "/"),
    (Tab::Map, "Map", "/map"),
    (Tab::Queue, "Queue", "/queue"),
    (Tab::Services, "Services", "/services"),
    (Tab::Usage, "Usage", "/usage"),
    (Tab::Cluster, "Cluster", "/cluster"),
];

/// The content of a page.
pub(crate) struct View {
    pub title: String,
    pub tab: Tab,
    /// The equivalent CLI command.
    pub command: String,
    /// The time of the page's data; 0 for a static page.
    pub unix_ms: i64,
    pub main: Markup,
}

impl View {
    pub(crate) fn still(title: &str, tab: Tab, main: Markup) -> Self {
        Self { title: title.to_owned(), tab, command: String::new(), unix_ms: 0, main }
    }
}

/// What surrounds a page, and differs between its viewers.
#[derive(Default, Hash)]
pub(crate) struct Frame {
    pub user: Option<String>,
    pub may_sign_out: bool,
    /// The address to come back to, if the viewer may sign in.
    pub sign_in_next: Option<String>,
    /// While the replica has no leader: the time of its state.
    pub cut_off_since_unix_ms: Option<i64>,
    /// What is wrong with the cluster, in a sentence or two.
    pub warning: Option<String>,
}

/// A view with the hash of its content.
pub(crate) struct Page {
    view: View,
    hash: u64,
    is_compressed: bool,
}

impl Page {
    pub(crate) fn of(view: View) -> Self {
        let mut hasher = DefaultHasher::new();
        view.main.0.hash(&mut hasher);
        Self { hash: hasher.finish(), view, is_compressed: false }
    }

    /// Only for pages without private text, which the compressed size could leak.
    pub(crate) fn compressed(self) -> Self {
        Self { is_compressed: true, ..self }
    }

    /// Covers the content and the frame, but not the footer's timestamp.
    fn etag(&self, frame: &Frame) -> String {
        let mut hasher = DefaultHasher::new();
        (self.hash, frame).hash(&mut hasher);
        format!("W/\"{:x}\"", hasher.finish())
    }

    pub(crate) fn answer(&self, frame: &Frame, request_headers: &HeaderMap) -> Response<Body> {
        let header_value = |name| request_headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let takes_gzip = header_value(ACCEPT_ENCODING).split(',').any(|coding| coding.trim() == "gzip");
        let etag = self.etag(frame);
        let mut answer = if header_value(IF_NONE_MATCH) == etag {
            sent(StatusCode::NOT_MODIFIED, Bytes::new())
        } else if self.is_compressed
            && takes_gzip
            && let Ok(packed) = gzip(&framed(&self.view, frame, &etag).0)
        {
            let mut answer = sent(StatusCode::OK, packed.into());
            answer.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
            answer
        } else {
            self.send(frame, StatusCode::OK)
        };
        answer.headers_mut().extend(HeaderValue::from_str(&etag).ok().map(|etag| (ETAG, etag)));
        answer
    }

    pub(crate) fn send(&self, frame: &Frame, status: StatusCode) -> Response<Body> {
        sent(status, framed(&self.view, frame, &self.etag(frame)).into_string().into())
    }
}

fn gzip(text: &str) -> std::io::Result<Vec<u8>> {
    let mut packer = GzEncoder::new(Vec::new(), Compression::fast());
    packer.write_all(text.as_bytes())?;
    packer.finish()
}

fn sent(status: StatusCode, bytes: Bytes) -> Response<Body> {
    let mut answer = response::new(status, HTML, Body::new(Full::new(bytes)));
    // With `no-referrer` forms would come without their origin.
    let headers = [(CONTENT_SECURITY_POLICY, CSP), (REFERRER_POLICY, "same-origin")];
    answer.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    answer
}

pub(crate) fn see_other(address: &str) -> Response<Body> {
    let mut answer = sent(StatusCode::SEE_OTHER, Bytes::new());
    answer.headers_mut().insert(LOCATION, HeaderValue::from_str(address).unwrap_or(HeaderValue::from_static("/")));
    answer
}

fn framed(view: &View, frame: &Frame, etag: &str) -> Markup {
    let is_live = view.unix_ms != 0;
    html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                title { (view.title) " · Ares" }
                link rel="icon" href=(Asset::Icon.address());
                link rel="stylesheet" href=(Asset::Style.address());
                script type="module" src=(Asset::Script.address()) {}
            }
            body {
                header {
                    a.skip href="#main" { "Skip to content" }
                    span.brand { img src=(Asset::Icon.address()) alt="" width="22" height="22"; "Ares" }
                    nav aria-label="Pages" {
                        @for (tab, name, address) in TABS {
                            a href=(address) aria-current=[(tab == view.tab).then_some("page")] { (name) }
                        }
                    }
                    form role="search" action="/find" {
                        input id="find" type="search" name="q" placeholder="Job ID or node" aria-label="Job ID or node";
                    }
                    (account(frame))
                    p id="trouble" role="status" {}
                }
                main id="main" tabindex="-1" data-etag=[is_live.then_some(etag)] data-as-of=[frame.cut_off_since_unix_ms] {
                    @if let Some(warning) = &frame.warning {
                        p.alarm id="outage" { (warning) @if view.tab != Tab::Cluster { " " a href="/cluster" { "See the replicas" } "." } }
                    }
                    (view.main)
                }
                @if is_live {
                    // Outside `main`, so that a refresh keeps it: a double click repeats it, and a new visit does not.
                    form id=(ONCE_FORM) method="post" { input type="hidden" name="request" value=(proto::request_text(&proto::request_id())); }
                    footer {
                        span { "In a terminal: " code { (view.command) } }
                        span {
                            "As of " span id="as-of" { (format::moment(frame.cut_off_since_unix_ms.unwrap_or(view.unix_ms), true)) } " "
                            button id="pause" type="button" aria-pressed="false" hidden { "Pause" }
                        }
                    }
                }
            }
        }
    }
}

fn account(frame: &Frame) -> Markup {
    html! {
        div id="account" {
            @if let Some(user) = &frame.user { (format::user(user)) }
            @if frame.may_sign_out { form method="post" action="/logout" { button { "Sign out" } } }
            @if let Some(next) = &frame.sign_in_next { a href=(query::address("/login", [("next", next.as_str())])) { "Sign in" } }
        }
    }
}

/// A table that scrolls on narrow screens. A heading that starts with `#` marks a numeric column.
pub(crate) fn table(label: &str, heads: &[&str], rows: Markup) -> Markup {
    html! {
        div.wide role="group" aria-label=(label) tabindex="0" {
            table {
                thead { tr { @for head in heads {
                    th.n[head.starts_with('#')] scope="col" { (head.trim_start_matches('#')) }
                } } }
                tbody { (rows) }
            }
        }
    }
}

/// The version of a [`kept`] part that depends on these facts.
pub(super) fn version(facts: impl Hash) -> u32 {
    let mut hasher = DefaultHasher::new();
    facts.hash(&mut hasher);
    hasher.finish() as u32
}

/// A part of a page that is costly to make. Without `content`, the script keeps what the page has of this version.
pub(super) fn kept(id: &str, version: u32, content: Option<Markup>) -> Markup {
    html! { div id=(id) data-version=(version) data-keep[content.is_none()] { @if let Some(content) = content { (content) } } }
}

/// A collapsed table with a chart's data.
pub(crate) fn beneath(label: &str, heads: &[&str], rows: Markup) -> Markup {
    html! { details { summary { (label) " as a table" } (table(label, heads, rows)) } }
}

/// Names and their values; those without one are left out.
pub(crate) fn facts<const ROWS: usize>(rows: [(&str, Markup); ROWS]) -> Markup {
    html! { dl { @for (name, value) in rows { @if !value.0.is_empty() { dt { (name) } dd { (value) } } } } }
}
