//! Inputs that exceed a limit.

use trued_model::wire::read::Frame;

use super::*;

/// Returns lines of `git ls-tree` for `count` entries with the same object.
fn entries(count: usize, mode_and_type: &str, id: &str) -> String {
    let lines: Vec<_> = (0..count).map(|name| format!("{mode_and_type} {id}\t{name}\n")).collect();
    lines.concat()
}

#[tokio::test]
async fn tree_bomb_is_truncated_and_memory_is_reserved() {
    let mut replica = Replica::new(ObjectFormat::Sha1);
    let mut tree = replica.id("main:dir");
    for _ in 0..12 {
        let lines = entries(10, "040000 tree", &tree);
        // Long names reach the limit sooner.
        let lines = lines.replace('\t', &format!("\t{}", "x".repeat(200)));
        tree = replica.feed(&["mktree"], lines.as_bytes());
    }
    let query = ObjectQuery::Tree { tree: replica.name(&tree), path: "".into(), recursive: true };
    assert!(matches!(replica.ask(query.clone()).await, Answer::Tree { is_truncated: true, .. }));
    assert_eq!(replica.memory.used(), 0);

    replica.memory = MemoryBudget::new(1 << 20);
    let Err(QueryError::Failed(failure)) = replica.try_read(query).await else {
        panic!("no error")
    };
    assert_ne!(failure.kind, FailureKind::Transfer);
}

#[tokio::test]
async fn large_file_streams_in_blocks_or_is_omitted() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let content = vec![b'x'; 20 * Frame::FULL_PAYLOAD];
    let blob = replica.write("blob", &content);
    let answered = replica.start(ObjectQuery::Blob { blob: replica.name(&blob) }).await.unwrap();
    assert_eq!(replica.store.git.running(), 1);
    let blocks: Vec<Bytes> = answered.data.try_collect().await.unwrap();
    assert_eq!(blocks.len(), 20);
    assert_eq!(blocks.concat(), content);

    let commit = replica.commit(&entries(1, "100644 blob", &blob));
    let (answer, data) = replica.read(replica.path_query(&commit, b"0")).await;
    assert!(matches!(answer, Answer::File { has_data: false, .. }) && data.is_empty());

    drop(replica.start(ObjectQuery::Blob { blob: replica.name(&blob) }).await.unwrap());
    replica.store.git.wait_for_reaper().await;
    assert_eq!(replica.store.git.running(), 0);
}

#[tokio::test]
async fn pack_checker_reads_only_files_within_the_limit() {
    let replica = Replica::new(ObjectFormat::Sha1);
    // One of the two blobs becomes a delta.
    let blobs = [5_000, 5_001].map(|size| replica.write("blob", &vec![b'x'; size]));
    let commit = replica
        .commit(&format!("100644 blob {}\t5000\n100644 blob {}\t5001\n", blobs[0], blobs[1]));
    replica.text(&["update-ref", "refs/heads/sizes", &commit]);
    replica.text(&["repack", "-adq"]);
    for (size, limit) in [(5_000, 4_999), (5_000, 5_000), (5_001, 5_000), (5_001, 5_001)] {
        let query = ObjectQuery::Path {
            commit: plain(Start::Id(commit.clone())),
            path: GitBytes(format!("{size}").into_bytes()),
            max_size: ByteSize::new(limit),
            page: ALL,
        };
        let expected = replica.read_with_git(query.clone()).await;
        let before = replica.store.pack_checker.completed("file");
        assert_eq!(replica.read(query).await, expected);
        assert_eq!(replica.store.pack_checker.completed("file") == before, size > limit);
        assert_eq!(replica.memory.used(), 0);
    }
}

#[tokio::test]
async fn large_directory_is_paged() {
    let replica = Replica::new(ObjectFormat::Sha256);
    let commit = replica.commit(&entries(3_000, "100644 blob", &replica.id("main:-n")));
    let names = replica.text(&["ls-tree", "--name-only", &commit]);
    for (skip, has_more) in [(1_500, true), (2_900, false)] {
        let query = ObjectQuery::Path {
            commit: replica.name(&commit),
            path: GitBytes::default(),
            max_size: ByteSize::ZERO,
            page: Page { skip, limit: 100 },
        };
        let Answer::Directory { entries, .. } = replica.ask(query).await else { panic!("no page") };
        let found: Vec<_> = entries.items.iter().map(|entry| entry.path.to_string()).collect();
        assert_eq!(found, names.lines().skip(skip).take(100).collect::<Vec<_>>());
        assert_eq!(entries.has_more, has_more);
    }
}

#[tokio::test]
async fn large_patches_are_omitted_but_counted() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let line = format!("{}\n", "x".repeat(1_023));
    let medium = replica.write("blob", line.repeat(200).as_bytes());
    let large = replica.write("blob", line.repeat(300).as_bytes());
    let lines = format!("100644 blob {large}\t-\n{}", entries(12, "100644 blob", &medium));
    let commit = replica.name(&replica.commit(&lines));
    let answer = replica.ask(ObjectQuery::Commit { commit, files: Some(ALL) }).await;
    let Answer::Commit { changes: Some(changes), .. } = answer else { panic!("no changes") };
    assert_eq!(changes.additions, 300 + 12 * 200);
    let files = changes.files.items;
    assert_eq!(files.len(), 13);
    assert_eq!(files[0].patch, None);
    assert_eq!(files.iter().filter(|file| file.patch.is_some()).count(), 10);
}

#[tokio::test]
async fn long_messages_are_shortened_and_no_commit_is_dropped() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let message = "\x01".repeat(70_000);
    let commit =
        format!("commit refs/heads/long\ncommitter A <a> 1 +0000\ndata 70000\n{message}\n");
    replica.feed(&["fast-import", "--quiet"], commit.repeat(30).as_bytes());
    let answer = replica.ask(replica.history_query("long", HistoryFilter::default())).await;
    let Answer::History(page) = answer else { panic!("no history") };
    assert_eq!(page.items.len(), 30);
    assert_eq!(page.items[0].message.len(), 64 << 10);
    assert!((1..1_024).contains(&page.items[29].message.len()));
}

#[test]
fn queries_get_a_share_of_gits_memory() {
    let query = ObjectQuery::Commit { commit: plain(Start::Id(String::new())), files: Some(ALL) };
    for (limit, share) in [(64, 64), (1_024, 256), (2_048, 256), (8_192, 1_024)] {
        assert_eq!(memory_share(ByteSize::mib(limit), &query), ByteSize::mib(share));
    }
}

#[tokio::test]
async fn diff_of_a_tree_bomb_stops_at_its_share_of_memory() {
    let mut replica = Replica::new(ObjectFormat::Sha1);
    replica.store.limit_git_memory(ByteSize::mib(2_048), ByteSize::ZERO);
    // The paths need about 600 MiB, which is within the whole limit.
    let mut lines = entries(10, "100644 blob", &replica.id("main:-n"));
    for _ in 0..4 {
        let tree = replica.feed(&["mktree"], lines.as_bytes());
        lines = entries(10, "040000 tree", &tree).replace('\t', &format!("\t{}", "x".repeat(750)));
    }
    let commit = replica.name(&replica.commit(&lines));
    let result = replica.try_read(ObjectQuery::Commit { commit, files: Some(ALL) }).await;
    let Err(QueryError::Failed(failure)) = result else { panic!("no error") };
    assert_eq!(failure.kind, FailureKind::InvalidRequest);
}

#[tokio::test]
async fn merge_refuses_attributes_outside_its_work_tree() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let mut lines = format!("100644 blob {}\t.gitattributes\n", replica.id("main:-n"));
    let mut tree = String::new();
    for _ in 0..3 {
        tree = replica.feed(&["mktree"], lines.as_bytes());
        lines = format!("040000 tree {tree}\t..\n");
    }
    let base = replica.text(&["commit-tree", "-m", "message", "-p", "main", &tree]);
    let result = replica.try_read(replica.merge_query(&base, "conflict")).await;
    let Err(QueryError::Failed(failure)) = result else { panic!("no error") };
    assert_eq!(failure.kind, FailureKind::InvalidRequest);
    replica.wait_for_empty_staging().await;
}

#[tokio::test]
async fn merge_refuses_attribute_files_in_too_many_directories() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let mut lines = format!("100644 blob {}\t.gitattributes\n", replica.id("main:-n"));
    for width in [1; 27].into_iter().chain([10; 3]) {
        lines = entries(width, "040000 tree", &replica.feed(&["mktree"], lines.as_bytes()));
    }
    let tree = replica.feed(&["mktree"], lines.as_bytes());
    let base = replica.text(&["commit-tree", "-m", "message", "-p", "main", &tree]);
    let answer = replica.ask(replica.merge_query(&base, "conflict")).await;
    assert!(
        matches!(&answer, Answer::TooLarge(why) if why.contains(".gitattributes")),
        "{answer:?}"
    );
}
