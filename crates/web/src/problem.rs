//! Error responses (RFC 9457).

use std::fmt;
use std::time::Duration;

use api_model::view::to_json;
use axum::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use proto::Failure;
use proto::reason::{self, Reason};
use schemars::JsonSchema;
use serde::Serialize;
use serde_json::Value;
use tonic::{Code, Status};
use tonic_types::StatusExt;
use vocabulary::Cause;

use crate::response;

pub(crate) const PROBLEM_JSON: &str = "application/problem+json";

/// A field, and what is wrong with its value.
pub(crate) type FieldError = (String, String);

#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) reason: String,
    pub(crate) detail: String,
    pub(crate) fields: Vec<FieldError>,
    pub(crate) retry_after: Option<Duration>,
    /// The `Allow` header of a 405. Boxed to keep every `Result` small.
    pub(crate) allow: Option<Box<HeaderValue>>,
    /// Overrides the reason's default advice.
    pub(crate) advice: Option<&'static str>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, reason: Reason, detail: impl Into<String>) -> Self {
        let (reason, detail) = (reason.name.to_owned(), detail.into());
        Self { status, reason, detail, fields: Vec::new(), retry_after: None, allow: None, advice: None }
    }

    pub(crate) fn bad_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason::INVALID_ARGUMENT, detail)
    }

    pub(crate) fn invalid_fields(fields: Vec<FieldError>) -> Self {
        let messages: Vec<String> = fields.iter().map(|(field, what)| format!("{field}: {what}")).collect();
        Self { fields, ..Self::bad_request(messages.join("; ")) }
    }

    pub(crate) fn invalid_field(field: &str, what: impl Into<String>) -> Self {
        Self::invalid_fields(vec![(field.to_owned(), what.into())])
    }

    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, reason::NOT_FOUND, detail)
    }

    pub(crate) fn no_route(path: &str) -> Self {
        Self::not_found(format!("there is no {path}")).with_advice("/docs lists the endpoints")
    }

    /// A field refers to something that does not exist.
    pub(crate) fn missing(field: &str, what: impl Into<String>) -> Self {
        let reason = reason::NOT_FOUND.name.to_owned();
        Self { status: StatusCode::NOT_FOUND, reason, ..Self::invalid_field(field, what) }
            .with_advice("correct the invalid field")
    }

    pub(crate) fn with_advice(self, advice: &'static str) -> Self {
        Self { advice: Some(advice), ..self }
    }

    /// Adds the body's fields that the cluster's message names, as in `weight is 0, must be 1 to 1000000; ...`.
    pub(crate) fn with_fields_of(mut self, body: &Value) -> Self {
        if self.fields.is_empty() {
            let clauses = self.detail.split("; ").filter_map(|clause| clause.split_once(' '));
            let given = clauses.filter(|(field, _)| body.get(field).is_some());
            self.fields = given.map(|(field, what)| (field.to_owned(), what.to_owned())).collect();
        }
        self
    }

    pub(crate) fn method_not_allowed(detail: String, allow: &str) -> Self {
        let allow = HeaderValue::from_str(allow).ok().map(Box::new);
        Self { allow, ..Self::new(StatusCode::METHOD_NOT_ALLOWED, reason::INVALID_ARGUMENT, detail) }
    }

    pub(crate) fn document(&self) -> Value {
        to_json(ProblemDetails {
            status: self.status.as_u16(),
            reason: self.reason.clone(),
            detail: self.detail.clone(),
            advice: self.advice.or_else(|| default_advice(self)),
            fields: self.fields.iter().cloned().map(|(field, detail)| InvalidField { field, detail }).collect(),
            retry_after_ms: self.retry_after.map(|after| after.as_millis() as u64),
        })
    }
}

/// Why a request was refused (RFC 9457).
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Problem")]
pub(super) struct ProblemDetails {
    /// The HTTP status.
    status: u16,
    /// A stable code: see docs/reference/cli.md#reasons.
    reason: String,
    /// What is wrong, with the value and the limit.
    detail: String,
    /// What to do.
    advice: Option<&'static str>,
    /// The invalid fields.
    fields: Vec<InvalidField>,
    /// Retrying after this delay may succeed.
    retry_after_ms: Option<u64>,
}

#[derive(Serialize, JsonSchema)]
#[schemars(inline)]
pub(super) struct InvalidField {
    field: String,
    detail: String,
}

/// Replaces the reasons' own advice, which is written for the command line.
const HTTP_ADVICE: [(Reason, &str); 13] = [
    (reason::NOT_FOUND, "GET /v1/jobs?ended=true lists jobs, and GET /v1/nodes lists nodes"),
    (reason::ALREADY_ENDED, "GET /v1/jobs/ID shows how it ended; POST /v1/jobs/ID/resubmit runs it again"),
    (reason::CONFLICT, "GET the resource's current state, then adjust the request"),
    (reason::NOT_OWNER, "ask its owner or an operator; in an open cluster, the Ares-User header sets the user"),
    (reason::OUTCOME_UNKNOWN, "retry with the same Idempotency-Key; the request takes effect only once"),
    (reason::BUSY, "wait for the Retry-After delay, then retry with the same Idempotency-Key"),
    (reason::IMAGE_BEHIND, "the disk cannot keep up: wait for the Retry-After delay"),
    (reason::REQUEST_MISMATCH, "use a new Idempotency-Key for each distinct request"),
    (reason::TENANT_UNKNOWN, "choose a tenant from GET /v1/tenants, or create one with PUT /v1/tenants/NAME"),
    (reason::PRIORITY_UNKNOWN, "choose a class from GET /v1/priorities"),
    (reason::RESERVATION_UNKNOWN, "choose a reservation from GET /v1/reservations"),
    (reason::DEPENDENCY_UNKNOWN, "refer to existing jobs: GET /v1/jobs?ended=true lists them"),
    (reason::DEADLINE_TOO_SOON, "use a later deadline, an earlier begin or reservation, or a shorter limit_ms"),
];

fn default_advice(problem: &Problem) -> Option<&'static str> {
    if problem.status == StatusCode::METHOD_NOT_ALLOWED {
        return Some(
            "use a method from the Allow header; POST /v1/jobs/ID/cancel cancels a job, and POST /v1/jobs/ID/update \
             changes one",
        );
    }
    let own = HTTP_ADVICE.iter().find(|(reason, _)| reason.name == problem.reason).map(|(_, advice)| *advice);
    own.or_else(|| reason::find(&problem.reason).map(|reason| reason.advice))
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response = response::json(self.status, &self.document());
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(PROBLEM_JSON));
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(after) = self.retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from(after.as_secs().max(1)));
        }
        if let Some(allow) = self.allow {
            headers.insert(ALLOW, *allow);
        }
        response
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let violations = status.get_details_bad_request().map(|wrong| wrong.field_violations).unwrap_or_default();
        let metadata = proto::error::metadata(&status);
        let Failure { code, reason, message, retry_after, .. } = Failure::from(status);
        let cause = metadata.as_ref().and_then(Cause::from_metadata);
        let detail = match cause {
            Some(Cause::DeadlineTooSoon { deadline_ms, start_ms, limit_ms }) => {
                let [deadline, start] = [deadline_ms, start_ms].map(api_model::view::time);
                let limit = if limit_ms == 0 { String::new() } else { format!(" and may run {limit_ms} ms") };
                format!("deadline_wall_ms is {deadline}; the job starts at {start} at the earliest{limit}")
            }
            _ if reason == reason::REQUEST_MISMATCH.name => {
                "this Idempotency-Key was already used for a different request".to_owned()
            }
            _ => message,
        };
        Self {
            status: status_of(code),
            reason: if reason.is_empty() { "INTERNAL".to_owned() } else { reason },
            detail,
            fields: violations.into_iter().map(|wrong| (wrong.field, wrong.description)).collect(),
            retry_after,
            allow: None,
            advice: None,
        }
    }
}

fn status_of(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::FailedPrecondition | Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::OutOfRange => StatusCode::GONE,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => StatusCode::SERVICE_UNAVAILABLE,
        Code::Ok | Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grpc_error_keeps_its_reason_and_fields_as_an_http_problem() {
        let wrong = proto::error::invalid_fields(&[("nice".to_owned(), "90000; from -10000 to 10000".to_owned())]);
        let problem = Problem::from(wrong);
        assert_eq!((problem.status, problem.reason.as_str()), (StatusCode::BAD_REQUEST, "INVALID_ARGUMENT"));
        assert_eq!(problem.fields, [("nice".to_owned(), "90000; from -10000 to 10000".to_owned())]);
        let busy = proto::error::retry_later(reason::BUSY, "come again", Duration::from_millis(300));
        let response = Problem::from(busy).into_response();
        assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(response.headers()[RETRY_AFTER], "1");
        let unknown = Problem::from(proto::error::refusal(reason::LOGIN_NEEDED, "no token")).into_response();
        assert!(unknown.headers().contains_key(WWW_AUTHENTICATE));
    }
}
