//! A request, read and compared with the document.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use percent_encoding::percent_decode_str;
use proto::named::{NAME_BYTES, id_of};
use proto::{client, reason};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use tonic::body::Body;
use tonic::codegen::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use tonic::codegen::http::{HeaderMap, StatusCode};
use uuid::Uuid;

use crate::answer::JSON;
use crate::calls::Calls;
use crate::document::resolved;
use crate::problem::Problem;
use crate::schema;

/// Largest body of a request, as gRPC takes; a job's command and environment may have 256 KiB.
const BODY_BYTES: usize = 4 << 20;
/// How long a client may take to send one.
const BODY_WITHIN: Duration = Duration::from_secs(30);
/// A name that users give to a change, so that repeating it takes effect once.
const KEY: &str = "idempotency-key";

/// A request that the document allows.
pub(crate) struct Asked {
    pub(crate) calls: Calls,
    /// Those of the path and the query, by name.
    pub(crate) parameters: Value,
    pub(crate) body: Value,
    /// The body as it was written, for values that must stay so.
    pub(crate) text: String,
    pub(crate) headers: HeaderMap,
    /// The caller as proven, or else as stated.
    pub(crate) user: String,
}

impl Asked {
    /// The parameters in a type of their own. The document's types fit into it.
    pub(crate) fn parameters<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        serde_json::from_value(self.parameters.clone()).map_err(|error| Problem::of_request(error.to_string()))
    }

    /// The body in a type of its own.
    pub(crate) fn body<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        T::deserialize(&self.body).map_err(|error| Problem::of_field("body", error.to_string()))
    }

    /// The id of the change that the request asks for.
    pub(crate) fn request_id(&self) -> Result<Bytes, Problem> {
        let Some(named) = self.headers.get(KEY) else { return Ok(client::request_id()) };
        // The standard to come writes it in quotes.
        let text = String::from_utf8_lossy(named.as_bytes()).trim_matches('"').to_owned();
        if text.is_empty() || text.len() > NAME_BYTES {
            return Err(Problem::of_field("Idempotency-Key", format!("{} bytes; 1 to {NAME_BYTES}", text.len())));
        }
        let id = Uuid::parse_str(&text).unwrap_or_else(|_| id_of(&self.user, &text));
        Ok(Bytes::copy_from_slice(id.as_bytes()))
    }
}

/// Reads the parameters of a path and a query as the operation describes them.
pub(crate) fn parameters(operation: &'static Value, path: &[(String, String)], query: &str) -> Result<Value, Problem> {
    let known: Vec<&'static Value> = operation["parameters"].as_array().into_iter().flatten().map(resolved).collect();
    let of_path = path.iter().map(|(name, text)| ("path", name.clone(), text.clone()));
    let of_query = query.split('&').filter(|pair| !pair.is_empty()).map(|pair| {
        let (name, text) = pair.split_once('=').unwrap_or((pair, ""));
        let plain = |text: &str| decoded(&text.replace('+', " "));
        ("query", plain(name), plain(text))
    });
    let (mut found, mut faults) = (Map::new(), Vec::new());
    for (place, name, text) in of_path.chain(of_query) {
        let Some(parameter) = known.iter().copied().find(|it| it["in"] == place && it["name"] == name.as_str()) else {
            let names: Vec<&str> =
                known.iter().filter(|it| it["in"] == "query").filter_map(|it| it["name"].as_str()).collect();
            let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
            faults.push((name, format!("there is no such parameter here; there is {names}")));
            continue;
        };
        let value = typed(&parameter["schema"], text);
        // A list may be given in several parts.
        if let (Some(Value::Array(before)), Value::Array(more)) = (found.get_mut(&name), &value) {
            schema::check(&value, &parameter["schema"], &name, &mut faults);
            before.extend_from_slice(more);
            continue;
        }
        schema::check(&value, &parameter["schema"], &name, &mut faults);
        if found.insert(name.clone(), value).is_some() {
            faults.push((name, "it is given twice".to_owned()));
        }
    }
    if faults.is_empty() { Ok(Value::Object(found)) } else { Err(Problem::of_fields(faults)) }
}

/// Compares the headers that the operation describes with their schemas.
pub(crate) fn check_headers(operation: &'static Value, headers: &HeaderMap) -> Result<(), Problem> {
    let mut faults = Vec::new();
    for parameter in operation["parameters"].as_array().into_iter().flatten().map(resolved) {
        let name = parameter["name"].as_str().unwrap_or_default();
        if let Some(said) = headers.get(name).filter(|_| parameter["in"] == "header") {
            let text = Value::from(String::from_utf8_lossy(said.as_bytes()).into_owned());
            schema::check(&text, &parameter["schema"], name, &mut faults);
        }
    }
    if faults.is_empty() { Ok(()) } else { Err(Problem::of_fields(faults)) }
}

/// The text in the type that the schema wants, if it is of that type.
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

pub(crate) fn decoded(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

/// Reads the body and its text if the operation takes one; null otherwise.
pub(crate) async fn body(
    operation: &'static Value,
    headers: &HeaderMap,
    body: Body,
) -> Result<(Value, String), Problem> {
    let schema = &operation["requestBody"]["content"][JSON]["schema"];
    if schema.is_null() {
        return Ok((Value::Null, String::new()));
    }
    if operation["requestBody"]["required"] != true && http_body::Body::is_end_stream(&body) {
        return Ok((Value::Object(Map::new()), "{}".to_owned()));
    }
    check_kind(headers)?;
    let length = headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if let Some(length) = length.filter(|length| *length > BODY_BYTES as u64) {
        return Err(too_large(&format!("{length} bytes")));
    }
    let read = tokio::time::timeout(BODY_WITHIN, Limited::new(body, BODY_BYTES).collect()).await;
    let read = read.map_err(|_| {
        let what = format!("the body did not arrive within {} s", BODY_WITHIN.as_secs());
        Problem::new(StatusCode::REQUEST_TIMEOUT, reason::INVALID_ARGUMENT, what)
    })?;
    let read = read.map_err(|error| match error.is::<LengthLimitError>() {
        true => too_large(&format!("more than {BODY_BYTES} bytes")),
        false => Problem::of_request(format!("the body broke off: {error}")),
    })?;
    let bytes = read.to_bytes();
    let (mut value, text) = parsed(&bytes).map_err(|what| Problem::of_field("body", what))?;
    schema::make_integers(&mut value, schema);
    let mut faults = Vec::new();
    schema::check(&value, schema, "", &mut faults);
    if faults.is_empty() { Ok((value, text.to_owned())) } else { Err(Problem::of_fields(faults)) }
}

fn parsed(bytes: &[u8]) -> Result<(Value, &str), String> {
    let text = std::str::from_utf8(bytes).map_err(|error| {
        let at = error.valid_up_to();
        format!("byte {at} is {:#04x}; it takes JSON in UTF-8", bytes[at])
    })?;
    // Editors and shells of Windows begin a text with this mark.
    match text.trim_start_matches('\u{feff}').trim_end() {
        "" => Err("it is empty; it takes a JSON object".to_owned()),
        text if text.contains('\0') => Err("it has the byte 0, as UTF-16 does; it takes JSON in UTF-8".to_owned()),
        text => {
            serde_json::from_str(text).map(|value| (value, text)).map_err(|error| format!("it is no JSON: {error}"))
        }
    }
}

fn too_large(has: &str) -> Problem {
    let wrong = Problem::of_field("body", format!("it has {has}; at most {BODY_BYTES}"));
    Problem { status: StatusCode::PAYLOAD_TOO_LARGE, reason: reason::TOO_LARGE.name.to_owned(), ..wrong }
}

/// A page of another site can send a form or a plain text without asking, but no JSON.
fn check_kind(headers: &HeaderMap) -> Result<(), Problem> {
    let said = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let (kind, encoding) = (said(CONTENT_TYPE), said(CONTENT_ENCODING));
    let refused = |name: &str, has: &str, wanted: &str| {
        let wrong = Problem::of_field(name, format!("{has:?}; it takes {wanted}"));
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
    use serde_json::json;
    use tonic::codegen::http::HeaderValue;

    use super::*;
    use crate::document::operation;

    #[test]
    fn parameters_have_the_types_of_the_document() {
        let list = operation("/v1/jobs", "get");
        let read = parameters(list, &[], "limit=7&user=ann+lee&ended=True&page=queued-5%2D1").expect("they fit");
        assert_eq!(read, json!({ "limit": 7, "user": "ann lee", "ended": true, "page": "queued-5-1" }));
        let read = parameters(list, &[], "state=LOST,FAILED&label=a=1,2&state=RUNNING&label=b").expect("they fit");
        assert_eq!(read, json!({ "state": ["LOST", "FAILED", "RUNNING"], "label": ["a=1,2", "b"] }));
        let path = [("id".to_owned(), "17".to_owned())];
        assert_eq!(parameters(operation("/v1/jobs/{id}", "get"), &path, "").expect("it fits"), json!({ "id": 17 }));
        for (query, field, part) in [
            ("limit=5000", "limit", "5000; at most 1000"),
            ("limit=many", "limit", "\"many\"; it takes a value of type integer"),
            ("ended=1", "ended", "true or false"),
            ("state=DONE", "state[0]", "PENDING, STARTING"),
            ("colour=red", "colour", "there is ended, limit, page, order"),
            ("limit=1&limit=2", "limit", "twice"),
        ] {
            let problem = parameters(list, &[], query).expect_err(query);
            let [(its, what)] = problem.fields.as_slice() else { panic!("{problem:?}") };
            assert!(its == field && what.contains(part), "{problem:?}");
        }
    }

    #[test]
    fn another_encoding_is_named() {
        assert_eq!(parsed(b"\xef\xbb\xbf{}\r\n"), Ok((json!({}), "{}")));
        for (bytes, part) in [(&b"\"\xe4\""[..], "byte 1 is 0xe4"), (b"{\0}\0", "UTF-16"), (b" \n", "it is empty")] {
            assert!(parsed(bytes).is_err_and(|what| what.contains(part)), "{part}");
        }
    }

    #[tokio::test]
    async fn a_body_is_json_of_bounded_size() {
        let submit = operation("/v1/jobs", "post");
        let read = async |kind: &'static str, text: String| {
            let headers = [(CONTENT_TYPE, HeaderValue::from_static(kind))].into_iter().collect();
            body(submit, &headers, Body::new(http_body_util::Full::<Bytes>::from(text))).await
        };
        let job = json!({ "command": ["true"] });
        assert_eq!(read("application/json; charset=utf-8", job.to_string()).await.expect("it fits").0, job);
        for (kind, text, status) in [
            ("text/plain", job.to_string(), StatusCode::UNSUPPORTED_MEDIA_TYPE),
            (JSON, String::new(), StatusCode::BAD_REQUEST),
            (JSON, "[".repeat(100_000), StatusCode::BAD_REQUEST),
            (JSON, format!("{:?}", "x".repeat(BODY_BYTES)), StatusCode::PAYLOAD_TOO_LARGE),
        ] {
            assert_eq!(read(kind, text).await.expect_err("it is refused").status, status, "{kind}");
        }
    }
}
