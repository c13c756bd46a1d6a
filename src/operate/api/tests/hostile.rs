//! Requests that are generated from the OpenAPI document, each with one hostile value.

use axum::body::Body;
use axum::http::{Request, StatusCode};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use super::dry_runs::{RUNNING_GOAL, fixtures, seed_fleet};

fn hostile_values() -> [Value; 6] {
    [
        json!("a\0"),
        json!("%\\\u{1}\n"),
        json!("é".repeat(3_000)),
        json!(i64::MAX),
        json!(i64::MIN),
        json!(u32::MAX),
    ]
}

fn escape(value: &Value) -> String {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    text.bytes().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat()
}

fn resolve<'a>(document: &'a Value, schema: &'a Value) -> &'a Value {
    schema["$ref"].as_str().map_or(schema, |link| document.pointer(&link[1..]).unwrap())
}

/// Returns a value that the schema accepts. `a` is the name of a repository.
fn plausible(document: &Value, schema: &Value) -> Value {
    let schema = resolve(document, schema);
    match schema["type"].as_str() {
        Some("object") => {
            let required = schema["required"].as_array().into_iter().flatten();
            let field = |name: &str| plausible(document, &schema["properties"][name]);
            required.filter_map(Value::as_str).map(|name| (name, field(name))).collect()
        }
        Some("array") => json!([plausible(document, &schema["items"])]),
        Some("integer" | "number") => json!(3),
        Some("boolean") => json!(false),
        _ => json!(schema["enum"][0].as_str().unwrap_or("a")),
    }
}

/// Returns a URL and a body for each parameter and field of an operation, in which it is `hostile`.
fn requests(
    document: &Value,
    path: &str,
    operation: &Value,
    hostile: &Value,
) -> Vec<(String, Value)> {
    let url_with = |chosen: &Value| {
        let mut path = path.to_owned();
        let mut query = Vec::new();
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().unwrap();
            let usual = plausible(document, &parameter["schema"]);
            let value = escape(if parameter == chosen { hostile } else { &usual });
            if parameter["in"] == "path" {
                path = path.replace(&format!("{{{name}}}"), &value);
            } else if parameter == chosen || parameter["required"] == true {
                query.push(format!("{name}={value}"));
            }
        }
        format!("{path}?{}", query.join("&"))
    };

    let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
    let body = plausible(document, schema);
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let mut requests: Vec<_> = parameters.map(|chosen| (url_with(chosen), body.clone())).collect();
    for (name, _) in resolve(document, schema)["properties"].as_object().into_iter().flatten() {
        let mut body = body.clone();
        body[name] = hostile.clone();
        requests.push((url_with(&Value::Null), body));
    }
    requests
}

#[tokio::test]
#[ignore = "slow"]
async fn no_value_of_any_operation_causes_a_server_error() {
    let mut failures = Vec::new();
    for mut fixture in fixtures().await {
        seed_fleet(&mut fixture).await;
        let (_, document) = fixture.send("GET", "/api/openapi.json", None).await;
        let router = fixture.router();
        for (path, operations) in document["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                let generate = |hostile| requests(&document, path, operation, &hostile);
                for (url, body) in hostile_values().into_iter().flat_map(generate) {
                    let request = Request::builder()
                        .method(method.to_uppercase().as_str())
                        .uri(&url)
                        .extension(super::loopback_peer())
                        .header("content-type", "application/json")
                        .body(Body::from(body.to_string()));
                    let status = router.clone().oneshot(request.unwrap()).await.unwrap().status();
                    if status.is_server_error() {
                        failures.push(format!("{status}: {url:.200} {:.200}", body.to_string()));
                    }
                }
            }
        }
        fixture.scratch.close().await;
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test]
async fn nul_in_a_url_is_a_bad_request() {
    let fixture = super::fixture().await;
    for url in ["/api/v1/repositories/a%00", "/backlog?goal=%00", "/search?q=%00"] {
        let (status, reply) = fixture.send("GET", url, None).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{url}");
        assert!(reply.to_string().contains("NUL"), "{reply}");
    }
    fixture.scratch.close().await;
}

#[tokio::test]
async fn mistake_in_a_goal_is_not_a_server_error() {
    let mut fixture = super::fixture().await;
    fixture
        .declare("copies-are-many", &RUNNING_GOAL.replace("replication_factor", "no_such"))
        .await;
    let (status, reply) = fixture.send("GET", "/api/v1/goals/copies-are-many/run", None).await;
    assert_eq!(status, StatusCode::CONFLICT, "{reply}");
    assert!(reply.to_string().contains("no_such"), "{reply}");
    fixture.scratch.close().await;
}
