//! Generates `/api/openapi.json` from the declarations of the operations.

use super::auth::PUBLIC_PATHS;
use super::dispatch;
use super::endpoint::{Endpoint, OperationSchemas};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;
use trued_api_types::ErrorBody;
use trued_api_types::operation::{BASE_PATH, Route};
use utoipa::{PartialSchema, ToSchema};

/// The serialized document, built once per process.
static DOCUMENT: LazyLock<String> = LazyLock::new(|| document(&dispatch::endpoints()).to_string());

/// Error responses that any route may return. Every malformed request gets 400.
const ERROR_RESPONSES: [(&str, &str); 7] = [
    ("400", "Invalid request: `bad-request`"),
    ("401", "Authentication required: `unauthorized`"),
    ("403", "Permission denied: `forbidden` or `needs-admin`"),
    ("404", "Resource not found: `not-found`"),
    (
        "409",
        "The request conflicts with the current state (`refused`) or would put data at risk \
         (`unsafe`)",
    ),
    ("500", "Internal error: `failed`"),
    ("503", "Temporarily unavailable: `unavailable`"),
];

/// A route outside `/api/v1`.
struct ProbeRoute {
    path: &'static str,
    summary: &'static str,
    /// The content types of a successful response.
    content_types: &'static [&'static str],
}

const PROBE_ROUTES: [ProbeRoute; 4] = [
    ProbeRoute {
        path: "/livez",
        summary: "Liveness probe; needs no authentication",
        content_types: &["text/plain"],
    },
    ProbeRoute {
        path: "/readyz",
        summary: "Readiness probe; needs no authentication",
        content_types: &["text/plain"],
    },
    ProbeRoute {
        path: "/healthz",
        summary: "Fleet health: 503 when data is at risk",
        content_types: &["text/plain"],
    },
    ProbeRoute {
        path: "/metrics",
        summary: "Prometheus metrics",
        content_types: &["application/openmetrics-text", "text/plain"],
    },
];

/// `GET /api/openapi.json`
pub async fn show() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str()).into_response()
}

fn document(endpoints: &[Endpoint]) -> Value {
    let mut schemas = Map::new();
    schemas.insert(ErrorBody::name().into_owned(), json!(ErrorBody::schema()));
    let mut paths: Map<String, Value> = PROBE_ROUTES.iter().map(probe_path_item).collect();
    for endpoint in endpoints {
        let route = &endpoint.route;
        let described = (endpoint.schemas)();
        let path = paths.entry(format!("{BASE_PATH}{}", route.path)).or_insert_with(|| json!({}));
        path[route.method.as_str().to_lowercase()] = operation(route, &described);
        schemas.extend(described.named);
    }

    let known = schemas.clone();
    schemas.retain(|name, _| !is_primitive(name));
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "trued",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Times are in milliseconds since the Unix epoch unless the field name \
                            says otherwise. Sizes are in bytes.",
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
        "security": [{ "token": [] }],
    });
    inline_primitives(&mut document, &known);
    document
}

fn operation(route: &Route, described: &OperationSchemas) -> Value {
    let mut operation = json!({
        "operationId": route.id,
        "summary": route.summary,
        "description": format!("Requires the {} role.", route.role),
        "tags": [route.path.split('/').nth(1).unwrap_or_default()],
        "parameters": parameters(route, described),
        "responses": responses(&described.response),
    });
    if !described.body.is_null() {
        operation["requestBody"] = json!({ "required": true, "content": described.body });
    }
    operation
}

/// Returns the path parameter, if any, and the query parameters.
fn parameters(route: &Route, described: &OperationSchemas) -> Vec<Value> {
    let mut parameters = Vec::new();
    let path_parameter =
        route.path.split('/').find_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    if let Some(name) = path_parameter {
        let schema = &described.in_path;
        parameters.push(json!({ "name": name, "in": "path", "required": true, "schema": schema }));
    }

    let query = &described.in_query;
    let required = |name: &str| {
        query["required"].as_array().is_some_and(|names| names.iter().any(|item| item == name))
    };
    for (name, schema) in query["properties"].as_object().into_iter().flatten() {
        // An optional `$ref` is a choice between null and the reference, which has the description.
        let choices = schema["oneOf"].as_array().into_iter().flatten();
        let description =
            std::iter::once(schema).chain(choices).find_map(|part| part.get("description"));
        parameters.push(json!({
            "name": name,
            "in": "query",
            "required": required(name),
            "schema": schema,
            "description": description,
        }));
    }
    parameters
}

fn responses(response_schema: &Value) -> Value {
    let problem =
        json!({ "application/json": { "schema": { "$ref": "#/components/schemas/ApiError" } } });
    let mut responses = Map::new();
    for (status, description) in ERROR_RESPONSES {
        let response = json!({ "description": description, "content": problem });
        responses.insert(status.to_owned(), response);
    }

    let content = json!({ "application/json": { "schema": response_schema } });
    responses.insert("200".to_owned(), json!({ "description": "Success", "content": content }));
    Value::Object(responses)
}

fn probe_path_item(route: &ProbeRoute) -> (String, Value) {
    let ProbeRoute { path, summary, content_types } = route;
    let text = json!({ "schema": { "type": "string" } });
    let content_types: Map<String, Value> =
        content_types.iter().map(|kind| ((*kind).to_owned(), text.clone())).collect();
    let success = json!({ "description": "OK", "content": content_types });

    let problem = json!({ "schema": { "$ref": "#/components/schemas/ApiError" } });
    let content = json!({ "text/plain": text, "application/json": problem });
    let failure = json!({ "description": "Failure, with a description", "content": content });

    let name = path.trim_start_matches('/');
    let mut operation = json!({
        "operationId": name,
        "summary": summary,
        "tags": ["health"],
        "responses": { "200": success, "401": failure, "500": failure, "503": failure },
    });
    if PUBLIC_PATHS.contains(path) {
        operation["security"] = json!([]);
    } else {
        // The empty requirement makes the token optional.
        operation["security"] = json!([{ "token": [] }, {}]);
        operation["description"] = json!("Requires a token, unless the request is local.");
    }
    ((*path).to_owned(), json!({ "get": operation }))
}

/// Whether a schema name denotes a primitive type, such as a number or string. Times and sizes are
/// plain integers in JSON, so generated clients need no types for them.
fn is_primitive(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase())
        || matches!(name, "String" | "Value" | "Timestamp" | "Millis" | "ByteSize")
}

/// Replaces references to primitive schemas with the schemas themselves.
fn inline_primitives(value: &mut Value, known: &Map<String, Value>) {
    let target = value["$ref"].as_str().and_then(|path| path.strip_prefix("#/components/schemas/"));
    let primitive = target.filter(|name| is_primitive(name)).and_then(|name| known.get(name));
    if let Some(schema) = primitive.cloned() {
        // The reference describes the field, whereas the schema describes only its type.
        let description = value.as_object_mut().and_then(|fields| fields.remove("description"));
        *value = schema;
        if let (Some(description), Some(fields)) = (description, value.as_object_mut()) {
            fields.insert("description".to_owned(), description);
        }
    }

    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| inline_primitives(item, known)),
        Value::Object(map) => map.values_mut().for_each(|item| inline_primitives(item, known)),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
