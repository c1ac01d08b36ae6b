//! Why a request was refused, as JSON (RFC 9457).

use std::time::Duration;

use proto::Failure;
use proto::reason::{self, Reason};
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::codegen::http::header::{ALLOW, CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use tonic::codegen::http::{HeaderValue, Response, StatusCode};
use tonic::{Code, Status};
use tonic_types::StatusExt;

use crate::{advice, answer};

const KIND: &str = "application/problem+json";

/// A field, and what is wrong with its value.
pub(crate) type Fault = (String, String);

#[derive(Debug)]
pub(crate) struct Problem {
    pub(crate) status: StatusCode,
    pub(crate) reason: String,
    pub(crate) detail: String,
    pub(crate) fields: Vec<Fault>,
    pub(crate) retry_after: Option<Duration>,
    /// The methods that the path has, if it lacks this one. In a box, since each result has the size of a problem.
    pub(crate) allow: Option<Box<HeaderValue>>,
    /// In place of the advice of its reason.
    pub(crate) advice: Option<&'static str>,
}

impl Problem {
    pub(crate) fn new(status: StatusCode, reason: Reason, detail: impl Into<String>) -> Self {
        let (reason, detail) = (reason.name.to_owned(), detail.into());
        Self { status, reason, detail, fields: Vec::new(), retry_after: None, allow: None, advice: None }
    }

    pub(crate) fn of_request(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason::INVALID_ARGUMENT, detail)
    }

    pub(crate) fn of_fields(fields: Vec<Fault>) -> Self {
        let told: Vec<String> = fields.iter().map(|(field, what)| format!("{field}: {what}")).collect();
        Self { fields, ..Self::of_request(told.join("; ")) }
    }

    pub(crate) fn of_field(field: &str, what: impl Into<String>) -> Self {
        Self::of_fields(vec![(field.to_owned(), what.into())])
    }

    pub(crate) fn not_found(detail: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, reason::NOT_FOUND, detail)
    }

    /// A field names what is not there.
    pub(crate) fn missing(field: &str, what: impl Into<String>) -> Self {
        let reason = reason::NOT_FOUND.name.to_owned();
        Self { status: StatusCode::NOT_FOUND, reason, ..Self::of_field(field, what) }
            .advise("correct the field it names")
    }

    pub(crate) fn advise(self, advice: &'static str) -> Self {
        Self { advice: Some(advice), ..self }
    }

    /// With the fields of this body of which the cluster's text speaks: `weight is 0, must be 1 to 1000000; ...`.
    pub(crate) fn naming(mut self, body: &Value) -> Self {
        if self.fields.is_empty() {
            let clauses = self.detail.split("; ").filter_map(|clause| clause.split_once(' '));
            let given = clauses.filter(|(field, _)| body.get(field).is_some());
            self.fields = given.map(|(field, what)| (field.to_owned(), what.to_owned())).collect();
        }
        self
    }

    pub(crate) fn no_method(detail: String, allow: &str) -> Self {
        let allow = HeaderValue::from_str(allow).ok().map(Box::new);
        Self { allow, ..Self::new(StatusCode::METHOD_NOT_ALLOWED, reason::INVALID_ARGUMENT, detail) }
    }

    pub(crate) fn document(&self) -> Value {
        let fields = self.fields.iter().map(|(field, what)| json!({ "field": field, "detail": what }));
        json!({
            "status": self.status.as_u16(),
            "reason": self.reason,
            "detail": self.detail,
            "advice": self.advice.or_else(|| advice::of(self)),
            "fields": fields.collect::<Vec<_>>(),
            "retry_after_ms": self.retry_after.map(|after| after.as_millis() as u64),
        })
    }

    pub(crate) fn into_response(self) -> Response<Body> {
        let mut answer = answer::json(self.status, &self.document());
        let headers = answer.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static(KIND));
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(after) = self.retry_after {
            headers.insert(RETRY_AFTER, HeaderValue::from(after.as_secs().max(1)));
        }
        if let Some(allow) = self.allow {
            headers.insert(ALLOW, *allow);
        }
        answer
    }
}

impl From<Status> for Problem {
    fn from(status: Status) -> Self {
        let violations = status.get_details_bad_request().map(|wrong| wrong.field_violations).unwrap_or_default();
        let Failure { code, reason, message, retry_after, .. } = Failure::from(status);
        let detail = match reason == reason::REQUEST_MISMATCH.name {
            true => "this Idempotency-Key was used before, for another request".to_owned(),
            false => message,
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
    fn a_refusal_of_a_service_keeps_its_reason_and_fields() {
        let wrong = proto::error::invalid_fields(&[("nice".to_owned(), "90000; from -10000 to 10000".to_owned())]);
        let problem = Problem::from(wrong);
        assert_eq!((problem.status, problem.reason.as_str()), (StatusCode::BAD_REQUEST, "INVALID_ARGUMENT"));
        assert_eq!(problem.fields, [("nice".to_owned(), "90000; from -10000 to 10000".to_owned())]);
        let busy = proto::error::retry_later(reason::BUSY, "come again", Duration::from_millis(300));
        let answer = Problem::from(busy).into_response();
        assert_eq!(answer.status(), StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(answer.headers()[RETRY_AFTER], "1");
        let unknown = Problem::from(proto::error::refusal(reason::LOGIN_NEEDED, "no token")).into_response();
        assert!(unknown.headers().contains_key(WWW_AUTHENTICATE));
    }
}
