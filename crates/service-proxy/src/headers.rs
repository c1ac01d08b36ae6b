//! Filters headers. An instance runs another user's code under the dashboard's host name, and browsers do not scope
//! cookies and several other settings by port.

use hyper::HeaderMap;
use hyper::header::{
    CONNECTION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, HOST, HeaderValue, LOCATION, TRANSFER_ENCODING,
    X_CONTENT_TYPE_OPTIONS,
};

// A name that ends with `-` is a prefix.
const HOP_BY_HOP: &[&str] = &["connection", "keep-alive", "proxy-", "te", "trailer", "transfer-encoding", "upgrade"];
const REMOVED_FROM_REQUESTS: &[&str] =
    &["authorization", "cookie", "api-key", "x-api-key", "ares-", "expect", "forwarded", "x-forwarded-", "x-real-ip"];
const REMOVED_FROM_RESPONSES: &[&str] = &[
    "access-control-",
    "alt-svc",
    "clear-site-data",
    "nel",
    "report-to",
    "service-worker-allowed",
    "set-cookie",
    "set-cookie2",
    "strict-transport-security",
    "www-authenticate",
    // Instructions to an nginx in front of the replica.
    "x-accel-",
];

/// `prefix` was removed from the request's path.
pub fn filter_request(headers: &mut HeaderMap, prefix: &str) {
    remove(headers, REMOVED_FROM_REQUESTS);
    if let Some(prefix) = HeaderValue::from_str(prefix).ok().filter(|it| !it.is_empty()) {
        headers.insert("x-forwarded-prefix", prefix);
    }
}

/// Servers on loopback often refuse other host names.
pub fn set_host(headers: &mut HeaderMap, port: u16) {
    headers.insert(HOST, HeaderValue::try_from(format!("localhost:{port}")).expect("plain ASCII"));
}

pub fn filter_response(headers: &mut HeaderMap, prefix: &str, port: u16) {
    remove(headers, REMOVED_FROM_RESPONSES);
    // Gives pages an opaque origin, without scripts or forms.
    headers.append(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    if let Some(location) = headers.get(LOCATION).and_then(|it| relocate(it.to_str().ok()?, prefix, port)) {
        headers.insert(LOCATION, location);
    }
}

/// Maps an instance's redirect to itself onto the service's URL.
fn relocate(location: &str, prefix: &str, port: u16) -> Option<HeaderValue> {
    let path = location.strip_prefix(&format!("http://localhost:{port}")).unwrap_or(location);
    if !path.starts_with('/') || path.starts_with("//") {
        return None;
    }
    let prefix = if path.starts_with(&format!("{prefix}/")) { "" } else { prefix };
    format!("{prefix}{path}").try_into().ok()
}

fn remove(headers: &mut HeaderMap, patterns: &[&str]) {
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let listed = headers.get_all(CONNECTION).into_iter().filter_map(|it| it.to_str().ok()).flat_map(|it| it.split(','));
    let matching = headers.keys().map(|name| name.as_str()).filter(|name| {
        HOP_BY_HOP.iter().chain(patterns).any(|it| name == it || it.ends_with('-') && name.starts_with(it))
    });
    let names: Vec<String> = listed.chain(matching).map(|name| name.trim().to_owned()).collect();
    for name in names {
        headers.remove(name);
    }
}
