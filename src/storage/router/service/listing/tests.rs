//! Tests listings against a database, with Git tokens.

use super::*;
use crate::authorize::tokens::tests::{ADDRESS, create_token, new_cache};
use trued_db::scratch::ScratchDatabase;
use trued_db::topology::fileservers;
use trued_model::ByteSize;
use trued_model::checksum::Checksum;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::Role;
use trued_runtime::telemetry::metrics::Registry;
use trued_testkit::mtls::component;

async fn lister(db: &Database, names: &[&str]) -> RepositoryLister {
    let agent = component("fs-1", Role::Agent, 1);
    let server = fileservers::add(db, "fs-1", "rack", "https://127.0.0.1:1", &agent).await.unwrap();
    let size = ByteSize::new(1);
    for name in names {
        let planned = repositories::plan_import(db, name, ObjectFormat::Sha1, 1, size, &[server])
            .await
            .unwrap();
        let checksum = Checksum { key: 1, sum: [1; 32] };
        repositories::finish_import(db, planned.id, &checksum, &[(server, size)]).await.unwrap();
    }
    let pushes = Registry::default().register();
    RepositoryLister::new(
        db.clone(),
        Arc::new(Authorizer::new(None, None).with_tokens(new_cache(db))),
        Arc::new(ConcurrencyLimits::new(&crate::tests::settings(), db.clone())),
        Arc::new(RejectionCounter { reads: Arc::default(), pushes }),
    )
}

fn request(owner: &str, secret: &str, skip: usize, after: Option<String>) -> ListRequest {
    ListRequest {
        owner: Some(owner.to_owned()),
        order: ListOrder::default(),
        credentials: ClientCredentials::parse(&format!("Bearer {secret}")),
        address: ADDRESS,
        after,
        page: Page { skip, limit: 2 },
        counting_limit: 2,
    }
}

fn names(list: &RepositoryList) -> Vec<&str> {
    list.found.items.iter().map(|item| item.name.as_str()).collect()
}

#[tokio::test]
async fn pages_through_readable_repositories_only() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let db = scratch.database();
    let lister = lister(db, &["a/1-x", "a/2", "a/3-x", "a/4-x", "a/5", "ab/6-x", "b/7"]).await;
    let secret = create_token(db, 1, Access::Read, "*/*-x", None).await;

    let first = lister.list(request("a", &secret, 0, None)).await.unwrap();
    assert_eq!(names(&first), ["a/1-x", "a/3-x"]);
    assert!(first.found.has_more);
    for (skip, after) in [(2, None), (0, Some(first.key.cursor("a/3-x")))] {
        let second = lister.list(request("a", &secret, skip, after)).await.unwrap();
        assert_eq!(names(&second), ["a/4-x"]);
        assert!(!second.found.has_more);
        assert_eq!(second.key.0, first.key.0);
    }

    for owner in ["b", "missing"] {
        let empty = lister.list(request(owner, &secret, 0, None)).await.unwrap();
        assert!(empty.found.items.is_empty() && !empty.found.has_more, "{owner}");
        let refused = lister.list(request(owner, "guess", 0, None)).await.unwrap_err();
        assert_eq!(refused, ContentError::Git(GitError::Unauthenticated));
    }
    for hidden_or_missing in ["a/2", "a/2-missing"] {
        let after = Some(hidden_or_missing.to_owned());
        let rest = lister.list(request("a", &secret, 0, after)).await.unwrap();
        assert_eq!(names(&rest), ["a/3-x", "a/4-x"]);
    }
    let malformed = lister.list(request("a", &secret, 0, Some("a/\0".to_owned()))).await;
    assert!(matches!(malformed, Err(ContentError::Invalid(_))));
}

#[tokio::test]
async fn only_a_signed_cursor_resumes_beyond_the_budget_and_needs_no_repository() {
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let lister = lister(scratch.database(), &["a/1", "a/2-next"]).await;
    // Each pattern is a batch of its own, so `a/1` exhausts a budget of one name.
    let patterns = ["a/1".to_owned(), "a/2*".to_owned()];
    let key = CursorKey([1; 32]);
    let foreign = CursorKey([2; 32]).cursor("a/2");
    for (after, budget, is_reached) in [
        (key.cursor("a/2"), 1, true),
        ("a/2".to_owned(), 1, false),
        (key.cursor("a/1").replace("a/1", "a/2"), 1, false),
        (foreign.clone(), 1, false),
        (foreign, 2, true),
    ] {
        let request = request("a", "unused", 0, Some(after.clone()));
        let found =
            lister.scan(&request, "a/", Some(patterns.as_slice()), &key, budget).await.unwrap();
        assert_eq!(found.items.len(), usize::from(is_reached), "{after}");
        assert_eq!(found.has_more, !is_reached, "{after}");
    }
}

#[test]
fn reads_only_the_names_that_a_pattern_can_match() {
    let covers = |pattern: &str, name: &str| {
        let ranges = name_ranges("a/", Some(&[pattern.to_owned()]));
        ranges.iter().any(|range| range.contains(&name.to_owned()))
    };
    for (pattern, name) in [("a/x", "a/x"), ("a/x*", "a/x"), ("a/x*", "a/xy"), ("**", "a/b/c")] {
        assert!(covers(pattern, name), "{pattern} {name}");
    }
    for (pattern, name) in [("a/x", "a/xy"), ("a/x*", "a/y"), ("**", "ab/c"), ("b/*", "a/x")] {
        assert!(!covers(pattern, name), "{pattern} {name}");
    }
}

#[tokio::test]
async fn listing_asks_the_forge_a_bounded_number_of_questions() {
    use std::sync::atomic::{AtomicUsize, Ordering};
    static QUESTIONS: AtomicUsize = AtomicUsize::new(0);
    let scratch = ScratchDatabase::sqlite().await.unwrap();
    let names: Vec<_> =
        (0..MAX_FORGE_QUESTIONS + 20).map(|number| format!("a/r{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    let lister = lister(scratch.database(), &names).await;
    let refuse = async || {
        QUESTIONS.fetch_add(1, Ordering::Relaxed);
        axum::http::StatusCode::NOT_FOUND
    };
    let address = trued_testkit::http::serve_http(axum::Router::new().fallback(refuse)).await;
    let roots = trued_runtime::http::TrustedRoots::default();
    let forge = crate::authorize::forge::ForgeAuthorizer::new(
        &format!("http://{address}/"),
        &roots,
        Duration::ZERO,
    );
    let authorizer = Arc::new(Authorizer::new(None, Some(forge.unwrap())));
    let lister = RepositoryLister { authorizer, ..lister };

    let anonymous = ListRequest { credentials: None, ..request("a", "", 0, None) };
    lister.list(anonymous).await.unwrap_err();
    assert_eq!(QUESTIONS.swap(0, Ordering::Relaxed), 1);
    assert!(lister.list(request("a", "secret", 0, None)).await.unwrap().found.has_more);
    assert_eq!(QUESTIONS.load(Ordering::Relaxed), 1 + MAX_FORGE_QUESTIONS);
    scratch.close().await;
}
