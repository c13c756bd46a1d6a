//! Tests for which packs and commands are accepted, and which are rejected with git's message.

use super::*;
use trued_testkit::git::git_command;
use trued_testkit::process::output_with_input;

#[tokio::test]
async fn creates_updates_and_deletes_refs_without_flagging() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let pack = fixture.pack(&second, &first, &[]);
    fixture.push(1, &[change("refs/heads/main", Some(&first), Some(&second))], pack).await;
    assert_eq!(fixture.version().await, 2);

    // Existing objects need no pack. An empty pack, as git sends it, is equivalent.
    let created =
        [change("refs/heads/a", None, Some(&first)), change("refs/tags/v1", None, Some(&second))];
    fixture.push(2, &created, Vec::new()).await;
    let empty = fixture.pack(&first, &first, &[]);
    let forced = [
        change("refs/heads/main", Some(&second), Some(&first)),
        change("refs/tags/v1", Some(&second), None),
        // A ref replaces a directory, and vice versa.
        change("refs/heads/a/b", None, Some(&second)),
        change("refs/heads/a", Some(&first), None),
    ];
    fixture.push(3, &forced, empty).await;
    fixture
        .push(
            4,
            &[
                change("refs/heads/a/b", Some(&second), None),
                change("refs/heads/a", None, Some(&first)),
            ],
            Vec::new(),
        )
        .await;
    assert_eq!(fixture.version().await, 5);
    fixture.assert_no_leftovers();
    fixture.assert_fsck_passes();
    let packs = std::fs::read_dir(fixture.replica_path().join("objects/pack")).unwrap().flatten();
    let packs =
        packs.filter(|entry| entry.path().extension().is_some_and(|extension| extension == "pack"));
    assert_eq!(packs.count(), 2, "empty packs should not be stored");
    // A later scan finds no external change.
    let generation = fixture.agent.inventory().await.generation;
    tokio::time::timeout(Duration::from_millis(400), std::future::pending::<()>())
        .await
        .unwrap_err();
    let entry = fixture.agent.inventory().await;
    assert!(!entry.entries[0].changed && entry.generation == generation, "{entry:?}");
    fixture.agent.stop().await;
}

#[tokio::test]
async fn completes_thin_pack() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    std::fs::write(fixture.work.path().join("first"), "first\n".repeat(201)).unwrap();
    let second = fixture.commit("other");
    let thin = fixture.pack(&second, &first, &["--thin", "--delta-base-offset"]);
    // Confirm that the pack is not self-contained.
    let elsewhere = tempfile::tempdir().unwrap();
    git_with_input(elsewhere.path(), &["init", "--quiet"], b"");
    let mut index_pack = git_command(elsewhere.path());
    assert!(!output_with_input(index_pack.args(["index-pack", "--stdin"]), &thin).status.success());
    fixture.push(1, &[change("refs/heads/main", Some(&first), Some(&second))], thin).await;
    fixture.assert_fsck_passes();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn rejects_corrupt_truncated_or_oversized_pack() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let good = fixture.pack(&second, &first, &[]);
    let commands = [change("refs/heads/main", Some(&first), Some(&second))];
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 0x20;
    let cut = good[..good.len() - 30].to_vec();
    let mut twice = [&good[..good.len() - 20], &good[12..good.len() - 20]].concat();
    twice[11] *= 2;
    twice.extend(<sha1::Sha1 as sha1::Digest>::digest(&twice));
    let bad: [(Vec<u8>, &str); 5] = [
        (twice, "your client packed an object twice"),
        (flipped, ""),
        (cut, "early EOF"),
        (b"PACKxyz".to_vec(), "eof before pack header"),
        (b"not a pack at all".to_vec(), "pack signature"),
    ];
    for (pack, expected) in bad {
        let ingest = fixture.begin(&commands).await;
        let error = fixture.stream(&ingest, pack).await.unwrap_err();
        assert!(
            error.code == RpcErrorCode::Rejected && error.message.contains(expected),
            "{error}"
        );
        let again = fixture.prepare(&ingest, 1, &commands).await.unwrap_err();
        assert_eq!(again.code, RpcErrorCode::NotFound, "the session should be removed");
    }
    let request = IngestRequest {
        commands: commands.to_vec(),
        max_bytes: ByteSize::new(100),
        ..IngestRequest::default()
    };
    let ingest = fixture.begin_as(&request).await;
    let error = fixture.stream(&ingest, good.clone()).await.unwrap_err();
    assert!(error.message.contains("exceeds maximum allowed size"), "{error}");
    fixture.assert_no_leftovers();
    assert!(fixture.agent.status().await.processes == 0);
    fixture.push(1, &commands, good).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn fsck_rejects_pushes_but_not_imports() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let tree = fixture.git(&["rev-parse", "HEAD^{tree}"], b"");
    let text = format!("tree {tree}\nauthor n 0 +0000\ncommitter n 0 +0000\n\nwithout addresses\n");
    let malformed = fixture
        .git(&["hash-object", "-t", "commit", "-w", "--literally", "--stdin"], text.as_bytes());
    let pack = fixture.pack(&malformed, &first, &[]);
    let commands = [change("refs/heads/odd", None, Some(&malformed))];
    let ingest = fixture.begin(&commands).await;
    let error = fixture.stream(&ingest, pack.clone()).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Rejected, "{error}");
    let request =
        IngestRequest { commands: commands.to_vec(), skip_fsck: true, ..IngestRequest::default() };
    let ingest = fixture.begin_as(&request).await;
    assert_eq!(fixture.stream(&ingest, pack).await.unwrap().rejected, []);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn missing_objects_reject_only_their_command() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let tree = fixture.git(&["rev-parse", "HEAD^{tree}"], b"");
    let good = fixture.pack(&second, &first, &[]);
    let missing_oid = "1".repeat(40);
    // A commit whose tree is missing.
    let incomplete = format!(
        "tree {missing_oid}\nauthor n <e@localhost> 0 +0000\ncommitter n <e@localhost> 0 +0000\n\n\
         x\n"
    );
    let incomplete = fixture.git(
        &["hash-object", "-t", "commit", "-w", "--literally", "--stdin"],
        incomplete.as_bytes(),
    );
    let commands = [
        change("refs/heads/main", Some(&first), Some(&second)),
        change("refs/heads/none", None, Some(&missing_oid)),
        change("refs/heads/tree", None, Some(&tree)),
        change("refs/tags/tree", None, Some(&tree)),
    ];
    let (ingest, ready) = fixture.ready(&commands, good).await;
    let rejected: Vec<_> = ready
        .rejected
        .iter()
        .map(|command| (command.name.to_string(), command.reason.as_str()))
        .collect();
    assert_eq!(rejected[0], ("refs/heads/none".to_owned(), "missing necessary objects"));
    assert!(
        rejected[1].0 == "refs/heads/tree" && rejected[1].1.contains("non-commit object"),
        "{rejected:?}"
    );
    assert_eq!(rejected.len(), 2);
    let accepted = [commands[0].clone(), commands[3].clone()];
    fixture.prepare(&ingest, 1, &accepted).await.unwrap();
    assert!(fixture.finish(&ingest, 1, true).await.unwrap().committed);
    // A pack must be connected, so git rejects the whole pack that contains this commit.
    let pack = fixture.git(&["pack-objects", "-q", "p"], format!("{incomplete}\n").as_bytes());
    let pack = std::fs::read(fixture.work.path().join(format!("p-{pack}.pack"))).unwrap();
    let ingest = fixture.begin(&[change("refs/heads/hollow", None, Some(&incomplete))]).await;
    let error = fixture.stream(&ingest, pack).await.unwrap_err();
    assert_eq!(error.code, RpcErrorCode::Rejected);
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn checks_connectivity_of_existing_unreachable_objects() {
    let fixture = PushFixture::new().await;
    let missing_oid = "1".repeat(40);
    let incomplete = format!(
        "tree {missing_oid}\nauthor n <e@localhost> 0 +0000\ncommitter n <e@localhost> 0 +0000\n\n\
         x\n"
    );
    let git_dir = format!("--git-dir={}", fixture.replica_path().display());
    let incomplete = fixture.git(
        &[&git_dir, "hash-object", "-t", "commit", "-w", "--literally", "--stdin"],
        incomplete.as_bytes(),
    );
    let first = fixture.tip();
    let commands: Vec<Change> = (0..9)
        .map(|number| {
            change(
                &format!("refs/heads/{number}"),
                None,
                Some(if number == 4 { &incomplete } else { &first }),
            )
        })
        .collect();
    let (_, ready) = fixture.ready(&commands, Vec::new()).await;
    assert_eq!(ready.rejected.len(), 1);
    assert_eq!(ready.rejected[0].name.to_string().as_str(), "refs/heads/4");
    assert_eq!(ready.rejected[0].reason.as_str(), "missing necessary objects");
    fixture.agent.stop().await;
}

#[tokio::test]
async fn rejects_new_commit_on_incomplete_unreachable_history() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    fixture.commit("lost");
    let blob = fixture.git(&["rev-parse", "HEAD:lost"], b"");
    fixture.git(&["rm", "--quiet", "lost"], b"");
    let parent = fixture.commit("parent");
    // The replica gets both commits and their trees, but not the blob that only the older one has.
    let objects = fixture.git(&["rev-list", "--objects", &parent, "--not", &first], b"");
    let objects: Vec<_> = objects.lines().filter(|line| !line.starts_with(&blob)).collect();
    let input = format!("{}\n", objects.join("\n"));
    let pack =
        git_with_input(fixture.work.path(), &["pack-objects", "-q", "--stdout"], input.as_bytes());
    git_with_input(&fixture.replica_path(), &["unpack-objects", "-q"], &pack);
    let new = fixture.commit("new");
    let commands = [change("refs/heads/main", Some(&first), Some(&new))];
    let (_, ready) = fixture.ready(&commands, fixture.pack(&new, &parent, &[])).await;
    let reasons: Vec<_> = ready.rejected.iter().map(|command| command.reason.as_str()).collect();
    assert_eq!(reasons, ["missing necessary objects"]);
    fixture.agent.stop().await;
}

#[tokio::test]
async fn accepts_new_non_commit_objects_only_outside_branches() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    fixture.git(&["tag", "--annotate", "-m", "annotated", "v1"], b"");
    for revision in ["v1", "HEAD:second", "HEAD^{tree}"] {
        let oid = fixture.git(&["rev-parse", revision], b"");
        let commands = [
            change("refs/heads/main", Some(&first), Some(&second)),
            change("refs/heads/odd", None, Some(&oid)),
            change("refs/tags/odd", None, Some(&oid)),
        ];
        let (_, ready) = fixture.ready(&commands, fixture.pack("v1", &first, &[])).await;
        let reasons: Vec<_> = ready.rejected.into_iter().map(|command| command.reason).collect();
        let reason = format!("trying to write non-commit object {oid} to branch 'refs/heads/odd'");
        assert_eq!(reasons, [reason], "{revision}");
    }
    fixture.agent.stop().await;
}

#[tokio::test]
async fn prepares_ten_thousand_refs_quickly() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let commands: Vec<Change> = (0..10_000)
        .map(|number| change(&format!("refs/heads/many/{number}"), None, Some(&first)))
        .collect();
    let (ingest, ready) = fixture.ready(&commands, Vec::new()).await;
    assert_eq!(ready.rejected, []);
    let started = std::time::Instant::now();
    fixture.prepare(&ingest, 1, &commands).await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(3 + 10), "{:?}", started.elapsed());
    assert!(fixture.finish(&ingest, 1, true).await.unwrap().committed);
    assert_eq!(fixture.listing().await.refs.len(), 10_001);
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn push_does_not_run_hooks() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let witness = tempfile::tempdir().unwrap();
    let hooks = fixture.replica_path().join("hooks");
    let mark = witness.path().join("ran");
    std::fs::create_dir_all(&hooks).unwrap();
    for hook in ["reference-transaction", "pre-receive", "update", "post-receive", "post-update"] {
        let file = hooks.join(hook);
        std::fs::write(&file, format!("#!/bin/sh\ntouch {}\n", mark.display())).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .unwrap();
    }
    git_with_input(&fixture.replica_path(), &["update-ref", "refs/heads/trap", &first], b"");
    git_with_input(&fixture.replica_path(), &["update-ref", "-d", "refs/heads/trap"], b"");
    assert!(mark.exists(), "git itself should run the hook");
    std::fs::remove_file(&mark).unwrap();
    fixture.push(1, &[change("refs/heads/new", None, Some(&first))], Vec::new()).await;
    assert!(!mark.exists(), "the push ran a hook from the replica");
    fixture.agent.stop().await;
}

#[tokio::test]
async fn accepts_sha256_push() {
    let fixture = PushFixture::with(ObjectFormat::Sha256, AgentSettings::default()).await;
    let first = fixture.tip();
    let second = fixture.commit("second");
    let pack = fixture.pack(&second, &first, &["--thin"]);
    fixture.push(1, &[change("refs/heads/main", Some(&first), Some(&second))], pack).await;
    fixture.assert_fsck_passes();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn updates_head_and_symbolic_refs() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let to = |name: &str| Some(RefTarget::Symbolic(format!("refs/heads/{name}")));
    fixture.push(1, &[change("refs/heads/next", None, Some(&first))], Vec::new()).await;
    let commands = [
        Change { name: name("HEAD"), old: to("main"), new: to("next") },
        Change { name: name("refs/heads/same"), old: None, new: to("next") },
    ];
    fixture.push(2, &commands, Vec::new()).await;
    let gone = [Change { name: name("refs/heads/same"), old: to("next"), new: None }];
    let wrong = [Change { name: name("refs/heads/same"), old: to("main"), new: None }];
    let (ingest, _) = fixture.ready(&wrong, Vec::new()).await;
    let vote = fixture.prepare(&ingest, 3, &wrong).await.unwrap();
    assert_eq!(vote.before, vote.after, "nothing should be prepared");
    fixture.push(4, &gone, Vec::new()).await;
    assert_eq!(fixture.listing().await.head, to("next").unwrap());
    fixture.assert_no_leftovers();
    fixture.agent.stop().await;
}

#[tokio::test]
async fn applies_configured_fsck_severities() {
    let fixture = PushFixture::new().await;
    let first = fixture.tip();
    let tree = fixture.git(&["rev-parse", "HEAD^{tree}"], b"");
    let malformed = format!(
        "tree {tree}\nparent {first}\nauthor n 0 +0000\ncommitter n <e@localhost> 0 +0000\n\nx\n"
    );
    let malformed = fixture.git(
        &["hash-object", "-t", "commit", "-w", "--literally", "--stdin"],
        malformed.as_bytes(),
    );
    let pack = fixture.pack(&malformed, &first, &[]);
    let commands = [change("refs/heads/odd", None, Some(&malformed))];
    let ingest = fixture.begin(&commands).await;
    let failure = fixture.stream(&ingest, pack.clone()).await.unwrap_err();
    assert!(
        failure.code == RpcErrorCode::Rejected && failure.message.contains("missingEmail"),
        "{failure}"
    );
    let PushFixture { agent, root, work, format } = fixture;
    agent.stop().await;
    for (fsck, expected) in [
        ("nosuch=warn", "nosuch"),
        ("missingEmail=perhaps", "perhaps"),
        ("missingEmail", "fault=ignore"),
        ("missingEmail=ignore --nonsense=", "fault=ignore"),
    ] {
        let options = options_with(root.path(), |options| options.settings.fsck = fsck.into());
        let error =
            crate::run(options, CancellationToken::new(), |_| {}).await.unwrap_err().to_string();
        assert!(error.starts_with("agent.fsck") && error.contains(expected), "{error}");
    }
    let lenient = options_with(root.path(), |options| {
        options.settings.fsck = "missingEmail=ignore, badTimezone=warn".into();
    });
    let fixture = PushFixture { agent: start(lenient).await, root, work, format };
    fixture.push(1, &commands, pack).await;
    fixture.agent.stop().await;
}

#[tokio::test]
async fn legacy_faults_are_accepted_unless_configured_as_errors() {
    let fixture = PushFixture::new().await;
    let tree = fixture.git(&["rev-parse", "HEAD^{tree}"], b"");
    let text = format!("tree {tree}\nauthor n <e> 1 +051800\ncommitter n <e> 1 +0000\n\nx\n");
    let commit = fixture
        .git(&["hash-object", "-t", "commit", "-w", "--literally", "--stdin"], text.as_bytes());
    let pack = fixture.pack(&commit, "", &[]);
    let commands = [change("refs/heads/old", None, Some(&commit))];
    fixture.push(1, &commands, pack.clone()).await;
    let PushFixture { agent, root, work, format } = fixture;
    agent.stop().await;
    let strict =
        options_with(root.path(), |options| options.settings.fsck = "badTimezone=error".into());
    let fixture = PushFixture { agent: start(strict).await, root, work, format };
    let error = fixture.stream(&fixture.begin(&commands).await, pack).await.unwrap_err();
    assert!(error.message.contains("badTimezone=ignore to the agent.fsck setting"), "{error}");
    fixture.agent.stop().await;
}
