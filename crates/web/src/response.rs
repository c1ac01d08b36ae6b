//! Responses, buffered or streamed.

use std::fmt::Display;

use api_model::view::to_json;
use axum::body::Body;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, LOCATION, X_CONTENT_TYPE_OPTIONS};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, TryStreamExt, future};
use serde::Serialize;
use serde_json::Value;

pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain; charset=utf-8";

/// 200 with a JSON body.
pub(crate) struct Json<T>(pub(crate) T);

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        json(StatusCode::OK, &to_json(self.0))
    }
}

/// 201 with a JSON body, or 200 if nothing new was created.
pub(crate) struct Created<T> {
    pub(crate) is_new: bool,
    pub(crate) location: Option<String>,
    pub(crate) body: T,
}

impl<T: Serialize> IntoResponse for Created<T> {
    fn into_response(self) -> Response {
        let status = if self.is_new { StatusCode::CREATED } else { StatusCode::OK };
        (self.location.map(|location| [(LOCATION, location)]), json(status, &to_json(self.body))).into_response()
    }
}

pub(crate) fn text(status: StatusCode, media_type: &'static str, text: String) -> Response {
    new(status, media_type, text.into())
}

pub(crate) fn json(status: StatusCode, document: &Value) -> Response {
    text(status, JSON, format!("{document}\n"))
}

/// An error aborts the stream, so that no client takes a part for the whole.
pub(crate) fn streamed<E: Display>(
    media_type: &'static str,
    data: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> Response {
    let data = data.map_err(|error| tonic::Status::unavailable(error.to_string()));
    let body = Body::from_stream(data.try_filter(|bytes| future::ready(!bytes.is_empty())));
    // nginx buffers responses without this header.
    ([("x-accel-buffering", "no")], new(StatusCode::OK, media_type, body)).into_response()
}

/// A response that is neither cached nor sniffed.
pub(crate) fn new(status: StatusCode, media_type: &'static str, body: Body) -> Response {
    let headers = [(CONTENT_TYPE, media_type), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    (status, headers, body).into_response()
}
