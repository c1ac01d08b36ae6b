//! Answers, in one piece or streamed.

use futures::{Stream, TryStreamExt, future};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use serde_json::Value;
use tonic::body::Body;
use tonic::codegen::Bytes;
use tonic::codegen::http::header::{CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use tonic::codegen::http::{HeaderValue, Response, StatusCode};

use crate::problem::Problem;

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// An answer of this content type.
pub(crate) fn text(status: StatusCode, kind: &'static str, text: String) -> Response<Body> {
    of_body(status, kind, Body::new(Full::<Bytes>::from(text)))
}

pub(crate) fn json(status: StatusCode, document: &Value) -> Response<Body> {
    text(status, JSON, format!("{document}\n"))
}

/// For a change that has nothing to tell.
pub(crate) fn done() -> Response<Body> {
    let mut done = Response::new(Body::empty());
    *done.status_mut() = StatusCode::NO_CONTENT;
    done
}

/// An answer that is sent as it comes. A problem breaks it off, so that no reader takes a part for the whole.
pub(crate) fn streamed(
    kind: &'static str,
    data: impl Stream<Item = Result<Bytes, Problem>> + Send + 'static,
) -> Response<Body> {
    let data = data.try_filter(|bytes| future::ready(!bytes.is_empty()));
    let frames = data.map_ok(Frame::data).map_err(|problem| tonic::Status::unavailable(problem.detail));
    let mut response = of_body(StatusCode::OK, kind, Body::new(StreamBody::new(frames)));
    // nginx buffers responses without this.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// An answer that nothing keeps, and no browser takes for a page.
pub(crate) fn of_body(status: StatusCode, kind: &'static str, body: Body) -> Response<Body> {
    let mut answer = Response::new(body);
    *answer.status_mut() = status;
    let headers = [(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    answer.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    answer
}
