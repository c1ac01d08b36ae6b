//! The local dashboard of `ares open`. Pages are rendered here from calls with the user's login, so the browser needs
//! neither the cluster's CA nor the user's token.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::http::header::{AUTHORIZATION, COOKIE, REFRESH, SET_COOKIE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use futures::future::BoxFuture;
use maud::html;
use proto::client::Transport;
use proto::server::{self, AccountDenied, Port};
use proto::v1::cluster_client::ClusterClient;
use proto::v1::tenants_client::TenantsClient;
use proto::{Client, Secret, error, reason, v1};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tonic::body::Body;
use tonic::{Code, Status};
use tower::util::BoxCloneSyncService;
use tower::{ServiceExt, service_fn};
use trust::socket_owner::Owner;
use trust::{AllowedAccounts, PeerInfo};

use crate::dashboard::layout::{self, Frame, Page, Tab, View};
use crate::dashboard::login::{COOKIE_ATTRIBUTES, cookie, is_meant};
use crate::dashboard::query::{self, Query, address};
use crate::dashboard::{Route, refusal};
use crate::guard;
use crate::router::App;
use crate::site::Site;
use crate::state::{Host, locked};

/// Where the link leads.
const LOGIN_PATH: &str = "/enter";
/// Age up to which the addresses of agents are reused.
const AGENT_ADDRESS_TTL: Duration = Duration::from_secs(10);
const AGENT_LIST_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// Time for the last page and its style sheet to reach the browser.
const SIGN_OUT_DELAY: Duration = Duration::from_secs(1);

/// The pages of a cluster for one browser, on a port of the loopback.
pub struct LocalDashboard {
    at: SocketAddr,
    user: String,
    /// The link's secret. It is single-use, since the browser's history and command line retain it.
    code: Secret,
    is_used: AtomicBool,
    /// The cookie's secret.
    session: Secret,
    signed_out: Notify,
    /// The page that the link leads to.
    first: String,
    client: Client,
    /// To the replica that last answered.
    transport: Mutex<Option<Transport>>,
    agents: Mutex<Agents>,
}

/// The addresses of agents, by their machines.
#[derive(Default)]
struct Agents {
    addresses: BTreeMap<String, String>,
    fetched_at: Option<Instant>,
}

impl LocalDashboard {
    /// `user`: as the cluster knows the client. `job`: the one to show first.
    pub fn new(at: SocketAddr, client: Client, user: String, job: Option<u64>) -> io::Result<Self> {
        let draw = || trust::generate_secret().map(Secret::from).map_err(io::Error::other);
        Ok(Self {
            at,
            user,
            code: draw()?,
            is_used: AtomicBool::new(false),
            session: draw()?,
            signed_out: Notify::new(),
            first: job.map_or("/".to_owned(), query::of_job),
            client,
            transport: Mutex::default(),
            agents: Mutex::default(),
        })
    }

    /// The single-use login link.
    pub fn link(&self) -> String {
        format!("http://{}{}", self.at, address(LOGIN_PATH, [("code", self.code.expose())]))
    }

    /// Ends when the user signs out. Open streams end with the process.
    pub fn serve(self, listener: TcpListener) -> BoxFuture<'static, io::Result<()>> {
        Box::pin(async move {
            let dashboard = Arc::new(self);
            let app = App::new(dashboard.clone());
            let incoming = server::incoming(listener, Port::Api, None, AllowedAccounts::OWN);
            let watched = dashboard.clone();
            let signed_out = async move {
                watched.signed_out.notified().await;
                tokio::time::sleep(SIGN_OUT_DELAY).await;
            };
            let pages = service_fn(move |request| {
                let (dashboard, app) = (dashboard.clone(), app.clone());
                async move { Ok::<_, Infallible>(dashboard.respond(app, request).await) }
            });
            let server = server::builder(KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL).accept_http1(true);
            tokio::select! {
                ended = server.serve_with_incoming(pages, incoming) => ended.map_err(io::Error::other),
                () = signed_out => Ok(()),
            }
        })
    }

    async fn respond(self: Arc<Self>, app: App, request: Request<Body>) -> Response<Body> {
        let (mut parts, body) = request.into_parts();
        if let Err(status) = guard::check_site(&*self, &Site::default(), &parts) {
            return refusal(&status.into(), &Frame::default()).map(Body::new);
        }
        // Other users of this machine may see the link, or be sent the cookie. Under WSL, a browser on Windows has no socket here.
        let is_own = matches!(server::admit(&mut parts.extensions), Ok(()) | Err(AccountDenied(Owner::Unknown)));
        let is_asset = matches!(Route::of(&parts.method, parts.uri.path()), Some(Route::Asset(_)));
        if !(is_asset || is_own && self.admits(&parts)) {
            return self.enter(&parts, is_own).map(Body::new);
        }
        if parts.uri.path() == LOGIN_PATH {
            return layout::see_other(&self.first).map(Body::new);
        }
        if Route::of(&parts.method, parts.uri.path()) == Some(Route::SignOut) {
            self.signed_out.notify_one();
            let main = html! { h1 { "Signed out" } p.lead { "Run " code { "ares open" } " to sign in again." } };
            return Page::of(View::still("Signed out", Tab::None, main))
                .send(&Frame::default(), StatusCode::OK)
                .map(Body::new);
        }
        // Drop the browser's credentials: only the user's login applies.
        for shown in [COOKIE.as_str(), AUTHORIZATION.as_str(), proto::client::USER] {
            parts.headers.remove(shown);
        }
        let path = parts.uri.path();
        // Only these routes read from agents.
        if path == "/" || path.starts_with("/jobs/") || path.starts_with("/v1/jobs/") {
            self.find_agents().await;
        }
        let services = service_fn(move |request| {
            let dashboard = self.clone();
            async move { Ok(dashboard.pass_on(request).await.unwrap_or_else(Status::into_http)) }
        });
        app.respond(BoxCloneSyncService::new(services), Request::from_parts(parts, body)).await
    }

    /// Browsers send a cookie to each port of its host, so each window has its own.
    fn cookie_name(&self) -> String {
        format!("ares-open-{}", self.at.port())
    }

    fn admits(&self, parts: &Parts) -> bool {
        let shown = cookie(&parts.headers, &self.cookie_name());
        is_meant(parts) && shown.is_some_and(|shown| self.session.is(shown.as_bytes()))
    }

    fn enter(&self, parts: &Parts, is_own: bool) -> axum::response::Response {
        let query = Query::read(parts.uri.query().unwrap_or_default());
        let is_link = parts.method == Method::GET && parts.uri.path() == LOGIN_PATH;
        let has_code = is_link && is_own && self.code.is(query.get("code").as_bytes());
        if !has_code || self.is_used.swap(true, Ordering::Relaxed) {
            let main = html! {
                h1 { "Sign in" }
                p.lead { "A link from " code { "ares open" } " works only once. Run the command again for a new link." }
            };
            return Page::of(View::still("Sign in", Tab::None, main)).send(&Frame::default(), StatusCode::UNAUTHORIZED);
        }
        let main = html! { h1 { "Signed in" } p { a href=(self.first) { "Continue" } } };
        let mut answer = Page::of(View::still("Signed in", Tab::None, main)).send(&Frame::default(), StatusCode::OK);
        let cookie = format!("{}={}; {COOKIE_ATTRIBUTES}", self.cookie_name(), self.session.expose());
        for (name, value) in [(SET_COOKIE, cookie), (REFRESH, format!("0; url={}", self.first))] {
            answer.headers_mut().extend(HeaderValue::from_str(&value).ok().map(|value| (name, value)));
        }
        answer
    }

    /// Output comes from the agents themselves, as for `ares logs`.
    async fn find_agents(&self) {
        if locked(&self.agents).fetched_at.is_some_and(|fetched_at| fetched_at.elapsed() < AGENT_ADDRESS_TTL) {
            return;
        }
        let request = v1::ListNodesRequest { read: v1::ReadMode::Stale.into(), ..Default::default() };
        // Any replica knows the addresses, also without a leader. The route's own calls report an unreachable cluster.
        let list = self.client.read_call(|transport| {
            let request = request.clone();
            let mut cluster = ClusterClient::new(transport).max_decoding_message_size(proto::client::MAX_MESSAGE);
            async move { cluster.list_nodes(request).await }
        });
        let Ok(Ok(reply)) = tokio::time::timeout(AGENT_LIST_TIMEOUT, list).await else { return };
        let addresses = reply.nodes.into_iter().map(|node| (node.name, node.address)).collect();
        *locked(&self.agents) = Agents { addresses, fetched_at: Some(Instant::now()) };
    }

    /// Forwards a call, reusing one replica while it responds.
    async fn pass_on(&self, request: Request<Body>) -> Result<Response<Body>, Status> {
        // Take the transport, so that an abandoned call does not leave it cached. Concurrent calls find their own.
        let known = locked(&self.transport).take();
        let transport = match known {
            Some(transport) => transport,
            None => self.find().await?,
        };
        let answer = transport.clone().oneshot(request).await.map_err(|error| Status::from_error(Box::new(error)))?;
        let code = Status::from_header_map(answer.headers()).map(|status| status.code());
        if !matches!(code, Some(Code::Unavailable | Code::Unauthenticated)) {
            *locked(&self.transport) = Some(transport);
        }
        Ok(answer.map(Body::new))
    }

    /// Finds a replica that authenticates the user. The client renews an expired pass.
    async fn find(&self) -> Result<Transport, Status> {
        let ask = |transport: Transport| async move {
            let request = v1::ListPrioritiesRequest { read: v1::ReadMode::Stale.into() };
            Ok(TenantsClient::new(transport.clone()).list_priorities(request).await?.map(|_| transport))
        };
        self.client.read_call(ask).await.map_err(|error| match error {
            proto::Error::Refused { message, .. } => error::refusal(reason::ROLE_NEEDED, message),
            other => Status::unavailable(other.to_string()),
        })
    }
}

impl Host for LocalDashboard {
    fn address(&self) -> String {
        self.at.to_string()
    }

    fn machine(&self) -> String {
        "localhost".to_owned()
    }

    fn is_secure(&self) -> bool {
        self.client.is_encrypted()
    }

    fn agent(&self, node: &str) -> Option<Transport> {
        self.client.transport_to_agent(locked(&self.agents).addresses.get(node)?).ok()
    }

    fn client(&self) -> Option<Client> {
        Some(self.client.clone())
    }

    fn has_own_session(&self) -> bool {
        true
    }

    fn name_of(&self, _: Option<&PeerInfo>, _: &HeaderMap) -> Option<String> {
        Some(self.user.clone())
    }
}
