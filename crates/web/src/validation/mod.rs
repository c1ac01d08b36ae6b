//! Validates requests against the schemas of their handlers. Unlike serde, it checks bounds and reports all errors.

mod schema;

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use axum::http::{HeaderMap, StatusCode};
use axum::middleware::Next;
use axum::response::Response;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use percent_encoding::percent_decode_str;
use proto::reason;
use serde_json::{Map, Value};
use tonic::{Code, Status};

use crate::extract::{RawBody, RawParams};
use crate::problem::Problem;
use crate::response::JSON;

/// Largest body of a request, as gRPC takes; a job's command and environment may have 256 KiB.
const MAX_BODY_BYTES: usize = 4 << 20;
/// How long a client may take to send one.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// What an operation accepts. The schemas have no references.
#[derive(Default)]
pub(crate) struct Rules {
    /// The template, such as `/v1/jobs/{id}`.
    pub(crate) path: &'static str,
    /// OpenAPI parameter objects.
    pub(crate) parameters: Vec<Value>,
    pub(crate) body: Option<Value>,
    pub(crate) is_body_optional: bool,
    /// The one field that is read from a JSON body. All else is ignored, since programs may send any body here.
    pub(crate) only_field: Option<&'static str>,
    /// The handler reads the body as a stream of bytes.
    pub(crate) is_body_binary: bool,
}

/// The middleware of each route.
pub(crate) async fn validate(
    State(rules): State<&'static Rules>,
    request: Request,
    next: Next,
) -> Result<Response, Problem> {
    let (mut parts, incoming) = request.into_parts();
    let path = path_parameters(rules.path, parts.uri.path())?;
    parts.extensions.insert(RawParams(parameters(rules, &path, parts.uri.query().unwrap_or_default())?));
    check_headers(rules, &parts.headers)?;
    if rules.is_body_binary {
        return Ok(next.run(Request::from_parts(parts, incoming)).await);
    }
    if let Some(body) = body(rules, &parts.headers, incoming).await? {
        parts.extensions.insert(body);
    }
    Ok(next.run(Request::from_parts(parts, Body::empty())).await)
}

/// axum's `Path` would answer 400 to an empty segment and to a name that is not UTF-8. The API answers 404.
pub(crate) fn path_parameters(template: &str, path: &str) -> Result<Vec<(String, String)>, Problem> {
    let segments = template.split('/').zip(path.splitn(template.split('/').count(), '/'));
    let parameter = |(name, value): (&str, &str)| match value {
        "" => Err(Problem::no_route(path)),
        _ => Ok((name.trim_matches(['{', '*', '}']).to_owned(), percent_decode(value))),
    };
    segments.filter(|(name, _)| name.starts_with('{')).map(parameter).collect()
}

/// Reads the parameters of a path and a query as the operation describes them.
fn parameters(rules: &Rules, path: &[(String, String)], query: &str) -> Result<Value, Problem> {
    let known = &rules.parameters;
    let of_path = path.iter().map(|(name, text)| ("path", name.clone(), text.clone()));
    let of_query = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, text) = pair.split_once('=').unwrap_or((pair, ""));
        let plain = |text: &str| percent_decode(&text.replace('+', " "));
        ("query", plain(name), plain(text))
    });
    let (mut found, mut errors) = (Map::new(), Vec::new());
    for (place, name, text) in of_path.chain(of_query) {
        let Some(parameter) = known.iter().find(|it| it["in"] == place && it["name"] == name.as_str()) else {
            let names: Vec<&str> =
                known.iter().filter(|it| it["in"] == "query").filter_map(|it| it["name"].as_str()).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            errors.push((name, format!("unknown parameter; expected {names}")));
            continue;
        };
        let value = typed(&parameter["schema"], text);
        // A list may be given in several parts.
        if let (Some(Value::Array(before)), Value::Array(more)) = (found.get_mut(&name), &value) {
            schema::check(&value, &parameter["schema"], &name, &mut errors);
            before.extend_from_slice(more);
            continue;
        }
        schema::check(&value, &parameter["schema"], &name, &mut errors);
        if found.insert(name.clone(), value).is_some() {
            errors.push((name, "given twice".to_owned()));
        }
    }
    if errors.is_empty() { Ok(Value::Object(found)) } else { Err(Problem::invalid_fields(errors)) }
}

/// Compares the headers that the operation describes with their schemas.
fn check_headers(rules: &Rules, headers: &HeaderMap) -> Result<(), Problem> {
    let mut errors = Vec::new();
    for parameter in &rules.parameters {
        let name = parameter["name"].as_str().unwrap_or_default();
        if let Some(header) = headers.get(name).filter(|_| parameter["in"] == "header") {
            let text = Value::from(String::from_utf8_lossy(header.as_bytes()).into_owned());
            schema::check(&text, &parameter["schema"], name, &mut errors);
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(Problem::invalid_fields(errors)) }
}

/// Converts the text to the schema's type, if possible.
fn typed(schema: &Value, text: String) -> Value {
    let typed = match schema["type"].as_str() {
        Some("integer") => text.parse::<i64>().ok().map(Value::from),
        // Other texts may have commas of their own.
        Some("array") if schema["items"]["enum"].is_array() => Some(text.split(',').collect()),
        Some("array") => Some(Value::from(vec![text.as_str()])),
        // Python writes True.
        Some("boolean") => text.to_ascii_lowercase().parse::<bool>().ok().map(Value::from),
        _ => None,
    };
    typed.unwrap_or(Value::String(text))
}

pub(crate) fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Reads the body, if the operation takes one.
async fn body(rules: &Rules, headers: &HeaderMap, body: Body) -> Result<Option<RawBody>, Problem> {
    let Some(schema) = &rules.body else { return Ok(None) };
    if rules.is_body_optional && body.is_end_stream() {
        return Ok(Some(RawBody { json: Map::new().into(), text: "{}".to_owned() }));
    }
    if rules.only_field.is_none() {
        check_content_type(headers)?;
    }
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if let Some(length) = length.filter(|length| *length > MAX_BODY_BYTES as u64) {
        return Err(too_large(&format!("{length} bytes")));
    }
    let read = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, MAX_BODY_BYTES).collect()).await;
    let read = read.map_err(|_| {
        let what = format!("the body did not arrive within {} s", BODY_TIMEOUT.as_secs());
        Problem::new(StatusCode::REQUEST_TIMEOUT, reason::INVALID_ARGUMENT, what)
    })?;
    let read = read.map_err(|error| match error.is::<LengthLimitError>() {
        true => too_large(&format!("more than {MAX_BODY_BYTES} bytes")),
        false => unreadable_body(error),
    })?;
    let mut bytes = read.to_bytes();
    if let Some(name) = rules.only_field {
        let field = parsed(&bytes).ok().and_then(|(value, _)| Some((name.to_owned(), value.get(name)?.clone())));
        bytes = Value::Object(Map::from_iter(field)).to_string().into();
    }
    let (mut value, text) = parsed(&bytes).map_err(|what| Problem::invalid_field("body", what))?;
    schema::make_integers(&mut value, schema);
    let mut errors = Vec::new();
    schema::check(&value, schema, "", &mut errors);
    if errors.is_empty() {
        Ok(Some(RawBody { json: value, text: text.to_owned() }))
    } else {
        Err(Problem::invalid_fields(errors))
    }
}

/// The caller's limits fail a body with a status of their own.
pub(crate) fn unreadable_body(error: axum::BoxError) -> Problem {
    let status = Status::from_error(error);
    let detail = format!("the body was interrupted: {}", status.message());
    match status.code() {
        Code::ResourceExhausted | Code::Unauthenticated => {
            // Without its source, which repeats the message.
            Status::with_details(status.code(), status.message(), status.details().to_vec().into()).into()
        }
        Code::DeadlineExceeded => Problem::new(StatusCode::REQUEST_TIMEOUT, reason::INVALID_ARGUMENT, detail),
        _ => Problem::bad_request(detail),
    }
}

fn parsed(bytes: &[u8]) -> Result<(Value, &str), String> {
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let at = error.valid_up_to();
        format!("byte {at} is {:#04x}; expected JSON in UTF-8", bytes[at])
    })?;
    // Windows editors and shells add a byte order mark.
    match text.trim_start_matches('\u{feff}').trim_end() {
        "" => Err("empty; expected a JSON object".to_owned()),
        text if text.contains('\0') => {
            Err("contains a NUL byte, which suggests UTF-16; expected JSON in UTF-8".to_owned())
        }
        text => serde_json::from_str(text).map(|value| (value, text)).map_err(|error| format!("invalid JSON: {error}")),
    }
}

fn too_large(has: &str) -> Problem {
    let wrong = Problem::invalid_field("body", format!("it has {has}; at most {MAX_BODY_BYTES}"));
    Problem { status: StatusCode::PAYLOAD_TOO_LARGE, reason: reason::TOO_LARGE.name.to_owned(), ..wrong }
}

/// Another site's page can send a form or plain text without a CORS preflight, but not JSON.
fn check_content_type(headers: &HeaderMap) -> Result<(), Problem> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let (kind, encoding) = (header(CONTENT_TYPE), header(CONTENT_ENCODING));
    let refused = |name: &str, has: &str, wanted: &str| {
        let wrong = Problem::invalid_field(name, format!("{has:?}; expected {wanted}"));
        Err(Problem { status: StatusCode::UNSUPPORTED_MEDIA_TYPE, ..wrong })
    };
    if !kind.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(JSON) {
        return refused("Content-Type", kind, JSON);
    }
    if !encoding.is_empty() && !encoding.eq_ignore_ascii_case("identity") {
        return refused("Content-Encoding", encoding, "none");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use serde_json::json;

    use super::*;

    pub(super) fn rules(id: &str) -> Rules {
        crate::api::operations().into_iter().find(|operation| operation.id == id).expect("an operation").rules
    }

    #[test]
    fn query_parameters_are_typed_and_validated_by_the_openapi_document() {
        let list = &rules("listJobs");
        let read = parameters(list, &[], "limit=7&user=ann+lee&ended=True&page=queued-5%2D1").expect("they fit");
        assert_eq!(read, json!({ "limit": 7, "user": "ann lee", "ended": true, "page": "queued-5-1" }));
        let read = parameters(list, &[], "state=LOST,FAILED&label=a=1,2&state=RUNNING&label=b").expect("they fit");
        assert_eq!(read, json!({ "state": ["LOST", "FAILED", "RUNNING"], "label": ["a=1,2", "b"] }));
        let path = [("id".to_owned(), "17".to_owned())];
        assert_eq!(parameters(&rules("showJob"), &path, "").expect("it fits"), json!({ "id": 17 }));
        for (query, field, part) in [
            ("limit=5000", "limit", "5000; at most 1000"),
            ("limit=many", "limit", "\"many\"; expected a value of type integer"),
            ("ended=1", "ended", "true or false"),
            ("state=DONE", "state[0]", "PENDING, STARTING"),
            ("colour=red", "colour", "expected ended, limit, page, order"),
            ("limit=1&limit=2", "limit", "twice"),
        ] {
            let problem = parameters(list, &[], query).expect_err(query);
            let [(its, what)] = problem.fields.as_slice() else { panic!("{problem:?}") };
            assert!(its == field && what.contains(part), "{problem:?}");
        }
    }

    #[test]
    fn a_non_utf8_or_empty_body_gets_a_specific_error() {
        assert_eq!(parsed(b"\xef\xbb\xbf{}\r\n"), Ok((json!({}), "{}")));
        for (bytes, part) in [(&b"\"\xe4\""[..], "byte 1 is 0xe4"), (b"{\0}\0", "UTF-16"), (b" \n", "empty")] {
            assert!(parsed(bytes).is_err_and(|what| what.contains(part)), "{part}");
        }
    }

    #[tokio::test]
    async fn a_body_is_json_of_bounded_size() {
        let submit = &rules("submitJob");
        let read = async |kind: &'static str, text: String| {
            let headers = [(CONTENT_TYPE, HeaderValue::from_static(kind))].into_iter().collect();
            body(submit, &headers, text.into()).await
        };
        let job = json!({ "command": ["true"] });
        assert_eq!(
            read("application/json; charset=utf-8", job.to_string()).await.expect("it fits").expect("a body").json,
            job
        );
        for (kind, text, status) in [
            ("text/plain", job.to_string(), StatusCode::UNSUPPORTED_MEDIA_TYPE),
            (JSON, String::new(), StatusCode::BAD_REQUEST),
            (JSON, "[".repeat(100_000), StatusCode::BAD_REQUEST),
            (JSON, format!("{:?}", "x".repeat(MAX_BODY_BYTES)), StatusCode::PAYLOAD_TOO_LARGE),
        ] {
            assert_eq!(read(kind, text).await.expect_err("it is refused").status, status, "{kind}");
        }
    }
}
