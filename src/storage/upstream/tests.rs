//! Tests against a local forge that serves Git and LFS over HTTPS.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse as _, Redirect};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use trued_model::ByteSize;
use trued_object_store::Digest;
use trued_object_store::lfs::LfsObject;
use trued_runtime::http::TrustedRoots;
use trued_testkit::git::{git, git_with_input};
use trued_testkit::http::{proxies, serve_http, serve_https};

use super::*;

mod hostile;
mod lfs_server;
mod ssh;

const TOKEN: &str = "upstream-test-t0ken";

#[test]
fn accepts_http_and_ssh_urls_and_derives_names() {
    for (text, is_ssh) in [
        ("https://example.org/team/site.git", false),
        ("http://[::1]:8080/site/", false),
        ("ssh://git@example.org:2222/team/site.git", true),
        ("ssh://[::1]/~ann/site/.git", true),
        ("git@example.org:team/site.git", true),
        ("example.org:site", true),
    ] {
        let url: UpstreamUrl = text.parse().unwrap();
        assert_eq!(url.as_str(), text);
        assert_eq!(url.is_ssh(), is_ssh);
        assert_eq!(url.default_name(), "site");
    }
}

#[test]
fn rejects_other_transports_options_and_credentials() {
    let unsupported =
        "file:///srv/a file:a ext::sh ext::ssh://h/a fd::3 git://h/a /srv/a ./a:b https:h/a";
    let malformed = "ssh://-oProxyCommand=x/a ssh://-u@h/a ssh://h:x/a ssh://h/-a -oA=b:a h:-a \
         ssh://h/%2Da ssh://h/a%0Ab ssh://h%20-oA=b/a ssh://h/x@[a]/b [-oA=b]:a ssh://%2Dh/a \
         ssh://h h: https://h/a?token=x https://h/a#x https://h/a\nb";
    let secret =
        "https://u:pw@h/a https://pw@h/a ssh://u:pw@h/a u:pw@h:a u:p/w@h:a ssh://u%3Apw@h/a";
    for (texts, error) in [
        (unsupported, UrlError::UnsupportedTransport),
        (malformed, UrlError::Malformed),
        (secret, UrlError::ContainsCredentials),
    ] {
        for text in texts.split(' ') {
            assert_eq!(text.parse::<UpstreamUrl>(), Err(error), "{text}");
        }
    }
}

#[test]
fn redirects_may_upgrade_to_https_but_not_leave_the_server() {
    let allowed =
        |from: &str, to: &str| is_same_server(&from.parse().unwrap(), &to.parse().unwrap());
    assert!(allowed("http://a/x", "https://a/y"));
    for to in ["http://a/x", "https://b/x", "https://a:8443/x", "file:///x"] {
        assert!(!allowed("https://a/x", to), "{to}");
    }
}

fn object(content: &str) -> LfsObject {
    let Digest { sha256, size } = Digest::of(content.as_bytes());
    LfsObject { oid: sha256, size }
}

/// Commits a pointer to `content` and returns the commit.
fn commit_pointer(repository: &Path, content: &str) -> String {
    let LfsObject { oid, size } = object(content);
    let size = size.as_u64();
    let pointer =
        format!("version https://git-lfs.github.com/spec/v1\noid sha256:{oid}\nsize {size}\n");
    std::fs::write(repository.join("file"), pointer).unwrap();
    git(repository, &["add", "."]);
    git(repository, &["commit", "-q", "-m", "pointer"]);
    git(repository, &["rev-parse", "HEAD"])
}

#[tokio::test]
async fn finds_pointers_in_new_history_only() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let runner = Git::find(directory.path()).unwrap();
    git(path, &["init", "-q"]);
    std::fs::write(path.join("binary"), [0xff, b'\n', 0]).unwrap();
    std::fs::write(path.join("text"), format!("oid sha256:{}\nsize 1\n", object("x").oid)).unwrap();
    let [first, _, last] = ["one", "two", "three"].map(|content| commit_pointer(path, content));
    let repository = path.join(".git");
    let known = [first, "1".repeat(40)];
    let found = lfs::find_pointers(&runner, &repository, &[last], &known, &|| {}).await.unwrap();
    let mut expected = [object("two"), object("three")];
    expected.sort();
    assert_eq!(found, expected);
}

/// An HTTPS server with the repository `site.git`, and a second origin for downloads.
struct Forge {
    repository: PathBuf,
    storage_url: String,
    /// Requests to the second origin, and command lines, that contained credentials.
    leaks: Arc<Mutex<Vec<String>>>,
}

fn credentials() -> Credentials {
    Credentials { token: Some(TOKEN.to_owned()), ..Credentials::default() }
}

fn command_lines_with_secrets() -> Vec<String> {
    let basic = credentials().basic().unwrap();
    let processes = std::fs::read_dir("/proc").unwrap().flatten();
    processes
        .filter_map(|process| std::fs::read_to_string(process.path().join("cmdline")).ok())
        .filter(|line| line.contains(TOKEN) || line.contains("s3cr%40t") || line.contains(&basic))
        .collect()
}

async fn serve_forge(
    State(forge): State<Arc<Forge>>,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> axum::response::Response {
    let authorization = format!("Basic {}", credentials().basic().unwrap());
    if headers.get(AUTHORIZATION).is_none_or(|value| *value != *authorization) {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    forge.leaks.lock().extend(command_lines_with_secrets());
    let advertise = |refs: &[u8]| {
        let body = [b"001e# service=git-upload-pack\n0000", refs].concat();
        ([("content-type", "application/x-git-upload-pack-advertisement")], body).into_response()
    };
    let upload_pack = |arguments: &[&str]| git_with_input(&forge.repository, arguments, &body);
    let elsewhere = |path| Redirect::temporary(&format!("{}{path}", forge.storage_url));
    match uri.path() {
        "/site.git/info/refs" => {
            advertise(&upload_pack(&["upload-pack", "--stateless-rpc", "--advertise-refs", "."]))
        }
        "/site.git/git-upload-pack" => {
            upload_pack(&["upload-pack", "--stateless-rpc", "."]).into_response()
        }
        "/old/info/refs" => {
            Redirect::permanent("/site.git/info/refs?service=git-upload-pack").into_response()
        }
        "/away/info/refs" => elsewhere("/site.git/info/refs").into_response(),
        "/echo/info/refs" => {
            let message = format!("ERR bad {TOKEN} {authorization}");
            advertise(format!("{:04x}{message}", message.len() + 4).as_bytes())
        }
        "/site.git/info/lfs/objects/batch" => {
            let own = format!("https://{}/download", headers["host"].to_str().unwrap());
            let link = |content, href| {
                let actions = json!({"download": {"href": href}});
                json!({"oid": object(content).oid, "actions": actions})
            };
            let direct = link("direct", format!("{}/direct", forge.storage_url));
            let lost = json!({"oid": object("lost").oid, "error": {"code": 404}});
            json!({"objects": [direct, link("redirected", own), lost]}).to_string().into_response()
        }
        "/download" => elsewhere("/redirected").into_response(),
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

/// Starts a forge, and returns it with its URL and the options that trust it.
async fn start_forge(directory: &Path) -> (Arc<Forge>, String, UpstreamOptions) {
    git(directory, &["init", "-q", "-b", "trunk", "site"]);
    let leaks = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&leaks);
    let storage = axum::Router::new().fallback(move |uri: Uri, headers: HeaderMap| {
        recorded.lock().extend(headers.get(AUTHORIZATION).map(|_| uri.to_string()));
        std::future::ready(uri.path()[1..].to_owned())
    });
    let storage_url = format!("http://{}", serve_http(storage).await);
    let forge = Arc::new(Forge { repository: directory.join("site"), storage_url, leaks });
    let routes = axum::Router::new().fallback(serve_forge).with_state(Arc::clone(&forge));
    let (url, roots) = serve_https(directory, routes).await;
    let allowed_networks = "127.0.0.1".parse().unwrap();
    let outbound = OutboundSettings { allowed_networks, roots, ..OutboundSettings::default() };
    (forge, url, options(directory, outbound))
}

fn options(directory: &Path, outbound: OutboundSettings) -> UpstreamOptions {
    UpstreamOptions {
        git: Git::find(directory).unwrap().with_memory_limit(Some(ByteSize::mib(256))),
        scratch: directory.to_owned(),
        outbound,
        timeout: Duration::from_mins(2),
        cancel: CancellationToken::new(),
    }
}

async fn connect(directory: &Path, url: &str, outbound: OutboundSettings) -> Upstream {
    let options = options(directory, outbound);
    Upstream::connect(&url.parse().unwrap(), credentials(), options).await.unwrap()
}

/// Returns the contents of the downloaded objects.
async fn download(upstream: &Upstream, objects: &[LfsObject]) -> anyhow::Result<Vec<String>> {
    let stored = &Mutex::new(Vec::new());
    let store = |_, body: ByteStream| async move {
        let chunks: Vec<_> = body.try_collect().await?;
        stored.lock().push(String::from_utf8(chunks.concat())?);
        anyhow::Ok(())
    };
    upstream.download_lfs(objects, store).await?;
    Ok(stored.lock().clone())
}

/// Starts a proxy that requires the password `s3cr@t`, and tunnels every connection to `server`.
async fn start_tunnel(server: String) -> std::net::SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let tasks = tokio_util::task::TaskTracker::new();
    tasks.clone().spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = tokio::net::TcpStream::connect(&server).await.unwrap();
            tasks.spawn(async move {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(client.read_u8().await?.into());
                }
                let status = if head.contains(&STANDARD.encode("ann:s3cr@t")) { 200 } else { 407 };
                client.write_all(format!("HTTP/1.1 {status} X\r\n\r\n").as_bytes()).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    address
}

#[tokio::test]
async fn git_and_lfs_reach_the_upstream_through_a_proxy() {
    let directory = tempfile::tempdir().unwrap();
    let (forge, base, options) = start_forge(directory.path()).await;
    let tip = commit_pointer(&forge.repository, "direct");
    let proxy = start_tunnel(base.replace("https://", "")).await;
    let connect = async |password: &str| {
        let mut options = options.clone();
        let variable = format!("http://ann:{password}@{proxy}");
        options.outbound.proxies = proxies(&[("https_proxy", &variable)]).unwrap();
        let closed_port = "https://localhost:1/site.git".parse().unwrap();
        Upstream::connect(&closed_port, credentials(), options).await
    };
    let error = format!("{:#}", connect("wr0ng").await.unwrap_err());
    assert!(error.contains("proxy") && !error.contains("wr0ng"), "{error}");

    let upstream = connect("s3cr%40t").await.unwrap();
    let clone = directory.path().join("clone.git");
    upstream.clone_mirror(&clone, &|_| {}).await.unwrap();
    assert_eq!(git(&clone, &["rev-parse", "trunk"]), tip);
    assert_eq!(download(&upstream, &[object("redirected")]).await.unwrap(), ["redirected"]);
    assert_eq!(*forge.leaks.lock(), Vec::<String>::new());
}

#[tokio::test]
async fn fetches_over_https_and_keeps_credentials_on_the_origin() {
    let directory = tempfile::tempdir().unwrap();
    let (forge, base, options) = start_forge(directory.path()).await;
    let connect = async |path: &str, credentials: Credentials, roots: &TrustedRoots| {
        let mut options = options.clone();
        options.outbound.roots = roots.clone();
        Upstream::connect(&format!("{base}{path}").parse().unwrap(), credentials, options).await
    };
    let source = &forge.repository;
    let trusted = &options.outbound.roots;
    for (path, credentials, roots, expected) in [
        ("/site.git", credentials(), &TrustedRoots::default(), "certificate"),
        ("/site.git", Credentials::default(), trusted, "401 Unauthorized; check the URL"),
        ("/away", credentials(), trusted, "redirects to another host or port"),
    ] {
        let error = connect(path, credentials, roots).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let echo = connect("/echo", credentials(), trusted).await.unwrap();
    let error = echo.list_refs().await.unwrap_err().to_string();
    assert!(error.ends_with("bad *** Basic ***"), "{error}");
    assert!(!format!("{echo:?} {:?}", credentials()).contains(TOKEN));

    let upstream = connect("/old", credentials(), trusted).await.unwrap();
    let empty = upstream.list_refs().await.unwrap();
    assert_eq!(empty.head, None);
    assert_eq!(empty.refs.len(), 0);
    commit_pointer(source, "one");
    for command in ["branch gone", "branch private", "tag -a -m tag v1"] {
        git(source, &command.split(' ').collect::<Vec<_>>());
    }
    let listing = upstream.list_refs().await.unwrap();
    assert_eq!(listing.head.as_deref(), Some("refs/heads/trunk"));
    assert_eq!(listing.format, Some(ObjectFormat::Sha1));
    assert_eq!(listing.refs.len(), 4);

    let cache = directory.path().join("cache.git");
    let patterns = ["refs/heads/*", "^refs/heads/private"].map(str::to_owned);
    upstream.fetch(&cache, ObjectFormat::Sha1, &patterns, &|_| {}).await.unwrap();
    assert_eq!(git(&cache, &["for-each-ref", "--format=%(refname:short)"]), "gone\ntrunk");
    git(source, &["branch", "-q", "-D", "gone"]);
    git(source, &["commit", "-q", "--amend", "-m", "rewritten"]);
    upstream.fetch(&cache, ObjectFormat::Sha1, &patterns, &|_| {}).await.unwrap();
    assert_eq!(git(&cache, &["for-each-ref"]), git(source, &["for-each-ref", "refs/heads/trunk"]));

    let stored = &Mutex::new(Vec::new());
    let store = |_, body: trued_runtime::body::ByteStream| async move {
        let chunks: Vec<_> = body.try_collect().await?;
        stored.lock().push(String::from_utf8(chunks.concat())?);
        anyhow::Ok(())
    };
    let objects = ["direct", "lost", "redirected"].map(object);
    assert_eq!(upstream.download_lfs(&objects, store).await.unwrap(), [object("lost")]);
    assert_eq!(*stored.lock(), ["direct", "redirected"]);
    assert_eq!(*forge.leaks.lock(), Vec::<String>::new());

    options.cancel.cancel();
    assert_eq!(upstream.list_refs().await.unwrap_err().to_string(), "git was cancelled");
}
