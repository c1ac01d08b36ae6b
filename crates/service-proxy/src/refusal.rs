//! The proxy's own responses, in the error format of OpenAI's API.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use proto::{Failure, reason};
use serde_json::json;
use tonic::{Code, Status};

#[derive(Clone, Debug)]
pub struct Refusal {
    status: StatusCode,
    code: String,
    message: String,
}

impl Refusal {
    /// No instance has received the request.
    pub fn unavailable(code: &str, message: String) -> Self {
        Self { status: StatusCode::SERVICE_UNAVAILABLE, code: code.to_owned(), message }
    }

    /// The instance may have received the request.
    pub(crate) fn bad_gateway(job: u64, error: &str) -> Self {
        let message = format!("job {job} sent no valid response: {error}");
        Self { status: StatusCode::BAD_GATEWAY, code: "INSTANCE_FAILED".to_owned(), message }
    }

    pub(crate) fn into_response(self) -> Response<Full<Bytes>> {
        let (kind, header) = match self.status {
            StatusCode::UNAUTHORIZED => ("authentication_error", Some((WWW_AUTHENTICATE, "Bearer"))),
            StatusCode::FORBIDDEN => ("permission_error", None),
            StatusCode::TOO_MANY_REQUESTS => ("rate_limit_error", Some((RETRY_AFTER, "1"))),
            StatusCode::SERVICE_UNAVAILABLE => ("server_error", Some((RETRY_AFTER, "5"))),
            StatusCode::BAD_GATEWAY => ("server_error", None),
            _ => ("invalid_request_error", None),
        };
        let body = json!({"error": {"message": self.message, "type": kind, "param": null, "code": self.code}});
        let mut response = Response::new(Full::from(format!("{body}\n")));
        *response.status_mut() = self.status;
        for (name, value) in header.into_iter().chain([(CONTENT_TYPE, "application/json")]) {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        response
    }
}

impl From<Status> for Refusal {
    fn from(status: Status) -> Self {
        let failure = Failure::from(status);
        let status = match failure.code {
            _ if failure.reason == reason::TLS_NEEDED.name => StatusCode::FORBIDDEN,
            Code::InvalidArgument => StatusCode::BAD_REQUEST,
            Code::Unauthenticated => StatusCode::UNAUTHORIZED,
            Code::PermissionDenied => StatusCode::FORBIDDEN,
            Code::NotFound => StatusCode::NOT_FOUND,
            Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
            _ => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self { status, code: failure.reason, message: failure.message }
    }
}
