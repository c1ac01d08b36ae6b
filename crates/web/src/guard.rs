//! Blocks cross-site requests. A browser reaches the same replicas as its user, and on a replica's host it calls with
//! the user's account. Other sites' pages must not borrow that access.

use std::net::IpAddr;

use axum::http::header::{CONTENT_TYPE, HOST, ORIGIN};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, Version};
use proto::{error, reason, server};
use tonic::Status;
use trust::{PeerInfo, Via};

use crate::problem::Problem;
use crate::site::{PublicUrl, Site};
use crate::state::Host;

/// The check of every request at a replica's client port, before any dispatch.
pub(crate) fn admit(host: &dyn Host, site: &Site, parts: &mut Parts) -> Result<(), Status> {
    server::admit(&mut parts.extensions)?;
    if is_forwarded(&parts.headers) {
        forget_account(parts);
    }
    if is_native_grpc(parts) {
        return Ok(());
    }
    if is_probe(parts) {
        // Load balancers probe with any Host or none, and in plaintext. A probe has no identity to borrow.
        parts.extensions.insert(PeerInfo { from: None, via: Via::Plain, key: None, account: None, in_job: false });
        return Ok(());
    }
    check_site(host, site, parts)?;
    if is_grpc(&parts.headers) && !may_change(host, parts) {
        return Err(error::refusal(reason::HTTP_REFUSED, "this cluster is open: gRPC from other hosts needs HTTP/2"));
    }
    if let Some(url) = &site.public_url {
        forget_account(parts);
        parts.headers.remove(proto::client::CALLER);
        parts.extensions.insert(url.clone());
    }
    Ok(())
}

fn is_forwarded(headers: &HeaderMap) -> bool {
    let is_from_proxy =
        |name: &str| matches!(name, "forwarded" | "via" | "x-real-ip") || name.starts_with("x-forwarded-");
    headers.keys().any(|name| is_from_proxy(name.as_str()))
}

/// The socket may be a proxy's, whose account says nothing about the client.
fn forget_account(parts: &mut Parts) {
    if let Some(met) = parts.extensions.get_mut::<PeerInfo>() {
        met.account = None;
    }
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// A call of a gRPC library, which may use any alias of the replica. No page can send one: browsers add `Origin` to each POST.
pub(crate) fn is_native_grpc(parts: &Parts) -> bool {
    parts.version == Version::HTTP_2
        && parts.method == Method::POST
        && is_grpc(&parts.headers)
        && !parts.headers.contains_key(ORIGIN)
}

fn is_probe(parts: &Parts) -> bool {
    ["/livez", "/readyz"].contains(&parts.uri.path()) && !is_grpc(&parts.headers) && !parts.headers.contains_key(ORIGIN)
}

/// Refuses possible cross-site requests. An attacker's DNS name can resolve to a replica, so the request must target an
/// IP address or one of the replica's own names.
pub fn check_site(host: &dyn Host, site: &Site, parts: &Parts) -> Result<(), Status> {
    let target = target(parts);
    let (name, names) = (host_of(target), names(host));
    if !is_address(name) && !names.iter().any(|own| own.eq_ignore_ascii_case(name)) && !site.has_host(name) {
        let what = format!(
            "Host: {target:?}; expected {} or an IP address; add a name with ares server --public-url",
            names.join(", ")
        );
        return Err(error::refusal(reason::HTTP_REFUSED, what));
    }
    let is_own = |origin: &str| {
        origin.split_once("://").is_some_and(|(_, authority)| authority.eq_ignore_ascii_case(target))
            || site.public_url.as_ref().is_some_and(|url| url.origin == origin)
    };
    match parts.headers.get(ORIGIN) {
        Some(origin) if !origin.to_str().is_ok_and(is_own) => Err(error::refusal(
            reason::HTTP_REFUSED,
            format!("Origin: {origin:?}; cross-origin requests to {target} are not allowed"),
        )),
        _ => Ok(()),
    }
}

/// The host and port that a request is for.
fn target(parts: &Parts) -> &str {
    let header_value = || parts.headers.get(HOST)?.to_str().ok();
    parts.uri.authority().map(|authority| authority.as_str()).or_else(header_value).unwrap_or_default()
}

/// Whether the request came over TLS, which a proxy on this machine may have terminated.
pub(crate) fn is_encrypted(parts: &Parts) -> bool {
    parts.extensions.get::<PeerInfo>().is_some_and(|met| match met.via {
        Via::Tls(_) => true,
        Via::Plain => parts.extensions.get::<PublicUrl>().is_some_and(PublicUrl::is_https),
        Via::Exposed => false,
    })
}

/// The replica as the caller addresses it, such as `http://localhost:7401`.
pub(crate) fn base_url(parts: &Parts) -> String {
    if let Some(url) = parts.extensions.get::<PublicUrl>() {
        return url.to_string();
    }
    format!("{}://{}", if is_encrypted(parts) { "https" } else { "http" }, target(parts))
}

/// Refuses remote changes in an open cluster, which trusts every caller: many programs can be tricked into sending
/// HTTP, but few into sending gRPC.
pub(crate) fn check_change(host: &dyn Host, parts: &Parts) -> Result<(), Problem> {
    if [Method::GET, Method::HEAD].contains(&parts.method) || may_change(host, parts) {
        return Ok(());
    }
    Err(refused("this cluster is open: over HTTP, other hosts may only read".to_owned()))
}

pub(crate) fn may_change(host: &dyn Host, parts: &Parts) -> bool {
    let from = parts.extensions.get::<PeerInfo>().and_then(|met| met.from).map(|from| from.ip().to_canonical());
    let own = host_of(&host.address()).parse::<IpAddr>().ok().map(|own| own.to_canonical());
    let is_near = from.is_none_or(|from| from.is_loopback() || Some(from) == own);
    host.is_secure() || is_near
}

pub(crate) fn refused(what: String) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, reason::HTTP_REFUSED, what)
}

/// The names of the replica, beside its addresses.
fn names(host: &dyn Host) -> Vec<String> {
    let address = host.address();
    let advertised = Some(host_of(&address)).filter(|name| !is_address(name)).map(str::to_owned);
    ["localhost".to_owned(), host.machine()].into_iter().chain(advertised).collect()
}

fn is_address(host: &str) -> bool {
    host.parse::<IpAddr>().is_ok()
}

/// The host of `host:port`, without the brackets of an IPv6 address.
fn host_of(authority: &str) -> &str {
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => authority,
    };
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    struct Replica {
        is_secure: bool,
    }

    impl Host for Replica {
        fn client(&self) -> Option<proto::Client> {
            None
        }

        fn address(&self) -> String {
            "gpu-1.lan:7401".to_owned()
        }

        fn machine(&self) -> String {
            "gpu-1".to_owned()
        }

        fn is_secure(&self) -> bool {
            self.is_secure
        }

        fn agent(&self, _: &str) -> Option<proto::client::Transport> {
            None
        }

        fn name_of(&self, _: Option<&PeerInfo>, _: &HeaderMap) -> Option<String> {
            None
        }
    }

    fn parts(method: Method, headers: &[(&'static str, &str)], from: &str) -> Parts {
        let mut request = Request::new(());
        *request.method_mut() = method;
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().expect("plain ASCII"));
        }
        let from = Some((from.parse::<IpAddr>().expect("an address"), 40_000).into());
        request.extensions_mut().insert(PeerInfo { from, via: Via::Plain, key: None, account: None, in_job: false });
        request.into_parts().0
    }

    #[test]
    fn host_and_origin_must_name_the_replica() {
        let replica = Replica { is_secure: true };
        let admits = |headers: &[(&'static str, &str)]| {
            check_site(&replica, &Site::default(), &parts(Method::GET, headers, "127.0.0.1")).is_ok()
        };
        for own in ["127.0.0.1:7401", "[::1]:7401", "10.1.2.3", "localhost:7401", "GPU-1:7401", "gpu-1.lan:7401"] {
            assert!(admits(&[("host", own)]), "{own}");
            let page = format!("http://{own}");
            assert!(admits(&[("host", own), ("origin", page.as_str())]), "{own}");
            for site in ["http://evil.example", "null", "http://127.0.0.1:8888"] {
                assert!(!admits(&[("host", own), ("origin", site)]), "{site}");
            }
        }
        for foreign in
            ["evil.example:7401", "gpu-1.evil.example", "127.0.0.1.evil.example", "localhost.evil.example", ""]
        {
            assert!(!admits(&[("host", foreign)]), "{foreign}");
        }
        assert!(!admits(&[]));
    }

    #[test]
    fn a_grpc_content_type_does_not_exempt_http1_from_the_remote_write_check() {
        let mut request = parts(Method::POST, &[("host", "gpu-1"), ("content-type", "application/grpc")], "10.0.0.9");
        assert!(admit(&Replica { is_secure: false }, &Site::default(), &mut request).is_err());
        request.version = Version::HTTP_2;
        assert!(admit(&Replica { is_secure: false }, &Site::default(), &mut request).is_ok());
    }

    #[test]
    fn an_open_cluster_rejects_changes_from_remote_hosts() {
        let admits = |is_secure, method, from| check_change(&Replica { is_secure }, &parts(method, &[], from)).is_ok();
        assert!(admits(false, Method::POST, "127.0.0.1") && admits(false, Method::POST, "::ffff:127.0.0.1"));
        assert!(admits(false, Method::GET, "10.0.0.9") && admits(true, Method::POST, "10.0.0.9"));
        assert!(!admits(false, Method::POST, "10.0.0.9"));
    }
}
