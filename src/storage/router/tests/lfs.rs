//! Tests the Git LFS endpoints over HTTP, with a directory as the store.

use super::*;
use crate::authorize::CredentialReference;
use crate::lfs::{CachedChoice, Holder, LfsToken, TOKEN_HEADER};
use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};
use std::sync::atomic::Ordering;
use trued_db::access::tokens;
use trued_db::storage::lfs::choice;
use trued_db::storage::mirrors;
use trued_db::testing::permit;
use trued_model::lfs::{LfsState, StoreChoice};
use trued_model::mirror::{MirrorSettings, RefPatterns};
use trued_model::token::TokenKind;
use trued_model::write_gate::{MirrorWrite, Purge, Rename};
use trued_object_store::lfs::{LfsObject, LfsStore};
use trued_object_store::{Digest, Store, StoreUrl};
use trued_runtime::clock::{self, DatabaseClock};
use trued_runtime::http::TrustedRoots;
use trued_testkit::jwt::{AUDIENCE, Issuer};
use trued_testkit::{secs, wait_until_async};

const CONTENT: &str = "0123456789";
const KEY: [u8; 32] = [5; 32];
/// The ID of `team/it`.
const IT: RepositoryId = RepositoryId(1);

/// A router with the repositories `team/it` and `other`.
struct LfsFixture {
    router: Fixture,
    store: LfsStore,
    /// A Git token that may write to `team/*`.
    writer: String,
    /// A Git token that may read everything.
    reader: String,
    directory: tempfile::TempDir,
}

fn object(content: &str) -> LfsObject {
    let Digest { sha256, size } = Digest::of(content.as_bytes());
    LfsObject { oid: sha256, size }
}

fn object_path(name: &str, object: LfsObject) -> String {
    format!("/{name}/info/lfs/objects/{}/{}", object.oid, object.size.as_u64())
}

async fn send(request: RequestBuilder) -> (u16, String) {
    let (status, text) = status_and_body(request.send().await.unwrap()).await;
    (status.as_u16(), text)
}

/// Returns the first object of a successful batch.
async fn entry(request: RequestBuilder) -> Value {
    let (status, text) = send(request).await;
    assert_eq!(status, 200, "{text}");
    serde_json::from_str::<Value>(&text).unwrap()["objects"][0].take()
}

/// Builds the request that a batch entry describes.
fn follow(entry: &Value, operation: &str) -> RequestBuilder {
    let action = &entry["actions"][operation];
    let method = if operation == "upload" { Method::PUT } else { Method::GET };
    trued_testkit::http::http_client()
        .request(method, action["href"].as_str().unwrap())
        .header(TOKEN_HEADER, action["header"][TOKEN_HEADER].as_str().unwrap())
}

impl LfsFixture {
    async fn start(anonymous: Option<Access>, settings: RouterSettings) -> Self {
        Self::start_with(Authorizer::new(anonymous, None), settings).await
    }

    async fn trusting(issuer: &Issuer, settings: RouterSettings) -> Self {
        let loaded = trued_jwt::Issuers::load(&issuer.issuers_file(), &TrustedRoots::default());
        Self::start_with(Authorizer::new(None, None).with_issuers(loaded.unwrap()), settings).await
    }

    async fn start_with(authorizer: Authorizer, settings: RouterSettings) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let url = StoreUrl::Directory(directory.path().to_owned());
        let store = LfsStore::new(Store::open(&url, &TrustedRoots::default()).unwrap(), "fleet");
        let clock = DatabaseClock::default();
        let limits = crate::LfsSettings { url: None, max_object_size: ByteSize::new(100) };
        let choice = CachedChoice::new(StoreChoice::External(url.to_string()));
        let external = Some(store.clone());
        let lfs = LfsContext { external, choice, settings: limits, key: KEY, clock };
        let agents = [AgentBehaviour::Serve];
        let router = Fixture::start_with_lfs(&agents, authorizer, settings, Some(lfs)).await;
        let db = router.scratch.database();
        choice::choose_external(db, &url.to_string()).await.unwrap();
        let server = fileservers::all(db).await.unwrap()[0].id;
        let plan = repositories::plan_import(
            db,
            "other",
            ObjectFormat::Sha1,
            1,
            ByteSize::new(1),
            &[server],
        )
        .await;
        let checksum = Checksum { key: 1, sum: [7; 32] };
        repositories::finish_import(db, plan.unwrap().id, &checksum, &[(server, ByteSize::new(1))])
            .await
            .unwrap();
        let writer = create_token(db, 1, Access::Write, "team/*", None).await;
        let reader = create_token(db, 2, Access::Read, "**", None).await;
        Self { router, store, writer, reader, directory }
    }

    /// Builds a request, which is anonymous if `secret` is empty.
    fn request(&self, method: Method, path: &str, secret: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.router.url);
        let request = trued_testkit::http::http_client().request(method, url);
        if secret.is_empty() { request } else { request.bearer_auth(secret) }
    }

    fn batch(&self, name: &str, secret: &str, operation: &str, of: LfsObject) -> RequestBuilder {
        self.request(Method::POST, &format!("/{name}/info/lfs/objects/batch"), secret)
            .json(&json!({ "operation": operation, "objects": [of] }))
    }

    async fn store_content(&self) {
        let body = futures::stream::iter([Ok(Bytes::from(CONTENT))]).boxed();
        self.store.upload(IT, &object(CONTENT), body).await.unwrap();
    }

    /// Uploads [`CONTENT`] as a client does, and returns its file.
    async fn push_content(&self) -> std::path::PathBuf {
        let wanted = object(CONTENT);
        let upload = entry(self.batch("team/it", &self.writer, "upload", wanted)).await;
        assert_eq!(send(follow(&upload, "upload").body(CONTENT)).await.0, 200);
        self.directory.path().join(format!("lfs/fleet/{IT}/{}", wanted.oid))
    }

    async fn state(&self) -> LfsState {
        let oids = vec![object(CONTENT).oid.to_string()];
        trued_db::storage::lfs::find(self.router.scratch.database(), IT, oids).await.unwrap()[0]
            .state
    }
}

#[tokio::test]
async fn stores_only_matching_content_and_resumes_downloads() {
    let lfs = LfsFixture::start(None, settings()).await;
    let wanted = object(CONTENT);
    let writer = &lfs.writer;
    let db = lfs.router.scratch.database();
    let changes = async || -> i64 {
        let sql = "SELECT backup_changes FROM repositories WHERE id = 1";
        trued_db::testing::query(db, sql).scalar().await.unwrap()
    };
    let before = changes().await;
    let upload = entry(lfs.batch("team/it.git", writer, "upload", wanted)).await;
    for (wrong, reason) in
        [("9876543210", "SHA-256"), ("012", "has 3 bytes"), ("0123456789!", "longer than")]
    {
        let (status, text) = send(follow(&upload, "upload").body(wrong)).await;
        assert!(status == 400 && text.contains(reason), "{status} {text}");
    }
    // The store deletes a rejected upload in the background.
    let is_empty = async || std::fs::read_dir(lfs.directory.path()).unwrap().count() == 0;
    wait_until_async("the rejected uploads are deleted", secs(30), is_empty).await;
    assert_eq!(send(follow(&upload, "upload").body(CONTENT)).await.0, 200);
    assert_eq!(
        lfs.store.directory(IT).list().await.unwrap().sizes,
        [(wanted.oid, ByteSize::new(10))].into()
    );
    assert_eq!(changes().await, before + 1, "a backup should be due");
    assert_eq!(entry(lfs.batch("team/it", writer, "upload", wanted)).await, json!(wanted));

    let download = entry(lfs.batch("team/it", &lfs.reader, "download", wanted)).await;
    assert_eq!(send(follow(&download, "download")).await, (200, CONTENT.into()));
    for (range, content) in [
        ("7-", "789"),
        ("7-99", "789"),
        ("2-3", "23"),
        ("0-0", "0"),
        ("-3", "789"),
        ("-99", CONTENT),
        ("10-", CONTENT),
        ("3-2", CONTENT),
        ("0-1,3-4", CONTENT),
    ] {
        let request = follow(&download, "download").header("range", format!("bytes={range}"));
        let response = request.send().await.unwrap();
        let is_partial = content != CONTENT;
        let header = response.headers().get("content-range").map(|value| value.to_str().unwrap());
        // Each byte of the content is its own offset.
        let expected = format!("bytes {}-{}/10", &content[..1], &content[content.len() - 1..]);
        assert_eq!(header, is_partial.then_some(expected.as_str()), "{range}");
        assert_eq!(response.status(), if is_partial { 206 } else { 200 }, "{range}");
        assert_eq!(response.text().await.unwrap(), content);
    }

    let large = object(&"x".repeat(101));
    for refused in [large, LfsObject { size: ByteSize::new(9), ..wanted }] {
        let refused = entry(lfs.batch("team/it", writer, "upload", refused)).await;
        assert_eq!(refused["error"]["code"], 422, "{refused}");
    }
    let (status, text) =
        send(lfs.request(Method::PUT, &object_path("team/it", large), writer)).await;
    assert!(status == 400 && text.contains("lfs.max_object_size"), "{status} {text}");
    for (objects, status) in [
        (json!(vec![wanted; 1_000]), 200),
        (json!(vec![wanted; 1_001]), 413),
        (json!([{ "oid": "../2/x", "size": 1 }]), 422),
    ] {
        let request = lfs.request(Method::POST, "/team/it/info/lfs/objects/batch", writer);
        let request = request.json(&json!({ "operation": "download", "objects": objects }));
        assert_eq!(send(request).await.0, status);
    }
    assert_eq!(lfs.router.get("/team/it.git/info/lfs/locks/verify").await.0, 501);
    lfs.router.close().await;
}

#[tokio::test]
async fn a_repeated_push_replaces_damage_that_nothing_has_noticed() {
    let lfs = LfsFixture::start(None, settings()).await;
    let file = lfs.push_content().await;
    for damage in [Some("0123456780"), Some("012"), None] {
        match damage {
            Some(content) => std::fs::write(&file, content).unwrap(),
            None => std::fs::remove_file(&file).unwrap(),
        }
        lfs.push_content().await;
        assert_eq!(std::fs::read_to_string(&file).unwrap(), CONTENT);
        assert_eq!(lfs.state().await, LfsState::Intact);
    }
    lfs.router.close().await;
}

#[tokio::test]
async fn a_download_records_damage_but_not_an_unreachable_store() {
    let lfs = LfsFixture::start(None, settings()).await;
    let wanted = object(CONTENT);
    let batch = || lfs.batch("team/it", &lfs.reader, "download", wanted);
    std::fs::write(lfs.push_content().await, "0123456780").unwrap();
    let download = async { follow(&entry(batch()).await, "download").send().await?.bytes().await };
    assert!(download.await.is_err());
    assert_eq!(lfs.state().await, LfsState::Corrupt);

    lfs.push_content().await;
    std::fs::remove_dir_all(lfs.directory.path()).unwrap();
    assert_eq!(send(batch()).await.0, 503);
    assert_eq!(lfs.state().await, LfsState::Intact);
    std::fs::create_dir(lfs.directory.path()).unwrap();
    assert_eq!(entry(batch()).await["error"]["code"], 404);
    assert_eq!(lfs.state().await, LfsState::Missing);
    lfs.router.close().await;
}

#[tokio::test]
async fn a_purged_object_is_neither_served_nor_accepted() {
    let lfs = LfsFixture::start(None, settings()).await;
    let secret = object(CONTENT);
    let path = object_path("team/it", secret);
    let assert_refused = async || {
        for operation in ["download", "upload"] {
            let refused = entry(lfs.batch("team/it", &lfs.writer, operation, secret)).await;
            assert_eq!(refused["error"]["code"], 410, "{refused}");
        }
        assert_eq!(send(lfs.request(Method::GET, &path, &lfs.writer)).await.0, 404);
        assert_eq!(send(lfs.request(Method::PUT, &path, &lfs.writer).body(CONTENT)).await.0, 403);
    };
    lfs.push_content().await;
    let db = lfs.router.scratch.database();
    trued_db::storage::lfs::purge(db, permit(Purge, IT), &[secret.oid.to_string()]).await.unwrap();
    assert_refused().await;

    // The store remembers a purge that the database has forgotten.
    lfs.store.directory(IT).purge(secret.oid).await.unwrap();
    let sql = "DELETE FROM lfs_objects";
    trued_db::testing::query(db, sql).execute().await.unwrap();
    assert_refused().await;
    lfs.router.close().await;
}

#[tokio::test]
async fn authorizes_like_git_and_separates_repositories() {
    let lfs = LfsFixture::start(None, settings()).await;
    lfs.store_content().await;
    let stored = object(CONTENT);
    let writer = lfs.writer.as_str();
    let reader = lfs.reader.as_str();
    for (name, secret, read, write) in [
        ("team/it", "", 401, 401),
        ("missing", "", 401, 401),
        ("team/it", reader, 200, 403),
        ("other", writer, 404, 404),
        ("team/missing", writer, 404, 404),
    ] {
        let path = object_path(name, stored);
        for (request, status) in [
            (lfs.batch(name, secret, "download", stored), read),
            (lfs.request(Method::GET, &path, secret), read),
            (lfs.batch(name, secret, "upload", stored), write),
            (lfs.request(Method::PUT, &path, secret), write),
        ] {
            assert_eq!(send(request).await.0, status, "{name}");
        }
    }
    let hidden = send(lfs.batch("other", writer, "download", stored)).await;
    assert_eq!(hidden, send(lfs.batch("team/missing", writer, "download", stored)).await);

    // Another repository answers as if no repository had the object.
    let elsewhere = entry(lfs.batch("other", reader, "download", stored)).await;
    assert_eq!(elsewhere["error"]["code"], 404);
    assert_eq!(send(lfs.request(Method::GET, &object_path("other", stored), reader)).await.0, 404);
    let db = lfs.router.scratch.database();
    let owner = create_token(db, 3, Access::Write, "other", None).await;
    let upload = entry(lfs.batch("other", &owner, "upload", stored)).await;
    assert!(upload["actions"]["upload"].is_object(), "{upload}");

    repositories::rename(db, IT, &permit(Rename::AnyOwner, "team/new")).await.unwrap();
    let renamed = entry(lfs.batch("team/it.git", reader, "download", stored)).await;
    assert_eq!(send(follow(&renamed, "download")).await, (200, CONTENT.into()));

    let url = "https://upstream.example/it";
    let mirror = MirrorSettings {
        url: url.to_owned(),
        refs: RefPatterns::new(&["refs/*"]),
        interval_ms: Duration::from_mins(1).into(),
        max_staleness_ms: None,
        protected: false,
        credentials: None,
    };
    mirrors::set(db, permit(MirrorWrite::Configure, IT), &mirror).await.unwrap();
    for request in [
        lfs.batch("team/new", writer, "upload", stored),
        lfs.request(Method::PUT, &object_path("team/new", stored), writer),
    ] {
        let (status, text) = send(request).await;
        assert!(status == 403 && text.contains("mirror"), "{status} {text}");
    }
    lfs.router.close().await;
}

#[tokio::test]
async fn token_is_limited_to_its_repository_operation_and_lifetime() {
    let lfs = LfsFixture::start(None, settings()).await;
    lfs.store_content().await;
    let stored = object(CONTENT);
    let expires_at = clock::now() + Duration::from_mins(10);
    let token = LfsToken {
        repository: IT,
        access: Access::Read,
        expires_at,
        user: "a.b".into(),
        issued_to: Holder::Reference(CredentialReference::GitToken(
            TokenKind::Git.hash(&lfs.reader).unwrap(),
        )),
    };
    let valid = token.sign(&KEY).unwrap();
    let download = entry(lfs.batch("team/it", &valid, "download", stored)).await;
    let issued = &download["actions"]["download"]["header"][TOKEN_HEADER];
    assert_eq!(*issued, valid, "a token must not renew itself");
    let expired = LfsToken { expires_at: clock::now() - Duration::from_millis(1), ..token.clone() }
        .sign(&KEY)
        .unwrap();
    for (name, secret, operation, status) in [
        ("other", valid.clone(), "download", 404),
        ("team/it", valid.clone(), "upload", 401),
        ("team/it", valid.replace(".read.", ".write."), "upload", 401),
        ("team/it", token.sign(&[6; 32]).unwrap(), "download", 401),
        ("team/it", expired, "download", 401),
    ] {
        assert_eq!(send(lfs.batch(name, &secret, operation, stored)).await.0, status, "{secret}");
    }
    let git = lfs.request(Method::GET, REFS, &valid).header(TOKEN_HEADER, &valid);
    assert_eq!(send(git).await.0, 401);
    lfs.router.close().await;
}

#[tokio::test]
async fn a_missing_store_is_a_retryable_error() {
    let lfs = LfsFixture::start(None, settings()).await;
    std::fs::remove_dir(lfs.directory.path()).unwrap();
    for operation in ["download", "upload"] {
        let request = lfs.batch("team/it", &lfs.writer, operation, object(CONTENT));
        let response = request.send().await.unwrap();
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["retry-after"], "5");
        assert!(response.text().await.unwrap().contains("the LFS store is unavailable"));
    }
    lfs.router.close().await;
}

#[tokio::test]
async fn purge_holds_although_the_database_has_forgotten_it() {
    let lfs = LfsFixture::start(None, settings()).await;
    let purged = object(CONTENT);
    let upload = || lfs.request(Method::PUT, &object_path("team/it", purged), &lfs.writer);
    assert_eq!(send(upload().body(CONTENT)).await.0, 200);
    lfs.store.directory(IT).purge(purged.oid).await.unwrap();
    let refused = entry(lfs.batch("team/it", &lfs.writer, "upload", purged)).await;
    assert_eq!(refused["error"]["code"], 410, "{refused}");
    assert_eq!(send(upload().body(CONTENT)).await.0, 403);
    lfs.router.close().await;
}

#[tokio::test]
async fn token_ends_with_the_git_token_that_obtained_it() {
    let lfs = LfsFixture::start(None, settings()).await;
    lfs.store_content().await;
    let download = entry(lfs.batch("team/it", &lfs.reader, "download", object(CONTENT))).await;
    assert_eq!(send(follow(&download, "download")).await.0, 200);
    tokens::revoke(lfs.router.scratch.database(), TokenKind::Git, "t2").await.unwrap();
    let refused = async {
        while send(follow(&download, "download")).await.0 != 401 {
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), refused).await.expect("the token must be refused");
    lfs.router.close().await;
}

#[tokio::test]
async fn token_lasts_exactly_as_long_as_the_authorizer_allows_its_holder() {
    let (forge, authorizer) = super::revocation::start_forge().await;
    let lfs = LfsFixture::start_with(authorizer, settings()).await;
    lfs.store_content().await;
    for password in ["password-of-ann", ""] {
        forge.is_revoked.store(false, Ordering::SeqCst);
        let download = entry(lfs.batch("team/it", password, "download", object(CONTENT))).await;
        let action = &download["actions"]["download"];
        assert!(action["expires_in"].as_u64().unwrap() > 1_700, "long transfers need no new token");
        let token = action["header"][TOKEN_HEADER].as_str().unwrap();
        let credentials = crate::authorize::ClientCredentials::parse(&format!("Bearer {password}"));
        let holder = Holder::new(credentials.as_ref().filter(|_| !password.is_empty()));
        assert_eq!(LfsToken::decode(token, &KEY).unwrap().issued_to, holder);
        assert!(!token.contains("password"), "{token}");
        assert_eq!(send(follow(&download, "download")).await, (200, CONTENT.into()));

        forge.is_revoked.store(true, Ordering::SeqCst);
        let expected = if password.is_empty() { 401 } else { 404 };
        assert_eq!(send(follow(&download, "download")).await.0, expected);
        assert_eq!(
            send(lfs.batch("team/it", token, "download", object(CONTENT))).await.0,
            expected
        );
    }
    lfs.router.close().await;
}

#[tokio::test]
async fn downloads_are_logged_with_the_address_and_user() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("log");
    let _logging = trued_testkit::log_to_file(&path);
    let lfs = LfsFixture::start(None, settings()).await;
    lfs.store_content().await;
    // The limit is per process, so use an address that no other test has.
    let client = trued_runtime::http::plain_client_builder().unwrap();
    let client = client.local_address(std::net::IpAddr::from([127, 0, 0, 84])).build().unwrap();
    let url = format!("{}{}", lfs.router.url, object_path("team/it", object(CONTENT)));
    assert_eq!(send(client.get(url).bearer_auth(&lfs.reader)).await.0, 200);
    let log = std::fs::read_to_string(&path).unwrap();
    let expected = r#"LFS download client=127.0.0.84 user="ci" repository="team/it""#;
    assert!(log.contains(expected), "{log}");
    lfs.router.close().await;
}

#[tokio::test]
async fn links_use_the_public_url_or_the_headers_of_a_proxy() {
    for (url, expected) in
        [("", "https://proxy.example"), ("https://git.example/sub", "https://git.example/sub")]
    {
        let settings = RouterSettings { url: url.to_owned(), ..settings() };
        let lfs = LfsFixture::start(Some(Access::Read), settings).await;
        lfs.store_content().await;
        let stored = object(CONTENT);
        let request = lfs.batch("team/it.git", "", "download", stored);
        let request = request.header("host", "proxy.example").header("x-forwarded-proto", "https");
        let href = format!("{expected}{}", object_path("team/it", stored));
        assert_eq!(entry(request).await["actions"]["download"]["href"], href);
        assert_eq!(send(lfs.batch("team/it", "", "upload", stored)).await.0, 401);
        lfs.router.close().await;
    }
}

#[tokio::test]
async fn unfinished_batches_displace_each_other_and_not_a_new_client() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    let memory = MemoryBudget::new(8 << 20);
    let settings = RouterSettings { memory, max_concurrent_requests: 100, ..settings() };
    let fixture = LfsFixture::start(None, settings).await;
    let request = format!(
        "POST /team/it/info/lfs/objects/batch HTTP/1.1\r\nContent-Length: 250000\r\n\r\n{}",
        " ".repeat(249_000)
    );
    let mut flood = Vec::new();
    for _ in 0..40 {
        let address = fixture.router.url.trim_start_matches("http://");
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let _ = stream.write_all(request.as_bytes()).await;
        flood.push(stream);
    }
    assert!(flood[0].read_u8().await.is_err(), "it must be closed before its body times out");
    let url = format!("{}/team/it/info/lfs/objects/batch", fixture.router.url);
    let batch = json!({ "operation": "upload", "objects": [object(CONTENT)] });
    let request = trued_testkit::http::http_client().post(url).bearer_auth(&fixture.writer);
    assert!(entry(request.json(&batch)).await["actions"]["upload"].is_object());
}

#[tokio::test]
async fn transfer_token_ends_with_the_signed_token_or_its_key() {
    let directory = tempfile::tempdir().unwrap();
    let issuer = Issuer::new(directory.path());
    let lfs = LfsFixture::trusting(&issuer, settings()).await;
    lfs.store_content().await;
    let expiry = clock::now().as_secs() + 900;
    let mut claims = Issuer::claims("ann", AUDIENCE);
    claims["exp"] = json!(expiry);
    claims["trued"] = json!({ "read": ["team/*"] });
    let secret = issuer.sign_claims(&claims);

    let download = entry(lfs.batch("team/it", &secret, "download", object(CONTENT))).await;
    let token = download["actions"]["download"]["header"][TOKEN_HEADER].as_str().unwrap();
    assert_eq!(LfsToken::decode(token, &KEY).unwrap().expires_at.as_secs(), expiry);
    assert_eq!(send(follow(&download, "download")).await, (200, CONTENT.into()));

    Issuer::new(directory.path());
    let is_refused = async || send(follow(&download, "download")).await.0 == 401;
    wait_until_async("the replaced key ends the LFS token", secs(60), is_refused).await;
    lfs.router.close().await;
}

#[tokio::test]
async fn token_limited_to_refs_creates_a_repository_only_as_admin() {
    let directory = tempfile::tempdir().unwrap();
    let issuer = Issuer::new(directory.path());
    let lfs =
        LfsFixture::trusting(&issuer, RouterSettings { auto_create: true, ..settings() }).await;
    let command = format!("{} {} refs/heads/a\0report-status", "0".repeat(40), "a".repeat(40));
    let body = format!("{:04x}{command}0000PACK\0\0\0\x02\0\0\0\x01", command.len() + 4);

    for (claim, is_refused) in [
        (json!({ "write": ["team/*"], "refs": ["refs/heads/a"] }), true),
        (json!({ "admin": ["team/*"], "refs": ["refs/heads/a"] }), false),
        (json!({ "write": ["team/*"] }), false),
    ] {
        let secret = issuer.sign("ann", claim);
        let push = lfs
            .request(Method::POST, "/team/new.git/git-receive-pack", &secret)
            .header("content-type", "application/x-git-receive-pack-request")
            .body(body.clone());
        for request in [push, lfs.batch("team/new", &secret, "upload", object(CONTENT))] {
            // Past the guard, creation fails for lack of fileservers.
            let (status, text) = send(request).await;
            assert_eq!(text.contains("needs admin access"), is_refused, "{status} {text}");
        }
    }
    lfs.router.close().await;
}

#[tokio::test]
async fn token_that_may_write_no_ref_uploads_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let issuer = Issuer::new(directory.path());
    let lfs = LfsFixture::trusting(&issuer, settings()).await;
    let wanted = object(CONTENT);

    for (refs, status) in [(json!([]), 403), (json!(["refs/heads/a"]), 200)] {
        let secret = issuer.sign("ann", json!({ "admin": ["team/*"], "refs": refs }));
        assert_eq!(send(lfs.batch("team/it", &secret, "download", wanted)).await.0, 200);
        assert_eq!(send(lfs.batch("team/it", &secret, "upload", wanted)).await.0, status);
        let upload = lfs.request(Method::PUT, &object_path("team/it", wanted), &secret);
        assert_eq!(send(upload.body(CONTENT)).await.0, status);
        assert_eq!(lfs.store.size(IT, &wanted.oid).await.unwrap().is_some(), status == 200);
    }
    lfs.router.close().await;
}

#[tokio::test]
async fn empty_or_refused_request_creates_no_repository() {
    let lfs = LfsFixture::start(None, RouterSettings { auto_create: true, ..settings() }).await;
    let empty = lfs
        .request(Method::POST, "/team/new/info/lfs/objects/batch", &lfs.writer)
        .json(&json!({ "operation": "upload", "objects": [] }));
    let upload = lfs.request(Method::PUT, &object_path("team/new", object(CONTENT)), &lfs.writer);
    let batch = |content: &str| lfs.batch("team/new", &lfs.writer, "upload", object(content));

    // A creation fails with 503, for lack of fileservers.
    assert_eq!(send(batch(CONTENT)).await.0, 503);
    assert_eq!(send(empty).await.0, 404);
    assert_eq!(send(upload.body("9876543210")).await.0, 404);
    let (_, refusal) = send(batch(&"x".repeat(101))).await;
    assert!(refusal.contains("lfs.max_object_size"), "{refusal}");
    lfs.router.close().await;
}

#[tokio::test]
async fn upload_that_began_before_a_limit_tripped_is_refused() {
    let fixture = LfsFixture::start(None, settings()).await;
    let db = fixture.router.scratch.database().clone();
    let upload = entry(fixture.batch("team/it", &fixture.writer, "upload", object(CONTENT))).await;
    let (start, end) = CONTENT.split_at(5);
    let end = async move {
        // Long enough for the router to allow the upload, and for that decision to expire.
        tokio::time::sleep(secs(2)).await;
        for sql in [
            r"INSERT INTO goal_states (goal, digest, completed_digest, limits_storage, state)
              VALUES ('fit', 'd', 'd', TRUE, 'unmet')",
            r"INSERT INTO findings (goal, subject, priority_class, priority, hints, evidence,
                                    opened_at, opened_evaluation, state, next_at)
              VALUES ('fit', 'owner:team', 0, 1, '{}', '{}', 1, 1, 'waiting', 1)",
        ] {
            trued_db::testing::query(&db, sql).execute().await.unwrap();
        }
        end
    };
    let body = futures::stream::iter([start]).chain(futures::stream::once(end));
    let body = reqwest::Body::wrap_stream(body.map(Ok::<_, std::io::Error>));
    let request = follow(&upload, "upload").header("content-length", CONTENT.len());
    let (status, text) = send(request.body(body)).await;
    assert!(status == 403 && text.contains("storage limit reached"), "{status} {text}");
    assert_eq!(fixture.store.size(IT, &object(CONTENT).oid).await.unwrap(), None);
}
