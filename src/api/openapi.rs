//! Generates `/api/openapi.json` from the route table and the handlers' types.

use super::auth::PUBLIC_PATHS;
use super::handler_schema::HandlerSchema;
use super::routes::{ApiRoute, RouteTable};
use super::v1;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use serde_json::{Map, Value, json};
use std::sync::LazyLock;
use trued_api_types::ErrorBody;
use utoipa::{PartialSchema, ToSchema};

/// The serialized document, built once per process.
static DOCUMENT: LazyLock<String> = LazyLock::new(|| document(&v1::routes()).to_string());

/// Error responses that any route may return. Every malformed request gets 400.
const ERROR_RESPONSES: [(&str, &str); 7] = [
    ("400", "Invalid request: `bad-request`"),
    ("401", "Authentication required: `unauthorized`"),
    ("403", "Permission denied: `forbidden`"),
    ("404", "Resource not found: `not-found`"),
    (
        "409",
        "The request conflicts with the current state (`refused`) or would put data at risk \
         (`unsafe`)",
    ),
    ("500", "Internal error: `failed`"),
    ("503", "Temporarily unavailable: `unavailable`"),
];

/// Routes outside `/api/v1`: path, summary and success content types.
const PROBE_ROUTES: [(&str, &str, &[&str]); 4] = [
    ("/livez", "Liveness probe; needs no authentication", &["text/plain"]),
    ("/readyz", "Readiness probe; needs no authentication", &["text/plain"]),
    ("/healthz", "Fleet health: 503 when data is at risk", &["text/plain"]),
    ("/metrics", "Prometheus metrics", &["application/openmetrics-text", "text/plain"]),
];

/// `GET /api/openapi.json`
pub async fn show() -> Response {
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str()).into_response()
}

/// Builds the document for the given routes.
fn document(routes: &RouteTable) -> Value {
    let mut schemas = Map::new();
    schemas.insert(ErrorBody::name().into_owned(), json!(ErrorBody::schema()));
    let mut paths: Map<String, Value> = PROBE_ROUTES.iter().map(probe_path_item).collect();
    for route in routes.all() {
        let described = (route.describe)();
        let path = paths.entry(format!("/api/v1{}", route.path)).or_insert_with(|| json!({}));
        path[route.method.to_lowercase()] = operation(route, &described);
        schemas.extend(described.schemas);
    }
    let known = schemas.clone();
    schemas.retain(|name, _| !is_primitive(name));
    let mut document = json!({
        "openapi": "3.1.0",
        "info": {
            "title": "trued",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Times are in milliseconds since the Unix epoch unless the field name says \
                 otherwise. Sizes are in bytes.",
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

fn operation(route: &ApiRoute, described: &HandlerSchema) -> Value {
    let mut operation = json!({
        "operationId": route.name(),
        "summary": route.summary,
        "description": format!("Requires the {} role.", route.required_role),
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
fn parameters(route: &ApiRoute, described: &HandlerSchema) -> Vec<Value> {
    let named =
        route.path.split('/').find_map(|segment| segment.strip_prefix('{')?.strip_suffix('}'));
    let in_path = named.map(
        |name| json!({ "name": name, "in": "path", "required": true, "schema": described.in_path }),
    );
    let query = &described.in_query;
    let required = |name: &str| {
        query["required"].as_array().is_some_and(|all| all.iter().any(|item| item == name))
    };
    let in_query = query["properties"].as_object().into_iter().flatten().map(|(name, schema)| {
        json!({ "name": name, "in": "query", "required": required(name), "schema": schema,
                "description": schema["description"] })
    });
    in_path.into_iter().chain(in_query).collect()
}

fn responses(response_schema: &Value) -> Value {
    let problem =
        json!({ "application/json": { "schema": { "$ref": "#/components/schemas/ApiError" } } });
    let problems = ERROR_RESPONSES.iter().map(|(status, description)| {
        ((*status).to_owned(), json!({ "description": description, "content": problem }))
    });
    let mut all: Map<String, Value> = problems.collect();
    let content = json!({ "application/json": { "schema": response_schema } });
    all.insert("200".to_owned(), json!({ "description": "Success", "content": content }));
    Value::Object(all)
}

fn probe_path_item((path, summary, content_types): &(&str, &str, &[&str])) -> (String, Value) {
    let text = json!({ "schema": { "type": "string" } });
    let content_types: Map<String, Value> =
        content_types.iter().map(|kind| ((*kind).to_owned(), text.clone())).collect();
    let success = json!({ "description": "OK", "content": content_types });
    let problem = json!({ "schema": { "$ref": "#/components/schemas/ApiError" } });
    let content = json!({ "text/plain": text, "application/json": problem });
    let failure = json!({ "description": "Failure, with a description", "content": content });
    let name = path.trim_start_matches('/');
    let mut operation = json!({
        "operationId": name, "summary": summary, "tags": ["health"],
        "responses": { "200": success, "401": failure, "500": failure, "503": failure },
    });
    if PUBLIC_PATHS.contains(path) {
        operation["security"] = json!([]);
    }
    ((*path).to_owned(), json!({ "get": operation }))
}

/// Whether a schema name denotes a primitive type, such as a number or string.
fn is_primitive(name: &str) -> bool {
    name.starts_with(|first: char| first.is_ascii_lowercase()) || matches!(name, "String" | "Value")
}

/// Replaces references to primitive schemas with the schemas themselves.
fn inline_primitives(value: &mut Value, known: &Map<String, Value>) {
    let named = value["$ref"].as_str().and_then(|path| path.strip_prefix("#/components/schemas/"));
    if let Some(schema) =
        named.filter(|name| is_primitive(name)).and_then(|name| known.get(name)).cloned()
    {
        let description = value.as_object_mut().and_then(|all| all.remove("description"));
        *value = schema;
        if let (Some(description), Some(all)) = (description, value.as_object_mut()) {
            all.insert("description".to_owned(), description);
        }
    }
    match value {
        Value::Array(all) => all.iter_mut().for_each(|item| inline_primitives(item, known)),
        Value::Object(all) => all.values_mut().for_each(|item| inline_primitives(item, known)),
        _ => {}
    }
}

#[cfg(test)]
mod tests;
