//! Checks that the OpenAPI document matches the routes and is self-consistent.

use super::*;
use std::collections::{BTreeMap, BTreeSet};

fn collect_refs(value: &Value, found: &mut BTreeSet<String>) {
    match value {
        Value::Object(all) => {
            found.extend(all.get("$ref").and_then(Value::as_str).map(ToOwned::to_owned));
            all.values().for_each(|item| collect_refs(item, found));
        }
        Value::Array(all) => all.iter().for_each(|item| collect_refs(item, found)),
        _ => {}
    }
}

#[test]
fn every_route_has_unique_operation_id() {
    let endpoints = dispatch::endpoints();
    let document = document(&endpoints);
    let mut ids = BTreeSet::new();
    for Endpoint { route, .. } in &endpoints {
        let operation = &document["paths"][format!("/api/v1{}", route.path)]
            [route.method.as_str().to_lowercase()];
        let name = operation["operationId"].as_str().unwrap_or_default().to_owned();
        assert!(
            !name.is_empty() && ids.insert(name.clone()),
            "{} {}: {name:?}",
            route.method.as_str(),
            route.path
        );
        let named = route.path.matches('{').count();
        let parameters = operation["parameters"].as_array().unwrap();
        let in_path = parameters.iter().filter(|item| item["in"] == "path");
        let known = in_path.filter(|item| item["schema"]["type"].is_string()).count();
        assert_eq!(known, named, "{name}: a path parameter has no schema");
    }
    let paths = document["paths"].as_object().unwrap().values();
    let operations: usize = paths.map(|path| path.as_object().unwrap().len()).sum();
    assert_eq!(operations, endpoints.len() + PROBE_ROUTES.len());
}

#[test]
fn schemas_are_unique_and_refs_resolve() {
    let mut known: BTreeMap<String, Value> = BTreeMap::new();
    for endpoint in dispatch::endpoints() {
        for (name, schema) in (endpoint.schemas)().named {
            let same = known.entry(name.clone()).or_insert_with(|| schema.clone());
            assert_eq!(*same, schema, "two types are named {name}");
        }
    }
    let document = document(&dispatch::endpoints());
    let mut named = BTreeSet::new();
    collect_refs(&document, &mut named);
    for path in &named {
        assert!(
            document.pointer(path.trim_start_matches('#')).is_some(),
            "{path} does not resolve"
        );
    }
    assert!(named.len() > 50, "only {} schemas are referenced", named.len());
}

#[test]
fn times_and_sizes_are_described_as_integers() {
    let document = document(&dispatch::endpoints());
    let schemas = &document["components"]["schemas"];
    for (schema, field) in
        [("MirrorDetails", "due_at"), ("MirrorDetails", "lag_ms"), ("DrainDetails", "bytes")]
    {
        assert_eq!(schemas[schema]["properties"][field]["type"], "integer", "{schema}.{field}");
    }
}

#[test]
fn documents_parameters_body_and_role() {
    let document = document(&dispatch::endpoints());
    let run = &document["paths"]["/api/v1/goals/{name}/run"]["get"];
    assert_eq!(run["operationId"], json!("goals_run"));
    assert_eq!(run["parameters"][0]["name"], json!("name"));
    assert_eq!(run["parameters"][1]["name"], "limit");
    let sets = &document["paths"]["/api/v1/exceptions"]["post"];
    assert_eq!(
        sets["requestBody"]["content"]["application/json"]["schema"]["$ref"],
        "#/components/schemas/AddExceptionRequest"
    );
    assert_eq!(sets["description"], "Requires the operator role.");
}

#[test]
fn token_is_optional_where_local_requests_need_none() {
    let document = document(&dispatch::endpoints());
    let security = |path: &str| &document["paths"][path]["get"]["security"];
    assert_eq!(*security("/livez"), json!([]));
    for path in ["/metrics", "/healthz"] {
        assert_eq!(*security(path), json!([{ "token": [] }, {}]), "{path}");
    }
}
