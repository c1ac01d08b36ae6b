//! An operation of the API: its axum handler, and the description derived from the handler's signature.

use axum::handler::Handler;
use axum::http::Method;
use axum::response::{NoContent, Response};
use axum::routing::{MethodRouter, on};
use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Value, json};

use super::schemas::{self, Components, SchemaFn};
use crate::extract::{Context, JsonBody, Params};
use crate::problem::Problem;
use crate::response::{Created, JSON, Json};
use crate::sse;
use crate::validation::Rules;

pub(crate) struct Operation {
    pub(crate) id: &'static str,
    pub(crate) method: Method,
    pub(crate) handler: MethodRouter,
    pub(crate) rules: Rules,
    /// The OpenAPI operation object, without the parts that are derived from types.
    spec: Value,
    request: Option<SchemaFn>,
    response: Option<SchemaFn>,
    event: Option<SchemaFn>,
}

impl Operation {
    pub(crate) fn new<H, T: 'static, Args>(method: Method, path: &'static str, id: &'static str, handler: H) -> Self
    where
        H: Handler<T, ()> + Signature<Args>,
    {
        let handler = on(method.clone().try_into().expect("a standard method"), handler);
        let rules = Rules { path, ..Rules::default() };
        H::describe(Self { id, method, handler, rules, spec: Value::Null, request: None, response: None, event: None })
    }

    pub(crate) fn summary(mut self, text: &str) -> Self {
        self.spec["summary"] = text.into();
        self
    }

    pub(crate) fn description(mut self, text: &str) -> Self {
        self.spec["description"] = text.into();
        self
    }

    pub(crate) fn header(mut self, name: &str, schema: Value, description: &str) -> Self {
        self.rules
            .parameters
            .push(json!({ "name": name, "in": "header", "schema": schema, "description": description }));
        self
    }

    /// Accepts `Ares-User`.
    pub(crate) fn with_user(self) -> Self {
        let description =
            "The user name, which an open cluster trusts. A secure cluster uses the caller's credentials instead";
        self.header("Ares-User", json!({ "type": "string", "maxLength": 64 }), description)
    }

    /// Accepts `Idempotency-Key` and `Ares-User`.
    pub(crate) fn idempotent(self) -> Self {
        let description = "Requests with the same key take effect only once within a day, on any replica";
        let schema = json!({ "type": "string", "minLength": 1, "maxLength": proto::named::NAME_BYTES });
        self.header("Idempotency-Key", schema, description).with_user()
    }

    pub(crate) fn optional_body(mut self) -> Self {
        self.rules.is_body_optional = true;
        self
    }

    /// For an operation that once ignored its body: reads only this field of it, if it has one.
    pub(crate) fn optional_field(mut self, name: &'static str) -> Self {
        self.rules.only_field = Some(name);
        self.optional_body()
    }

    pub(crate) fn status(mut self, status: u16, description: &str) -> Self {
        self.spec["responses"][status.to_string()]["description"] = description.into();
        self
    }

    /// A media type of a handler that returns a plain `Response`.
    pub(crate) fn produces(mut self, media_type: &str) -> Self {
        self.spec["responses"]["200"]["content"][media_type]["schema"] = match media_type {
            JSON => json!({ "type": "object" }),
            "application/octet-stream" => json!({ "type": "string", "format": "binary" }),
            _ => json!({ "type": "string" }),
        };
        self
    }

    /// Produces server-sent events whose data is a `T`.
    pub(crate) fn events<T: JsonSchema>(self) -> Self {
        Self { event: Some(SchemaGenerator::subschema_for::<T>), ..self }.produces(sse::MEDIA_TYPE)
    }

    /// A response header with an integer value.
    pub(crate) fn response_header(mut self, name: &str, description: &str) -> Self {
        self.spec["responses"]["200"]["headers"][name] =
            json!({ "schema": { "type": "integer" }, "description": description });
        self
    }

    pub(super) fn to_openapi(&self, components: &mut Components) -> Value {
        let mut spec = self.spec.clone();
        spec["operationId"] = self.id.into();
        if !self.rules.parameters.is_empty() {
            spec["parameters"] = self.rules.parameters.clone().into();
        }
        if let Some(schema) = self.request {
            spec["requestBody"]["required"] = (!self.rules.is_body_optional).into();
            spec["requestBody"]["content"][JSON]["schema"] = schema(&mut components.requests).into();
        }
        if let (Some(schema), Some(responses)) = (self.response, spec["responses"].as_object_mut()) {
            for response in responses.values_mut() {
                response["content"][JSON]["schema"] = schema(&mut components.responses).into();
            }
        }
        // OpenAPI 3.1 cannot attach a schema to events, so it only appears among the components.
        if let Some(schema) = self.event {
            schema(&mut components.responses);
        }
        spec["responses"]["default"]["$ref"] = "#/components/responses/Refused".into();
        spec
    }
}

/// An argument or a result of a handler.
pub(crate) trait Describe {
    fn describe(operation: Operation) -> Operation;
}

impl Describe for Context {
    fn describe(operation: Operation) -> Operation {
        operation
    }
}

impl<T: JsonSchema> Describe for Params<T> {
    fn describe(mut operation: Operation) -> Operation {
        operation.rules.parameters = schemas::parameters(SchemaGenerator::subschema_for::<T>, operation.rules.path);
        operation
    }
}

impl<T: JsonSchema> Describe for JsonBody<T> {
    fn describe(mut operation: Operation) -> Operation {
        operation.request = Some(SchemaGenerator::subschema_for::<T>);
        operation.rules.body = operation.request.map(schemas::body);
        operation
    }
}

impl<T: JsonSchema> Describe for Json<T> {
    fn describe(mut operation: Operation) -> Operation {
        operation.response = Some(SchemaGenerator::subschema_for::<T>);
        operation.status(200, "Done")
    }
}

impl<T: JsonSchema> Describe for Created<T> {
    fn describe(operation: Operation) -> Operation {
        Json::<T>::describe(operation).status(200, "Already existed").status(201, "Created")
    }
}

impl Describe for axum::body::Body {
    fn describe(mut operation: Operation) -> Operation {
        operation.rules.is_body_binary = true;
        operation.spec["requestBody"]["content"]["application/octet-stream"]["schema"] =
            json!({ "type": "string", "format": "binary" });
        operation
    }
}

impl Describe for NoContent {
    fn describe(operation: Operation) -> Operation {
        operation.status(204, "Done")
    }
}

impl Describe for Response {
    fn describe(operation: Operation) -> Operation {
        operation.status(200, "Done")
    }
}

/// A handler whose arguments and result all implement [`Describe`].
pub(crate) trait Signature<Args> {
    fn describe(operation: Operation) -> Operation;
}

macro_rules! impl_signature {
    ($($argument:ident),*) => {
        impl<F, Fut, R: Describe, $($argument: Describe),*> Signature<($($argument,)*)> for F
        where
            F: FnOnce($($argument),*) -> Fut,
            Fut: Future<Output = Result<R, Problem>>,
        {
            fn describe(operation: Operation) -> Operation {
                $(let operation = $argument::describe(operation);)*
                R::describe(operation)
            }
        }
    };
}

impl_signature!();
impl_signature!(A);
impl_signature!(A, B);
impl_signature!(A, B, C);
