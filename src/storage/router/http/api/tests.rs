//! Tests of routing, parsing and rendering. `tests/it` runs real clients against a fleet.

use std::collections::BTreeSet;
use std::io;

use axum::http::{HeaderName, HeaderValue, Method, header};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use trued_model::client::Client;
use trued_model::fleet::ObjectFormat;
use trued_model::wire::content::{FileMode, GitBytes, Page, Paged, TreeEntry};
use trued_model::{ByteSize, Timestamp};
use trued_runtime::body::ByteStream;
use trued_runtime::memory::{Account, MemoryBudget};

use super::contents::Revision;
use super::edits::bodies::{CommitFiles, PutFile, Signer};
use super::inputs::{self, parse_body};
use super::links::Link;
use super::placeholders::BranchPlaceholders;
use super::reply::{self, Reply};
use super::repositories::{RepositoryJson, parse_creation};
use super::request::{ApiRequest, Media, Rest};
use super::route_table::{NoRoute, ROUTES, find};
use super::routes::Route;
use super::{archives, commits, dates, errors, forks, grep, objects, openapi, serves};
use crate::authorize::ClientCredentials;
use crate::service::{
    CommitChanges, CommitRequest, ContentError, EditAction, ExpectedFile, ForkedRefs, GitError,
    RepositoryInfo,
};

const SIGNER: Signer<'static> = Signer { user: "ann", now: Timestamp::from_millis(5_500) };

pub(super) fn request(uri: &str, headers: &[(&str, &str)]) -> ApiRequest {
    ApiRequest {
        base_url: "http://h".to_owned(),
        allows_anonymous_reads: false,
        uri: uri.parse().unwrap(),
        headers: headers
            .iter()
            .map(|(name, value)| (name.parse::<HeaderName>().unwrap(), value.parse().unwrap()))
            .collect(),
        argument: Vec::new(),
    }
}

fn route(id: &str) -> &'static Route {
    ROUTES.iter().find(|route| route.request.id == id).unwrap()
}

fn blocks(content: &[u8], size: usize) -> ByteStream {
    let blocks: Vec<_> = content.chunks(size).map(Bytes::copy_from_slice).map(Ok).collect();
    stream::iter(blocks).boxed()
}

async fn json_of(reply: Reply) -> Value {
    let (head, body) = reply.into_parts();
    let body = body.try_collect::<Vec<Bytes>>().await.unwrap().concat();
    assert_eq!(head.headers[header::CONTENT_LENGTH], HeaderValue::from(body.len()));
    serde_json::from_slice(&body).unwrap()
}

fn commit_request(body: &Value) -> Result<CommitRequest, ContentError> {
    let json = body.to_string();
    parse_body::<CommitFiles>(&route("commit_files").request, json.as_bytes())?.into_request(SIGNER)
}

#[test]
fn finds_routes_and_decodes_their_parameters() {
    for (path, id, name, argument) in [
        ("/repos/a/b", "get_repository", "a/b", b"".as_slice()),
        ("/repos/a%2Fb/c%2fd/", "get_repository", "a/b/c/d", b"".as_slice()),
        ("/repos/@/solo/tags", "list_tags", "solo", b"".as_slice()),
        ("/repos/%40/solo/contents/", "get_root", "solo", b"".as_slice()),
        ("/repos/a/b/contents/x/%FF+%252F", "get_contents", "a/b", b"x/\xff+%2F".as_slice()),
        ("/repos/a/b/contents//d/a", "get_contents", "a/b", b"/d/a".as_slice()),
        ("/repos/a/b/branches/x/y%2Fz", "get_branch", "a/b", b"x/y/z".as_slice()),
        ("/repos/a/b/git/matching-refs/heads/", "list_matching_refs", "a/b", b"heads/".as_slice()),
        ("", "get_api_root", "", b"".as_slice()),
        ("/", "get_api_root", "", b"".as_slice()),
        ("/orgs/a/repos", "list_repositories", "a", b"".as_slice()),
    ] {
        let found = find(&Method::GET, path).unwrap();
        assert_eq!((found.route.request.id, found.name.as_str()), (id, name), "{path}");
        assert_eq!(found.argument, argument, "{path}");
    }
    for path in ["//", "/user/x", "/repos/a", "/repos//b", "/repos/a/%FF", "/repos/a/b/pulls"] {
        assert_eq!(find(&Method::GET, path).err(), Some(NoRoute::Path), "{path}");
    }
    let allowed = NoRoute::Method(vec!["GET", "PATCH", "DELETE"]);
    assert_eq!(find(&Method::PUT, "/repos/a/b").err(), Some(allowed));
    assert!(serves("/api/v3/x") && !serves("/api/v30/info/refs"));
}

#[test]
fn accepts_the_token_scheme() {
    let parsed = ClientCredentials::parse("token abc");
    assert!(matches!(parsed, Some(ClientCredentials::Http { secret, .. }) if secret == "abc"));
}

#[test]
fn recognizes_media_types() {
    for (accept, media) in [
        ("*/*", Media::Json),
        ("application/vnd.github+json", Media::Json),
        ("application/vnd.github.v3.raw", Media::Raw),
        ("text/html, application/vnd.github.raw+json; q=0.9", Media::Raw),
        ("application/vnd.github.object", Media::Object),
        ("application/vnd.github.sha", Media::Sha),
        ("application/vnd.github.v3.patch", Media::Unsupported),
        ("application/vnd.github.html+json", Media::Unsupported),
    ] {
        assert_eq!(request("/", &[("accept", accept)]).media(), media, "{accept}");
    }
}

#[test]
fn pages_are_bounded_and_linked() {
    let second = request("/c?path=a,b&page=2&per_page=500", &[]);
    let page = second.page(30).unwrap();
    assert_eq!(page, Page { skip: 500, limit: 500 });
    let url = "http://h/c?path=a%2Cb&per_page=500";
    let back = format!("<{url}&page=1>; rel=\"prev\", <{url}&page=1>; rel=\"first\"");
    for (rest, last) in
        [(Rest::Counted(1_501), "page=4"), (Rest::Uncounted, "link=bound&page=1000")]
    {
        assert_eq!(
            second.page_links(page, rest, None).unwrap().unwrap(),
            format!("<{url}&page=3>; rel=\"next\", <{url}&{last}>; rel=\"last\", {back}")
        );
    }

    let first = request("/c?page=0&per_page=0", &[]);
    assert_eq!(first.page(30).unwrap(), Page { skip: 0, limit: 30 });
    assert_eq!(first.page_links(Page { skip: 0, limit: 30 }, Rest::Nothing, None), Ok(None));
    let links = first.page_links(page, Rest::Uncounted, Some("a&b")).unwrap().unwrap();
    assert!(
        links.starts_with("<http://h/c?per_page=0&after=3.a%26b&page=3>; rel=\"next\""),
        "{links}"
    );
    for uri in ["/?page=-1", "/?page=unknown", "/?per_page=x", "/?page=18446744073709551615"] {
        assert!(request(uri, &[]).page(30).is_err(), "{uri}");
    }
}

#[test]
fn repository_is_private_only_without_anonymous_reads() {
    for allows_anonymous_reads in [false, true] {
        let request = ApiRequest { allows_anonymous_reads, ..request("/", &[]) };
        let creation = route("create_repository");
        let create = |body: Value| parse_creation(creation, &request, body.to_string().as_bytes());
        let allows = |wanted: &str| create(json!({"name": "b", "visibility": wanted})).is_ok();
        assert_eq!(allows("public"), allows_anonymous_reads);
        assert_eq!(allows("private"), !allows_anonymous_reads);
        assert!(create(json!({"name": "b"})).is_ok());
        assert_eq!(create(json!({"name": "b", "private": false})).is_ok(), allows_anonymous_reads);
        let result = create(json!({"name": "b", "private": true}));
        assert_eq!(matches!(result, Err(ContentError::Invalid(_))), allows_anonymous_reads);

        let info = RepositoryInfo {
            id: serde_json::from_value(json!(1)).unwrap(),
            name: "a/b".to_owned(),
            default_branch: None,
            size: ByteSize::ZERO,
            format: ObjectFormat::Sha1,
            created_at: None,
            pushed_at: None,
            is_mirror: false,
            parent: None,
            description: None,
        };
        let shown = serde_json::to_value(RepositoryJson::new(&request, info)).unwrap();
        assert_eq!(shown["private"], json!(!allows_anonymous_reads));
    }
}

#[test]
fn fork_defaults_to_the_users_name_and_all_refs() {
    let parse = |source: &str, body: Value| {
        let body: forks::CreateFork =
            parse_body(&route("create_fork").request, body.to_string().as_bytes()).unwrap();
        body.resolve(source, "ann").map(|fork| (fork.name, fork.refs))
    };
    assert_eq!(parse("a/b/c", json!({})), Ok(("ann/b/c".to_owned(), ForkedRefs::All)));
    assert_eq!(
        parse("solo", json!({ "organization": "o", "default_branch_only": true })),
        Ok(("o/solo".to_owned(), ForkedRefs::DefaultBranch))
    );
    assert_eq!(
        parse("a/b", json!({ "organization": "@", "name": "n", "branch": "x" })),
        Ok(("n".to_owned(), ForkedRefs::Branch("x".into())))
    );
    assert!(parse("a/b", json!({ "branch": "x", "default_branch_only": true })).is_err());
}

#[test]
fn parses_filters_ranges_and_dates() {
    let filter = commits::history_filter(&request("/?path=a+%FF/&since=1970-01-02", &[])).unwrap();
    assert_eq!(filter.path.0, b"a \xff");
    assert_eq!(filter.since, Some(Timestamp::from_secs(86_400)));
    assert!(commits::history_filter(&request("/?until=yesterday", &[])).is_err());
    assert_eq!(commits::split_range(b"v1.0...a/b"), Some(("v1.0".into(), "a/b".into())));
    assert_eq!(commits::split_range(b"a..b"), None);
    assert_eq!(dates::parse("date", "1970-01-01T01:30:00+01:30").unwrap(), (Timestamp::EPOCH, 90));
    assert_eq!(dates::format(Timestamp::MAX), "9999-12-31T23:59:59Z");
    assert_eq!(archives::stem("-a/b.c\"é"), "_a-b.c__");
}

#[test]
fn placeholders_match_their_schema() {
    let branch = Link::repository("http://h", "a/b").join("branches", "main");
    let url = branch.to_string();
    let expected = json!({
        "_links": { "self": url, "html": url },
        "protection": {},
        "protection_url": format!("{url}/unsupported"),
    });
    assert_eq!(json!(BranchPlaceholders(branch)), expected);
    let document = openapi::document(&ROUTES);
    let schema = &document["components"]["schemas"]["BranchPlaceholders"];
    assert_eq!(schema["required"], json!(["protection", "_links", "protection_url"]));
    assert_eq!(schema["properties"]["_links"]["properties"]["self"]["type"], "string");
}

#[test]
fn describes_a_path_that_is_not_utf8() {
    let repository = Link::repository("http://h", "a/b/c");
    let path = GitBytes(b"d/\xff?".to_vec());
    let entry = TreeEntry { path, mode: FileMode::File, id: "1".into(), size: None };
    let described = json!(Revision::new(&repository, Some(b"x&y".as_slice())).describe(entry));
    let url = "http://h/api/v3/repos/a/b%2Fc/contents/d/%FF%3F?ref=x%26y";
    assert_eq!(described["url"], url);
    assert_eq!(described["download_url"], format!("{url}&raw=1"));
    assert_eq!(described["name"], "\u{fffd}?");
    assert_eq!(described["path_base64"], STANDARD.encode(b"d/\xff?"));
    assert_eq!(Link::repository("", "solo").to_string(), "/api/v3/repos/@/solo");
}

#[tokio::test]
async fn streams_a_blob_as_json_however_it_is_split() {
    let repository = Link::repository("http://h", "a/b");
    for length in 0..8 {
        let content = &b"\xff\x00abcdef"[..length];
        for block_size in 1..5 {
            let data = blocks(content, block_size);
            let reply = objects::encoded(&repository, "1", ByteSize::from_usize(length), data);
            assert_eq!(json_of(reply.unwrap()).await["content"], STANDARD.encode(content));
        }
    }
}

#[tokio::test]
async fn a_failure_after_the_last_byte_leaves_the_response_incomplete() {
    let data = blocks(b"abcd", 2).chain(stream::iter([Err(io::Error::other("damaged"))]));
    let mut body = reply::streamed(reply::RAW_TYPE, Some(4), data.boxed()).into_body();
    assert_eq!(body.next().await.unwrap().unwrap(), "ab");
    assert!(body.next().await.unwrap().is_err());
}

#[test]
fn json_is_conditional_and_within_the_budget() {
    let account = Account::default();
    let first = reply::json(&request("/", &[]), &account, &1, None).unwrap();
    assert_eq!(first.headers()["x-content-type-options"], "nosniff");
    let etag = format!("\"x\", W/{}", first.headers()[header::ETAG].to_str().unwrap());
    let again = request("/", &[("if-none-match", etag.as_str())]);
    assert_eq!(reply::json(&again, &account, &1, None).unwrap().status(), 304);
    assert_eq!(reply::json(&again, &account, &2, None).unwrap().status(), 200);
    assert_eq!(reply::json(&again, &account, &1, Some("next")).unwrap().status(), 200);

    let budget = MemoryBudget::new(1 << 20);
    let account = budget.account(&Client::default());
    let held = reply::json(&again, &account, &"x".repeat(10_000), None).unwrap();
    assert!(budget.used() >= 10_000);
    drop(held);
    assert!(reply::json(&again, &account, &"x".repeat(2 << 20), None).is_err());
    assert_eq!(budget.used(), 0);
}

#[tokio::test]
async fn renders_errors() {
    let missing = errors::reply(&GitError::NotFound.into());
    let url = "/api/v3/openapi.json";
    let expected = json!({ "message": "Not Found", "documentation_url": url, "status": "404" });
    assert_eq!(json_of(missing).await, expected);
    let paths = Paged { items: vec!["a".into()], has_more: false };
    let conflict = json_of(errors::reply(&ContentError::MergeConflict(paths))).await;
    assert_eq!(conflict["status"], "409");
    assert_eq!(conflict["conflicts"], json!(["a"]));
    assert!(conflict.get("conflicts_base64").is_none());
    let paths = Paged { items: vec!["a".into(), GitBytes(vec![0xff])], has_more: false };
    let conflict = json_of(errors::reply(&ContentError::MergeConflict(paths))).await;
    assert_eq!(conflict["conflicts_base64"], json!(["YQ==", "/w=="]));

    let retries = |error| errors::reply(&error).headers().contains_key(header::RETRY_AFTER);
    assert!(retries(ContentError::Overloaded(String::new())));
    assert!(!retries(ContentError::OutcomeUnknown(String::new())));
}

#[test]
fn normalizes_paths() {
    let filter = |path: &str| commits::history_filter(&request(&format!("/?path={path}"), &[]));
    for path in ["./d/a", "d//a/.", "x/../d/a"] {
        assert_eq!(filter(path).unwrap().path.0, b"d/a");
    }
    assert!(filter("d/../..").is_err());
}

#[test]
fn refuses_searches_that_git_cannot_take() {
    let search = |query: &str| grep::search(&request(&format!("/?{query}"), &[]));
    let parsed = search("pattern=%5C1&fixed&ignore_case=False&path=./a/&path=*.b").unwrap();
    assert!(parsed.is_fixed && !parsed.ignores_case);
    assert_eq!(parsed.included, ["./a/".into(), "*.b".into()]);
    for query in ["", "pattern=a%00"] {
        assert!(search(query).is_err(), "{query}");
    }
    for option in ["fixed=maybe", "context=101", "context=-1", "exclude=%00"] {
        assert!(search(&format!("pattern=a&{option}")).is_err(), "{option}");
    }
}

#[test]
fn refuses_fields_that_would_be_ignored() {
    for (id, body, is_refused) in [
        ("delete_ref", "", false),
        ("delete_ref", r#"{"expected_head": "1"}"#, false),
        ("delete_ref", r#"{"expectedHead": "1"}"#, true),
        ("delete_ref", r#"{"\u0065xpected_sha": "1"}"#, true),
        ("create_ref", r#"{"ref": "a"}"#, false),
        ("create_ref", r#"{"expected_head": "1"}"#, true),
        ("update_repository", r#"{"allow_squash_merge": false}"#, true),
        ("commit_files", r#"{"dry_run": true}"#, true),
        ("delete_file", r#"{"content": null}"#, false),
        ("create_repository", r#"{"has_wiki": false, "is_template": false}"#, false),
        ("create_repository", r#"{"has_wiki": true, "license_template": ""}"#, false),
        ("update_repository", r#"{"has_wiki": true}"#, true),
        ("create_repository", r#"{"is_template": true}"#, true),
        ("create_repository", r#"{"license_template": "mit"}"#, true),
    ] {
        let result = parse_body::<Value>(&route(id).request, body.as_bytes());
        assert_eq!(result.is_err(), is_refused, "{id} {body}");
    }
}

#[test]
fn refuses_parameters_and_headers_that_would_be_ignored() {
    for (id, uri, is_refused) in [
        ("delete_ref", "/?expected_head=1&ts=2", false),
        ("delete_ref", "/?expected_sha", true),
        ("delete_ref", "/?%65xpected_head=1", true),
        ("delete_ref", "/?expected_head=1&expected_head=2", true),
        ("merge", "/?expected_head=1", true),
        ("get_contents", "/?ref=a&ref=a&nocache=1", false),
        ("get_contents", "/?raw=1", false),
        ("get_contents", "/?raw=0", true),
        ("list_commits", "/?path=a&path=b", true),
        ("grep", "/?path=a&path=b", false),
        ("grep", "/?pattern=a&pattern=b", true),
        ("list_repositories", "/?type=all&sort=full_name&direction=asc", false),
        ("list_repositories", "/?type=forks", true),
        ("grep", "/?pattern=a&glob=b", true),
    ] {
        assert_eq!(
            inputs::check(&route(id).request, &request(uri, &[])).is_err(),
            is_refused,
            "{id} {uri}"
        );
    }
    for name in ["if-match", "if-none-match", "if-unmodified-since"] {
        let conditional = request("/", &[(name, "*")]);
        assert!(inputs::check(&route("put_file").request, &conditional).is_err(), "{name}");
        assert_eq!(
            inputs::check(&route("get_root").request, &conditional).is_ok(),
            name == "if-none-match"
        );
    }
    let conditional = request("/?expected_head=1", &[]);
    assert!(
        inputs::query_or_body(&conditional, inputs::EXPECTED_HEAD, Some("2".to_owned())).is_err()
    );
}

#[test]
fn parses_edits() {
    let body = br#"{"message": "m", "content": "aG\nk=\n", "sha": ""}"#;
    let put = parse_body::<PutFile>(&route("put_file").request, body).unwrap();
    let put = put.into_request("a".into(), SIGNER).unwrap();
    let CommitChanges::Files(changes) = put.changes else { panic!("no files") };
    assert!(matches!(&changes[0].action, EditAction::Write { content, .. } if content == "hi"));
    assert!(matches!(changes[0].expected, ExpectedFile::Absent));
    assert_eq!(put.commit.author.to_string(), "ann <noreply@trued.invalid> 5 +0000");

    let author = json!({ "name": "b", "email": "c", "date": "1970-01-01T00:00:00-02:00" });
    let files = json!([{ "path_base64": "/w==", "delete": true }]);
    let parsed = commit_request(&json!({ "message": "m", "author": author, "files": files }));
    let parsed = parsed.unwrap();
    assert!(matches!(parsed.changes, CommitChanges::Files(edits) if edits[0].path.0 == [0xff]));
    assert_eq!(parsed.commit.author.to_string(), "b <c> 7200 -0200");
    assert_eq!(parsed.commit.committer.name, "ann");
}

#[test]
fn refuses_ambiguous_edits() {
    let file = json!({ "path": "a", "content": "" });
    let misspelt = json!({ "message": "m", "expected_haed": "1", "files": [file] });
    let with_files = |files: Value| json!({ "message": "m", "files": files });
    for body in [
        misspelt,
        json!({ "message": "m", "files": [file], "branch": "refs/tags/v1" }),
        json!({ "message": "m", "files": [file], "author": { "name": "", "email": "", "at": 1 } }),
        with_files(json!(vec![&file; 1_001])),
        json!({ "message": "m" }),
        json!({ "message": "m", "files": [file], "patch": "" }),
        json!({ "message": "m", "patch": "", "patch_base64": "" }),
        with_files(json!([{ "path": "a", "source": "main" }])),
        with_files(json!([{ "path": "a", "source": "main:../a" }])),
        with_files(json!([{ "path": "a", "source": "main:a", "content": "" }])),
        with_files(json!([{ "path": "a" }])),
        with_files(json!([{ "content": "" }])),
        with_files(json!([{ "path": "a", "content": "", "delete": true }])),
        with_files(json!([{ "path": "a", "content": "", "mode": "040000" }])),
        with_files(json!([{ "path": "a", "content": "!", "encoding": "base64" }])),
    ] {
        assert!(matches!(commit_request(&body), Err(ContentError::Invalid(_))), "{body}");
    }
    let broken = parse_body::<CommitFiles>(&route("commit_files").request, b"{");
    assert!(matches!(broken, Err(ContentError::Git(GitError::InvalidRequest(_)))));
}

#[test]
fn the_document_defines_every_operation_and_schema() {
    let document = openapi::document(&ROUTES);
    let ids: BTreeSet<_> = ROUTES.iter().map(|route| route.request.id).collect();
    assert!(ids.len() == ROUTES.len() && !ids.contains(""));
    let paths = document["paths"].as_object().unwrap().values();
    assert_eq!(paths.map(|path| path.as_object().unwrap().len()).sum::<usize>(), ROUTES.len());
    for reference in document.to_string().split("\"#/components/schemas/").skip(1) {
        let name = reference.split('"').next().unwrap();
        assert!(document["components"]["schemas"][name].is_object(), "{name}");
    }
}

#[test]
fn the_reference_lists_exactly_the_routes() {
    let page = include_str!("../../../../../docs/reference/content-api.md");
    let rows = page.lines().filter(|line| line.starts_with("| `"));
    let documented: BTreeSet<_> = rows
        .filter_map(|row| row.split('|').nth(1))
        .flat_map(|cell| cell.split('`'))
        .filter(|code| code.contains(" /"))
        .map(str::to_owned)
        .collect();
    let declared: BTreeSet<_> = ROUTES
        .iter()
        .map(|route| format!("{} {}", route.request.method, route.path))
        .map(|route| route.replace("/repos/{owner}/{repo}/", "/…/"))
        .collect();
    assert_eq!(documented, declared);
}
