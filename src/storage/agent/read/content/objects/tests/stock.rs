//! Compares each query with stock git.

use trued_model::wire::content::{ArchiveFormat, ChangeStatus, Commit, FileMode, MergeResult};

use super::*;

fn ids(commits: &[Commit]) -> String {
    commits.iter().map(|commit| commit.id.as_str()).collect::<Vec<_>>().join("\n")
}

#[tokio::test]
async fn only_a_diff_starts_git() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let name = |revision| replica.name(revision);
    let filter = HistoryFilter::default();
    let grandparent = Resolved { steps: vec![Step::Ancestor(2)], ..name("merged") };
    for (query, processes) in [
        (
            ObjectQuery::History {
                commit: name("merged"),
                filter,
                page: Page { skip: 1, limit: 30 },
            },
            0,
        ),
        (ObjectQuery::Tree { tree: name("v1"), path: "dir".into(), recursive: true }, 0),
        (ObjectQuery::Commit { commit: grandparent, files: None }, 0),
        (ObjectQuery::Tag { tag: name("v1") }, 0),
        (ObjectQuery::Commit { commit: name("main"), files: Some(ALL) }, 1),
        (ObjectQuery::Diff { base: Some(name("side")), head: name("main") }, 1),
        (ObjectQuery::Compare { base: name("conflict"), head: name("merged"), page: ALL }, 1),
    ] {
        let expected = replica.read_with_git(query.clone()).await;
        let before = replica.store.git.started();
        assert_eq!(replica.read(query.clone()).await, expected);
        assert_eq!(replica.store.git.started(), before + processes, "{query:?}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn trees_and_files_equal_gits_and_a_file_needs_at_most_one_process() {
    for format in FORMATS {
        let replica = Replica::new(format);
        for revision in ["main~", "main", "v1", "side"] {
            let tree = replica.name(revision);
            let query = ObjectQuery::Tree { tree, path: "".into(), recursive: true };
            let Answer::Tree { entries, is_truncated: false, .. } = replica.ask(query).await else {
                panic!("no tree");
            };
            let mut listing: Vec<u8> = Vec::new();
            for entry in &entries {
                listing.extend(format!("{} {} ", entry.mode.as_str(), entry.id).bytes());
                listing.extend(&entry.path.0);
                listing.push(0);
            }
            let names = replica.run(&["ls-tree", "-rtz", "--name-only", revision], b"");
            let lines = "--format=%(objectmode) %(objectname) ";
            let starts = replica.run(&["ls-tree", "-rtz", lines, revision], b"");
            let pairs =
                starts.split(|byte| *byte == 0).zip(names.split_inclusive(|byte| *byte == 0));
            let expected: Vec<_> = pairs.flat_map(|(start, name)| [start, name].concat()).collect();
            assert_eq!(listing, expected);

            for listed in &entries {
                let query = replica.path_query(revision, &listed.path.0);
                let before = replica.store.git.started();
                let (answer, data) = replica.read_with_git(query.clone()).await;
                assert_eq!(replica.store.git.started(), before + 1);
                assert_eq!(replica.read(query).await, (answer.clone(), data.clone()));
                assert_eq!(replica.store.git.started(), before + 1);
                match answer {
                    Answer::Directory { id, entries: page, .. } => {
                        assert_eq!(id, listed.id);
                        assert!(page.items.iter().all(|item| entries.contains(item)));
                        assert_eq!(
                            page.items.len(),
                            replica.text(&["ls-tree", &id]).lines().count()
                        );
                    }
                    Answer::File { entry, has_data: false, submodule_url, .. } => {
                        assert_eq!(entry.mode, FileMode::Submodule);
                        assert_eq!(submodule_url.as_deref(), Some("../library.git"));
                    }
                    Answer::File { entry, .. } => {
                        assert_eq!(&entry, listed);
                        assert_eq!(data, replica.run(&["cat-file", "blob", &entry.id], b""));
                    }
                    other => panic!("{other:?}"),
                }
            }
        }
        for path in ["none", "dir/../-n", "/dir", "-n/x", "dir/module/x", "di*", "dir\0"] {
            let answer = replica.ask(replica.path_query("main", path.as_bytes())).await;
            assert_eq!(answer, Answer::NotFound(Missing::Path), "{path}");
        }
    }
}

#[tokio::test]
async fn readmes_directories_and_archives_equal_gits() {
    for format in FORMATS {
        let replica = Replica::new(format);
        let commit = || replica.name("main");
        let max_size = ByteSize::mib(1);
        let query = ObjectQuery::Readme { commit: commit(), directory: "dir".into(), max_size };
        assert_eq!(replica.read(query).await.1, b"hi\n");

        let paths = ["dir/absent/x", "-n/x", "top"].map(GitBytes::from).to_vec();
        let (_, data) = replica.read(ObjectQuery::Directories { commit: commit(), paths }).await;
        let trees = ["main:", "main:dir"].map(|tree| replica.run(&["cat-file", "tree", tree], b""));
        assert_eq!(data, trees.concat());

        let prefix = format!("--prefix=-x-{:.7}/", replica.id("main"));
        for (format, name) in [(ArchiveFormat::TarGz, "tar.gz"), (ArchiveFormat::Zip, "zip")] {
            let query = ObjectQuery::Archive { commit: commit(), format, stem: "-x".to_owned() };
            let (_, data) = replica.read(query).await;
            let expected = replica.run(&["archive", "--format", name, &prefix, "main"], b"");
            // The times in a zip file depend on the environment's time zone.
            assert_eq!(data.len(), expected.len());
            assert!(format == ArchiveFormat::Zip || data == expected);
        }
        replica.wait_for_empty_staging().await;
    }
}

#[tokio::test]
async fn names_resolve_as_in_git_but_abbreviations_only_to_visible_commits() {
    for format in FORMATS {
        let replica = Replica::new(format);
        replica.text(&["symbolic-ref", "refs/heads/alias", "refs/hidden/unrelated"]);
        let dangling = replica.commit("");
        let short = |revision: &str| plain(Start::Abbreviation(replica.id(revision)[..9].into()));
        let walk = |steps: &[Step]| Resolved { steps: steps.to_vec(), ..replica.name("merged") };
        for (commit, expected) in [
            (walk(&[Step::Parent(2), Step::Parent(0)]), Some("side")),
            (walk(&[Step::Ancestor(2)]), Some("main~")),
            (walk(&[Step::Ancestor(u32::MAX)]), None),
            (walk(&[Step::Parent(3)]), None),
            (replica.name("v1"), Some("main")),
            (replica.name("main:dir"), None),
            (short("main~"), Some("main~")),
            (short("main:dir"), None),
            (short("refs/hidden/unrelated"), None),
            (short(&dangling), None),
            (plain(Start::Id("main".to_owned())), None),
        ] {
            let found = match replica.ask(ObjectQuery::Commit { commit, files: None }).await {
                Answer::Commit { commit, .. } => Some(commit.id),
                Answer::NotFound(Missing::Name) => None,
                other => panic!("{other:?}"),
            };
            assert_eq!(found, expected.map(|revision| replica.id(revision)));
        }
    }
}

#[tokio::test]
async fn changes_equal_gits_on_every_page() {
    for format in FORMATS {
        let replica = Replica::new(format);
        for revision in ["main~", "main", "merged"] {
            let query =
                |page| ObjectQuery::Commit { commit: replica.name(revision), files: Some(page) };
            let Answer::Commit { changes: Some(all), .. } = replica.ask(query(ALL)).await else {
                panic!("no changes");
            };
            let show = ["show", "--format=", "--first-parent", revision];
            let counts = replica.text(&[&show[..], &["--numstat"]].concat());
            assert_eq!(all.files.items.len(), counts.lines().count());
            for (file, line) in all.files.items.iter().zip(counts.lines()) {
                let start = format!("{}\t{}\t", file.additions, file.deletions);
                assert!(line.replace("-\t-\t", "0\t0\t").starts_with(&start), "{line}");
            }

            let diff = replica.text(&show);
            let is_hunk = |line: &&str| {
                line.starts_with(['@', ' ', '+', '-', '\\'])
                    && !line.starts_with("--- ")
                    && !line.starts_with("+++ ")
            };
            let patches = all.files.items.iter().filter_map(|file| file.patch.as_deref());
            let lines: Vec<_> = patches.flat_map(str::lines).collect();
            assert_eq!(lines, diff.lines().filter(is_hunk).collect::<Vec<_>>());

            for (skip, file) in all.files.items.iter().enumerate() {
                let answer = replica.ask(query(Page { skip, limit: 1 })).await;
                let Answer::Commit { changes: Some(one), .. } = answer else { panic!("no page") };
                assert_eq!(one.files.items, std::slice::from_ref(file));
                assert_eq!(one.files.has_more, skip + 1 < all.files.items.len());
                assert_eq!((one.additions, one.deletions), (all.additions, all.deletions));
            }
            if revision == "main" {
                let has =
                    |status: ChangeStatus| all.files.items.iter().any(|file| file.status == status);
                assert!(has(ChangeStatus::Renamed("dir/deep/old".into())));
                assert!(has(ChangeStatus::TypeChanged) && has(ChangeStatus::Removed));
            }
        }
    }
}

#[tokio::test]
async fn histories_and_comparisons_equal_gits() {
    for format in FORMATS {
        let replica = Replica::new(format);
        let none = HistoryFilter::default;
        let time = Some(Timestamp::from_secs(2_000));
        let mut cases = vec![
            (none(), vec![]),
            (HistoryFilter { since: time, ..none() }, vec!["--since=@2000 +0000"]),
            (HistoryFilter { until: time, ..none() }, vec!["--until=@2000 +0000"]),
            (HistoryFilter { author: Some("ann@".into()), ..none() }, vec!["--author=ann@"]),
            (HistoryFilter { committer: Some(".*".into()), ..none() }, vec!["-0"]),
            (HistoryFilter { path: "../x".into(), ..none() }, vec!["-0"]),
        ];
        for path in ["*", ":(glob)*", "-n", "dir", "dir/deep/old"] {
            cases.push((HistoryFilter { path: path.into(), ..none() }, vec!["--", path]));
        }
        for (filter, options) in cases {
            let answer = replica.ask(replica.history_query("merged", filter.clone())).await;
            let Answer::History(page) = answer else { panic!("{answer:?}") };
            let log = [&["log", "--format=%H", "merged"][..], &options].concat();
            assert_eq!(ids(&page.items), replica.text(&log), "{options:?}");
            let query =
                ObjectQuery::CommitCount { commit: replica.name("merged"), filter, limit: None };
            let count = replica.ask(query).await;
            assert_eq!(count, Answer::CommitCount(page.items.len()), "{options:?}");
        }

        let ahead = replica.text(&["rev-list", "--reverse", "conflict..merged"]);
        for (skip, id) in ahead.lines().chain([""]).enumerate() {
            let base = replica.name("conflict");
            let page = Page { skip, limit: 1 };
            let query = ObjectQuery::Compare { base, head: replica.name("merged"), page };
            let Answer::Comparison(found) = replica.ask(query).await else { panic!("no answer") };
            assert_eq!(ids(&found.commits.items), id);
            assert_eq!(found.commits.has_more, skip < 2);
            assert_eq!((found.ahead_by, found.behind_by), (3, 1));
            assert_eq!(found.changes.is_some(), skip == 0);
            assert_eq!(found.merge_base.id, replica.id("main~"));
            assert_eq!(found.merge_base.author.to_string(), "Ann <ann@example.org> 1000 -0130");
        }
    }
}

#[tokio::test]
async fn old_encodings_and_malformed_identities_are_listed() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let tree = format!("tree {}\n", replica.id("main:"));
    let rest = b"author \xe9 <e> 99999999999999999 +9999\ncommitter nobody\n\
        encoding ISO-8859-1\n\n\xe9\n\n";
    let id = replica.write("commit", &[tree.as_bytes(), rest].concat());
    let answer = replica.ask(replica.history_query(&id, HistoryFilter::default())).await;
    let Answer::History(page) = answer else { panic!("{answer:?}") };
    assert_eq!(page.items[0].author.to_string(), "é <e> 0 +0000");
    assert_eq!(page.items[0].committer.to_string(), " <> 0 +0000");
    assert_eq!(page.items[0].message, "é");
}

#[tokio::test]
async fn merges_equal_gits_and_leave_nothing_behind() {
    for format in FORMATS {
        let replica = Replica::new(format);
        let objects = replica.text(&["count-objects"]);
        let conflict = Paged { items: vec!["*".into()], has_more: false };
        for (head, expected) in [
            ("main~", Answer::Merge(MergeResult::UpToDate)),
            ("conflict", Answer::Merge(MergeResult::Conflict(conflict))),
            ("refs/hidden/unrelated", Answer::NotFound(Missing::MergeBase)),
        ] {
            assert_eq!(replica.ask(replica.merge_query("main", head)).await, expected);
        }

        let (answer, pack) = replica.read(replica.merge_query("main", "side")).await;
        let Answer::Merge(MergeResult::Merged(commit)) = answer else { panic!("{answer:?}") };
        assert_eq!(replica.text(&["count-objects"]), objects);
        replica.wait_for_empty_staging().await;
        // The tree is in the pack although the replica has it.
        assert_eq!(pack[8..12], 2_u32.to_be_bytes());
        replica.run(&["index-pack", "--strict", "--stdin"], &pack);
        assert_eq!(commit.tree, replica.id("merged:"));
        let found = replica.text(&["log", "-1", "--format=%T %P", &commit.id]);
        assert_eq!(found, format!("{} {} {}", commit.tree, replica.id("main"), replica.id("side")));
    }
}

#[tokio::test]
async fn merges_do_not_change_the_times_of_shared_packs() {
    let replica = Replica::new(ObjectFormat::Sha1);
    replica.text(&["repack", "--quiet", "-a", "-d"]);
    let link = replica.path.with_extension("link");
    std::fs::hard_link(&crate::testing::pack_files(&replica.path, "pack")[0], &link).unwrap();
    let time = std::time::UNIX_EPOCH + std::time::Duration::from_hours(24);
    std::fs::File::open(&link).unwrap().set_modified(time).unwrap();
    let loose = replica.text(&["commit-tree", "-m", "loose", "-p", "side", "side^{tree}"]);

    // The pack already has the merged tree.
    let answer = replica.ask(replica.merge_query("main", &loose)).await;
    let Answer::Merge(MergeResult::Merged(commit)) = answer else { panic!("{answer:?}") };
    assert_eq!(commit.tree, replica.id("merged:"));
    assert_eq!(std::fs::metadata(&link).unwrap().modified().unwrap(), time);
    replica.wait_for_empty_staging().await;
    replica.text(&["cat-file", "-e", &loose]);
}

#[tokio::test]
async fn merges_follow_the_attributes_of_the_base() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let commit = |attributes: &str, content: &str, parents: &[&str]| {
        let attributes = replica.write("blob", attributes.as_bytes());
        let file = replica.write("blob", content.as_bytes());
        let lines = format!("100644 blob {attributes}\t.gitattributes\n100644 blob {file}\tf\n");
        let directory = replica.feed(&["mktree"], lines.as_bytes());
        let tree = replica.feed(&["mktree"], format!("040000 tree {directory}\td\n").as_bytes());
        replica.text(&[&["commit-tree", "-m", "message", tree.as_str()][..], parents].concat())
    };
    let root = commit("", "1\n2\n3\n", &[]);
    for (of_base, of_head, content, is_merged) in [
        ("f -merge", "", "1\n2\nb\n", false),
        ("f binary", "", "1\n2\nb\n", false),
        ("f merge=union", "", "b\n2\n3\n", true),
        ("", "f merge=union", "b\n2\n3\n", false),
        ("f merge=false filter=false", "", "1\n2\nb\n", true),
    ] {
        let base = commit(of_base, "a\n2\n3\n", &["-p", &root]);
        let head = commit(of_head, content, &["-p", &root]);
        let answer = replica.ask(replica.merge_query(&base, &head)).await;
        let Answer::Merge(result) = answer else { panic!("{answer:?}") };
        assert_eq!(matches!(result, MergeResult::Merged(_)), is_merged, "{of_base}, {of_head}");
    }
}
