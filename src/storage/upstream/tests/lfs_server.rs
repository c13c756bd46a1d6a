//! An LFS server that limits the rate of requests, and whose links expire.

use super::*;

#[derive(Default)]
struct Server {
    /// Number of batch requests. Only the links of the latest are valid.
    batches: usize,
    downloads: Vec<String>,
    has_throttled_download: bool,
}

fn contents() -> Vec<String> {
    (0..250).map(|number| number.to_string()).collect()
}

async fn respond(
    State(server): State<Arc<Mutex<Server>>>,
    uri: Uri,
    headers: HeaderMap,
) -> axum::response::Response {
    let mut server = server.lock();
    if uri.path().ends_with("/info/refs") {
        return StatusCode::OK.into_response();
    }
    if uri.path().ends_with("/batch") {
        server.batches += 1;
        if server.batches == 3 {
            return (StatusCode::TOO_MANY_REQUESTS, [("retry-after", "1")]).into_response();
        }
        let host = headers["host"].to_str().unwrap();
        let link = |content: String| {
            let href = format!("http://{host}/{content}?{}", server.batches);
            json!({"oid": object(&content).oid, "actions": {"download": {"href": href}}})
        };
        let objects: Vec<_> = contents().into_iter().map(link).collect();
        return json!({"objects": objects}).to_string().into_response();
    }
    let content = uri.path()[1..].to_owned();
    let has_expired = uri.query() != Some(&server.batches.to_string());
    if has_expired || (content == "220" && server.batches == 5) {
        return StatusCode::FORBIDDEN.into_response();
    }
    if content == "210" && !std::mem::replace(&mut server.has_throttled_download, true) {
        let retry_after = [("retry-after", "Thu, 01 Jan 1970 00:00:00 GMT")];
        return (StatusCode::SERVICE_UNAVAILABLE, retry_after).into_response();
    }
    server.downloads.push(content.clone());
    content.into_response()
}

#[tokio::test]
async fn download_resumes_with_new_links_after_rate_limits_and_expiry() {
    let directory = tempfile::tempdir().unwrap();
    let server = Arc::new(Mutex::new(Server::default()));
    let routes = axum::Router::new().fallback(respond).with_state(Arc::clone(&server));
    let url = format!("http://{}/site", serve_http(routes).await);
    let upstream = connect(directory.path(), &url, OutboundSettings::default()).await;
    let objects: Vec<_> = contents().iter().map(|content| object(content)).collect();
    assert_eq!(download(&upstream, &objects).await.unwrap(), contents());
    assert_eq!(server.lock().downloads, contents());
    assert!(server.lock().batches >= 6);
}
