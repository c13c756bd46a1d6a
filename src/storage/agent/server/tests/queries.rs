//! Content queries: refs, names and the cache.

use super::*;
use futures::TryStreamExt as _;
use trued_model::wire::content::{Answer, ContentQuery, Missing, ObjectQuery, Page, Paged};
use trued_model::wire::push::RefName;
use trued_model::wire::read::{
    FRAMED_HEADER, FailureKind, Frame, HIDE_REFS_HEADER, REFS_HEADER, RefState,
};

const FIRST_PAGE: Page = Page { skip: 0, limit: 100 };

/// Returns the answer and its data. `refs/hidden` is hidden.
pub(super) async fn ask(
    agent: &TestAgent,
    query: &ContentQuery,
    expected: RefState,
) -> Result<(Answer, Vec<u8>), FailureKind> {
    let read = grant(Role::Router, Action::Read, Some(ID), "alpha");
    let request = agent
        .call(Method::POST, &format!("/v1/repositories/{ID}/content"), &read)
        .header(FRAMED_HEADER, "1")
        .header(HIDE_REFS_HEADER, "refs/hidden")
        .header(REFS_HEADER, serde_json::to_string(&expected).unwrap())
        .header("content-type", "application/json")
        .body(serde_json::to_vec(query).unwrap());
    let response = request.send().await.unwrap().error_for_status().unwrap();
    let mut body = response.bytes_stream().try_collect::<Vec<_>>().await.unwrap().concat();

    let mut output = Vec::new();
    loop {
        let length = usize::try_from(u64::from_be_bytes(body[1..9].try_into().unwrap())).unwrap();
        let rest = body.split_off(9 + length);
        match Frame::decode(body[0], body[9..].to_vec().into()).unwrap() {
            Frame::Data(block) => output.extend_from_slice(&block),
            Frame::Exit(Ok(())) => break,
            Frame::Exit(Err(failure)) => {
                assert!(output.is_empty(), "a failure has no output");
                return Err(failure.kind);
            }
        }
        body = rest;
    }
    let data = output.split_off(output.iter().position(|byte| *byte == b'\n').unwrap() + 1);
    Ok((serde_json::from_slice(&output).unwrap(), data))
}

pub(super) fn ref_state(repository: &Path) -> RefState {
    let format = trued_model::fleet::ObjectFormat::Sha1;
    let key = credentials("fleet", "alpha").checksum_key.unwrap();
    let refs = trued_git::refs::RefSnapshot::read(repository, format).unwrap();
    RefState { version: 1, checksum: refs.checksum(&key, format) }
}

pub(super) fn file_at(commit: &str) -> ContentQuery {
    ContentQuery::Objects(ObjectQuery::Path {
        commit: commit.into(),
        path: "file".into(),
        max_size: ByteSize::mib(1),
        page: FIRST_PAGE,
    })
}

#[tokio::test]
async fn hidden_refs_are_neither_listed_nor_resolved() {
    let (root, agent) = start_with_repository().await;
    let repository = RootLayout::new(root.path()).repository(ID);
    let tip = local_git(&repository, &["rev-parse", "main"]);
    local_git(&repository, &["update-ref", "refs/hidden/one", "main"]);
    local_git(&repository, &["symbolic-ref", "refs/heads/alias", "refs/hidden/one"]);
    local_git(&repository, &["tag", "-a", "-m", "first", "v1", "main"]);
    let refs = ref_state(&repository);

    for (skip, names, more) in
        [(0, &["refs/heads/loose", "refs/heads/main"][..], true), (2, &["refs/tags/v1"][..], false)]
    {
        let query = ContentQuery::Refs { prefix: "refs/".into(), page: Page { skip, limit: 2 } };
        let Answer::Refs(Paged { items, has_more }) = ask(&agent, &query, refs).await.unwrap().0
        else {
            panic!("not a list of refs");
        };
        assert_eq!(items.iter().map(|entry| entry.name.to_string()).collect::<Vec<_>>(), names);
        assert_eq!(has_more, more);
        assert_eq!(items[0].peeled.as_ref(), (!more).then_some(&tip));
    }

    for name in ["refs/hidden/one", "refs/heads/alias", "refs/heads/../../HEAD"] {
        for query in [file_at(name), ContentQuery::Ref(RefName(name.into()))] {
            let (answer, _) = ask(&agent, &query, refs).await.unwrap();
            assert_eq!(answer, Answer::NotFound(Missing::Name), "{query:?}");
        }
    }
    let (head, _) = ask(&agent, &ContentQuery::Head, refs).await.unwrap();
    assert!(matches!(head, Answer::Head { branch: Some(_), is_empty: false, .. }), "{head:?}");
    agent.stop().await;
}

#[tokio::test]
async fn names_are_resolved_against_the_expected_refs() {
    let (root, agent) = start_with_repository().await;
    let repository = RootLayout::new(root.path()).repository(ID);
    let before = ref_state(&repository);
    for name in ["HEAD", "main", "heads/loose"] {
        let (_, data) = ask(&agent, &file_at(name), before).await.unwrap();
        assert_eq!(data, "content\n".repeat(100).as_bytes(), "{name}");
    }
    let unknown = ask(&agent, &file_at(&"1".repeat(40)), before).await;
    assert_eq!(unknown, Err(FailureKind::UnknownObject));

    // Neither the cached refs nor the cached file may outlive the branch.
    local_git(&repository, &["update-ref", "-d", "refs/heads/loose"]);
    let after = ref_state(&repository);
    let (answer, _) = ask(&agent, &file_at("loose"), after).await.unwrap();
    assert_eq!(answer, Answer::NotFound(Missing::Name));

    let mut other = after;
    other.checksum.sum = [1; 32];
    assert_eq!(ask(&agent, &file_at("main"), other).await, Err(FailureKind::WrongRefs));
    agent.stop().await;
}

#[tokio::test]
async fn archives_apply_attributes_without_naming_hidden_refs() {
    let (root, agent) = start_with_repository().await;
    let repository = RootLayout::new(root.path()).repository(ID);
    let work = tempfile::tempdir().unwrap();
    for (name, content) in [
        (".gitattributes", "refs export-subst\nignored export-ignore\nlines eol=crlf\n"),
        ("refs", "$Format:%s[%D]$"),
        ("ignored", "left out"),
        ("lines", "one\ntwo\n"),
    ] {
        std::fs::write(work.path().join(name), content).unwrap();
    }
    local_git(work.path(), &["init", "-q"]);
    local_git(work.path(), &["add", "."]);
    local_git(work.path(), &["commit", "-qm", "substitute"]);
    let source = work.path().to_str().unwrap();
    local_git(&repository, &["fetch", "-q", source, "+HEAD:refs/hidden/secret"]);
    local_git(&repository, &["update-ref", "refs/heads/main", "refs/hidden/secret"]);

    // A zip file stores so short a text uncompressed.
    let query = ContentQuery::Objects(ObjectQuery::Archive {
        commit: "main".into(),
        format: trued_model::wire::content::ArchiveFormat::Zip,
        stem: "top".to_owned(),
    });
    let (_, zip) = ask(&agent, &query, ref_state(&repository)).await.unwrap();
    let zip = String::from_utf8_lossy(&zip);
    assert!(zip.contains("substitute[]") && !zip.contains("secret"), "{zip:?}");
    assert!(zip.contains("one\r\ntwo\r\n") && !zip.contains("left out"), "{zip:?}");
    agent.stop().await;
}

#[tokio::test]
async fn a_corrupt_commit_graph_fails_a_walk_instead_of_misleading_it() {
    let (root, agent) = start_with_repository().await;
    let repository = RootLayout::new(root.path()).repository(ID);
    local_git(&repository, &["commit-graph", "write", "--reachable"]);
    let refs = ref_state(&repository);
    ask(&agent, &file_at("main~1"), refs).await.unwrap();

    // The byte before the trailer is part of a commit's generation, which git cannot check.
    let graph = repository.join("objects/info/commit-graph");
    let mut content = std::fs::read(&graph).unwrap();
    *content.iter_mut().nth_back(20).unwrap() ^= 1;
    std::fs::remove_file(&graph).unwrap();
    std::fs::write(&graph, content).unwrap();
    assert_eq!(ask(&agent, &file_at("main~2"), refs).await, Err(FailureKind::Transfer));

    // The objects are intact, so the replica goes on serving without the graph.
    let deleted = async {
        while graph.exists() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_mins(1), deleted).await.unwrap();
    ask(&agent, &file_at("main~2"), refs).await.unwrap();
    agent.stop().await;
}
