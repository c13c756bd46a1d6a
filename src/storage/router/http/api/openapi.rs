//! Generates `/api/v3/openapi.json` from the table of routes.

use axum::http::{Method, StatusCode};
use bytes::Bytes;
use serde_json::{Value, json};

use super::BASE_PATH;
use super::errors::ErrorBody;
use super::inputs::IDEMPOTENCY_KEY;
use super::reply::{self, JSON_TYPE, Reply};
use super::routes::{Action, Payload, Route};
use super::schemas::{Schemas, one};

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(Method::GET, "/openapi.json", Action::ShowDocument)
            .named("get_openapi", "Get this document")
            .responds(200, Payload::Json(|_| json!({ "type": "object" }))),
    ]
}

pub(super) fn show(document: &Bytes) -> Reply {
    reply::buffered(StatusCode::OK, JSON_TYPE, document.clone())
}

pub(super) fn document(routes: &[Route]) -> Value {
    let mut schemas = Schemas::new();
    let mut paths = json!({});
    for route in routes {
        let method = route.request.method.as_str().to_lowercase();
        paths[format!("{BASE_PATH}{}", route.path)][method] = operation(route, &mut schemas);
    }
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "trued content API",
            "version": env!("CARGO_PKG_VERSION"),
            "description": "Reads and writes the files, commits and refs of repositories.",
            "license": { "name": "MIT OR Apache-2.0", "identifier": "MIT OR Apache-2.0" },
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {
                "token": { "type": "http", "scheme": "bearer" },
                "password": { "type": "http", "scheme": "basic" },
            },
        },
        "security": [{ "token": [] }, { "password": [] }],
    })
}

fn operation(route: &Route, schemas: &mut Schemas) -> Value {
    let mut operation = json!({
        "operationId": route.request.id,
        "summary": route.summary,
        "parameters": parameters(route),
        "responses": responses(route, schemas),
    });
    if let Some(describe) = route.body {
        let content = json!({ "application/json": { "schema": describe(schemas) } });
        operation["requestBody"] = json!({ "required": true, "content": content });
    }
    match route.action {
        Action::ShowRoot | Action::ShowDocument => operation["security"] = json!([]),
        Action::ShowOwner => {
            operation["security"] = json!([{}, { "token": [] }, { "password": [] }]);
        }
        _ => {}
    }
    operation
}

fn parameters(route: &Route) -> Vec<Value> {
    let parameter = |name: &str, place: &str| {
        let schema = match name {
            "page" | "per_page" | "context" | "max_matches" => json!({ "type": "integer" }),
            "fixed" | "ignore_case" | "download" => json!({ "type": "boolean" }),
            _ if route.request.repeated.contains(&name) => {
                json!({ "type": "array", "items": { "type": "string" } })
            }
            _ => json!({ "type": "string" }),
        };
        let required = place == "path" || name == "pattern";
        json!({ "name": name, "in": place, "required": required, "schema": schema })
    };
    let in_path =
        route.path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let in_query = route.request.query.iter().copied().map(|name| parameter(name, "query"));
    let in_header = route.request.is_keyed.then(|| parameter(IDEMPOTENCY_KEY, "header"));
    in_path.map(|name| parameter(name, "path")).chain(in_query).chain(in_header).collect()
}

fn responses(route: &Route, schemas: &mut Schemas) -> Value {
    let error = json!({ "application/json": { "schema": one::<ErrorBody>(schemas) } });
    let mut responses = json!({ "default": { "description": "An error", "content": error } });
    for &(status, payload) in &route.responses {
        let reason = StatusCode::from_u16(status).ok().and_then(|code| code.canonical_reason());
        let response = &mut responses[status.to_string()];
        response["description"] = json!(reason);
        let (media_type, schema) = match payload {
            Payload::Empty => continue,
            Payload::Json(describe) => ("application/json", describe(schemas)),
            Payload::Bytes(name) => (name, json!({ "type": "string", "format": "binary" })),
        };
        let slot = &mut response["content"][media_type]["schema"];
        *slot = match slot.take() {
            Value::Null => schema,
            other => json!({ "oneOf": [other, schema] }),
        };
    }
    responses
}
