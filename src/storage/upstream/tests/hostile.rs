//! Upstreams that try to reach other servers or to exhaust memory.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;

/// Starts a server on another port of loopback, and returns the port and its count of requests.
async fn start_victim() -> (u16, Arc<AtomicUsize>) {
    let requests = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&requests);
    let respond = move || {
        counter.fetch_add(1, Ordering::Relaxed);
        std::future::ready("internal")
    };
    (serve_http(axum::Router::new().fallback(respond)).await.port(), requests)
}

/// Starts an upstream whose LFS link is `link`. Its path `/to/URL` redirects to `URL`.
async fn start_linking_upstream(link: Arc<Mutex<String>>) -> std::net::SocketAddr {
    let respond = move |uri: Uri| {
        let action = json!({"download": {"href": *link.lock()}});
        let batch = json!({"objects": [{"oid": object("x").oid, "actions": action}]});
        std::future::ready(match uri.path().strip_prefix("/to/") {
            Some(target) => Redirect::temporary(target).into_response(),
            None => batch.to_string().into_response(),
        })
    };
    serve_http(axum::Router::new().fallback(respond)).await
}

#[tokio::test]
async fn lfs_links_and_redirects_to_other_loopback_ports_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let (port, requests) = start_victim().await;
    let link = Arc::new(Mutex::new(String::new()));
    let own = start_linking_upstream(Arc::clone(&link)).await;
    let url = format!("http://{own}/site");
    // The upstream's server ignores the host of a request, so it can be its own proxy.
    for variables in [&[][..], &[("http_proxy", own.to_string().as_str())]] {
        let proxies = proxies(variables).unwrap();
        let outbound = OutboundSettings { proxies, ..OutboundSettings::default() };
        let upstream = connect(directory.path(), &url, outbound).await;
        for host in ["127.0.0.1", "localhost", "2130706433", "0.0.0.0", "[::ffff:127.0.0.1]"] {
            let target = format!("http://{host}:{port}/");
            for href in [format!("http://{own}/to/{target}"), target] {
                link.lock().clone_from(&href);
                let error = format!("{:#}", download(&upstream, &[object("x")]).await.unwrap_err());
                assert!(error.contains("outbound.allowed_networks"), "{href}: {error}");
            }
        }
    }
    assert_eq!(requests.load(Ordering::Relaxed), 0);

    *link.lock() = format!("http://localhost:{port}/");
    let allowed_networks = "127.0.0.0/8".parse().unwrap();
    let outbound = OutboundSettings { allowed_networks, ..OutboundSettings::default() };
    let upstream = connect(directory.path(), &url, outbound).await;
    assert_eq!(download(&upstream, &[object("x")]).await.unwrap(), ["internal"]);
}

fn packet(data: impl AsRef<[u8]>) -> Vec<u8> {
    [format!("{:04x}", data.as_ref().len() + 4).as_bytes(), data.as_ref()].concat()
}

/// Returns the error of a clone from a server that answers a fetch of `tip` with `response`.
async fn clone_error(directory: &Path, tip: &str, response: Vec<u8>) -> String {
    let refs = packet(format!("{tip} refs/heads/main\n"));
    let respond = move |body: String| {
        let content = match body {
            _ if body.contains("command=ls-refs") => refs.clone(),
            _ if body.contains("command=fetch") => response.clone(),
            _ => ["version 2\n", "ls-refs\n", "fetch\n"].map(packet).concat(),
        };
        let headers = [("content-type", "application/x-git-upload-pack-advertisement")];
        std::future::ready((headers, [content, b"0000".to_vec()].concat()))
    };
    let port = serve_http(axum::Router::new().fallback(respond)).await.port();
    let url = format!("http://localhost:{port}/site");
    let upstream = connect(directory, &url, OutboundSettings::default()).await;
    upstream.clone_mirror(&directory.join("clone.git"), &|_| {}).await.unwrap_err().to_string()
}

fn packfile_section(pack: &[u8]) -> Vec<u8> {
    [packet("packfile\n"), packet([b"\x01", pack].concat())].concat()
}

#[tokio::test]
async fn git_does_not_download_packfile_uris_from_other_servers() {
    let directory = tempfile::tempdir().unwrap();
    let (port, requests) = start_victim().await;
    git(directory.path(), &["init", "-q", "site"]);
    let source = directory.path().join("site");
    let tip = commit_pointer(&source, "one");
    let pack = git_with_input(&source, &["pack-objects", "--revs", "--stdout", "-q"], b"HEAD\n");
    let uri = packet(format!("{tip} http://localhost:{port}/\n"));
    let response = [packet("packfile-uris\n"), uri, b"0001".to_vec(), packfile_section(&pack)];
    let error = clone_error(directory.path(), &tip, response.concat()).await;
    assert_eq!(requests.load(Ordering::Relaxed), 0);
    assert!(error.contains("download from another server"), "{error}");
}

#[tokio::test]
async fn pack_that_needs_too_much_memory_fails_the_clone() {
    let directory = tempfile::tempdir().unwrap();
    // Version 2, one object: a commit of 1 GiB.
    let pack = b"PACK\0\0\0\x02\0\0\0\x01\x90\x80\x80\x80\x20";
    let error = clone_error(directory.path(), &"1".repeat(40), packfile_section(pack)).await;
    assert!(error.contains("worker.git_memory"), "{error}");
}
