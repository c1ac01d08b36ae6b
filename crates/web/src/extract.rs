//! The arguments of handlers. They are read from a request that has passed validation.

use axum::extract::FromRequestParts;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use bytes::Bytes;
use proto::client;
use proto::named::{NAME_BYTES, id_of};
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use uuid::Uuid;

use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::AppState;

/// The caller of a request, and the replica that serves it.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) rpc: RpcClient,
    pub(crate) state: AppState,
    pub(crate) headers: HeaderMap,
    /// The authenticated user, or else the stated one.
    pub(crate) user: String,
    /// The replica as the caller addresses it.
    pub(crate) base_url: String,
    pub(crate) openapi: &'static Value,
}

impl Context {
    /// The id of the change that the request asks for.
    pub(crate) fn request_id(&self) -> Result<Bytes, Problem> {
        let Some(named) = self.headers.get("idempotency-key") else { return Ok(client::request_id()) };
        // The draft standard puts the key in quotes.
        let text = String::from_utf8_lossy(named.as_bytes()).trim_matches('"').to_owned();
        if text.is_empty() || text.len() > NAME_BYTES {
            return Err(Problem::invalid_field("Idempotency-Key", format!("{} bytes; 1 to {NAME_BYTES}", text.len())));
        }
        let id = Uuid::parse_str(&text).unwrap_or_else(|_| id_of(&self.user, &text));
        Ok(Bytes::copy_from_slice(id.as_bytes()))
    }
}

impl<S: Sync> FromRequestParts<S> for Context {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        Ok(take(parts))
    }
}

#[derive(Clone)]
pub(crate) struct RawParams(pub(crate) Value);

/// A field is a path parameter if the route's path names it, and otherwise a query parameter.
pub(crate) struct Params<T>(pub(crate) T);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for Params<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let RawParams(params) = take(parts);
        T::deserialize(&params).map(Self).map_err(|error| Problem::bad_request(error.to_string()))
    }
}

/// A body as it was sent.
#[derive(Clone, Debug)]
pub(crate) struct RawBody {
    pub(crate) json: Value,
    /// For values that parsing would alter, such as long integers.
    pub(crate) text: String,
}

pub(crate) struct JsonBody<T>(pub(crate) T, pub(crate) RawBody);

impl<S: Sync, T: DeserializeOwned> FromRequestParts<S> for JsonBody<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let raw: RawBody = take(parts);
        let body = T::deserialize(&raw.json).map_err(|error| Problem::invalid_field("body", error.to_string()))?;
        Ok(Self(body, raw))
    }
}

fn take<T: Send + Sync + 'static>(parts: &mut Parts) -> T {
    parts.extensions.remove().expect("the router inserts each argument of a handler")
}

/// A body field that may be omitted (`None`) or cleared with null (`Some(None)`). A plain `Option` refuses null.
#[derive(Clone, Default, Deserialize, JsonSchema)]
#[serde(from = "Option<T>")]
#[schemars(inline, description = "", extend("nullable" = true))]
pub(crate) struct Nullable<T>(pub(crate) Option<Option<T>>);

impl<T> From<Option<T>> for Nullable<T> {
    fn from(value: Option<T>) -> Self {
        Self(Some(value))
    }
}

impl Nullable<String> {
    /// The RPCs clear a name with the empty string.
    pub(crate) fn null_as_empty(self) -> Option<String> {
        self.0.map(Option::unwrap_or_default)
    }
}
