//! Compares the packer's responses with git's, while a generated repository changes.

use std::fmt::Write as _;

use trued_git::refs::RefSnapshot;
use trued_model::base::BaseSpec;
use trued_model::wire::query::RepackQuery;
use trued_model::wire::{ForkRequest, ReplicaIdentity};
use trued_testkit::git::git_command;
use trued_testkit::process::output_with_input;

use super::history::History;
use super::*;
use crate::testing::fileserver::{identity, try_git};

const ROUNDS: usize = 9;
const REQUESTS_PER_ROUND: usize = 5;

#[derive(Debug, Default)]
struct Totals {
    packs: usize,
    declined: usize,
    bytes: usize,
    git_bytes: usize,
}

#[tokio::test]
async fn responses_have_the_objects_that_git_sends() {
    let first = std::env::var("TRUED_TEST_SEED").map_or(0, |seed| seed.parse().unwrap());
    let count = if trued_testkit::is_full_run() { 100 } else { 4 };
    let mut totals = Totals::default();
    for seed in first..first + count {
        println!("TRUED_TEST_SEED={seed}");
        let format = if seed % 2 == 0 { ObjectFormat::Sha1 } else { ObjectFormat::Sha256 };
        Box::pin(compare_over_time(History::new(seed, format), &mut totals)).await;
    }
    println!("{totals:?}");
    assert!(totals.declined * 2 < totals.packs, "{totals:?}");
    assert!(totals.bytes * 10 <= totals.git_bytes * 11, "{totals:?}");
}

async fn compare_over_time(mut history: History, totals: &mut Totals) {
    // Git gives each of the latest hundred commits a bitmap.
    history.grow(if history.one_in(2) { 160 } else { 10 }, history.one_in(2));
    let mut server = Server::import(&history.origin).await;
    for round in 0..ROUNDS {
        history.grow(1 + history.below(5), false);
        push(&server, &history);
        let work = operation_context();
        match history.below(6) {
            _ if round == ROUNDS / 2 => fork(&mut server).await,
            0 => server.purge().await,
            1 => drop(
                repair::repack(&server.files.store, server.id, RepackQuery::default(), &work)
                    .await
                    .unwrap(),
            ),
            _ => {}
        }
        for _ in 0..REQUESTS_PER_ROUND {
            compare(&server, &history, totals).await;
        }
    }
}

/// Copies the origin's refs, as a client, the content API or stock git would store them.
fn push(server: &Server, history: &History) {
    let origin = &history.origin;
    let tips = origin.git(&["for-each-ref", "--format=%(objectname)"], b"");
    match history.below(5) {
        0 => {
            let fetch = [
                "-c",
                "fetch.unpackLimit=9999",
                "-c",
                "gc.auto=0",
                "fetch",
                "-q",
                "--no-write-fetch-head",
            ];
            git(
                &server.path(),
                &[&fetch[..], &[origin.path.to_str().unwrap(), "+refs/*:refs/*"]].concat(),
                b"",
            );
        }
        1 => server.receive(origin, &tips, &["--window=0", "--no-reuse-delta"]),
        _ => server.receive(origin, &tips, &["--thin", "--delta-base-offset", "--no-reuse-delta"]),
    }
    let updates = origin.git(&["for-each-ref", "--format=update %(refname) %(objectname)"], b"");
    git(&server.path(), &["update-ref", "--stdin"], format!("{updates}\n").as_bytes());
    if history.one_in(3) {
        git(&server.path(), &["pack-refs", "--all"], b"");
    }
}

/// Continues with a fork of the visible refs.
async fn fork(server: &mut Server) {
    let mut refs = RefSnapshot::read(&server.path(), server.format).unwrap();
    refs.list.retain(|(name, _)| !name.starts_with(HIDDEN.as_bytes()));
    server.id = RepositoryId(ID.0 + 1);
    let request = ForkRequest {
        identity: ReplicaIdentity { repository: server.id, ..identity(server.format, 1) },
        source: ID,
        head: refs.head.clone(),
        refs: refs.to_text().into(),
        base: None,
        fresh: BaseSpec::new(ID, [text(&server.files.path(), &["rev-parse", "main"], b"")]),
    };
    repair::fork(&server.files.store, &request, None, &operation_context()).await.unwrap();
}

/// Returns a client that has cloned nothing, or some commits, and a request that it could send.
fn generate(server: &Server, history: &History) -> (Origin, Request) {
    let refs = text(
        &server.path(),
        &["for-each-ref", "--format=%(objectname)", "refs/heads", "refs/tags"],
        b"",
    );
    let tips: Vec<_> = refs.lines().map(str::to_owned).collect();
    let wants = match history.below(8) {
        0 | 1 => tips,
        2 => {
            let objects =
                text(&server.path(), &["rev-list", "--objects", "--no-object-names", "main"], b"");
            let objects: Vec<_> = objects.lines().collect();
            (0..3).map(|_| (*history.pick(&objects)).to_owned()).collect()
        }
        _ => (0..=history.below(2)).map(|_| history.pick(&tips).clone()).collect(),
    };
    let mut request = Request { is_version_0: history.one_in(3), wants, ..Request::default() };
    request.flags = ["thin-pack", "include-tag", "no-done"].into();
    request.flags.retain(|_| !history.one_in(4));

    let client = Origin::empty(server.format);
    if !history.one_in(3) {
        let recent = &history.commits
            [history.commits.len().saturating_sub(if history.one_in(4) { 999 } else { 12 })..];
        request.haves = (0..=history.below(4)).map(|_| history.pick(recent).0.clone()).collect();
        request.is_negotiating = history.one_in(2);
        let depth = history.one_in(3).then(|| format!("--depth={}", 1 + history.below(3)));
        let mut fetch = vec!["fetch", "-q", "--no-tags"];
        fetch.extend(depth.as_deref());
        fetch.push(history.origin.path.to_str().unwrap());
        fetch.extend(request.haves.iter().map(String::as_str));
        client.git(&fetch, b"");
        let shallows = std::fs::read_to_string(client.path.join("shallow")).unwrap_or_default();
        request.arguments.extend(shallows.lines().map(|id| format!("shallow {id}")));
    }
    if history.one_in(3) {
        request.arguments.push(format!("deepen {}", history.pick(&[1, 1, 2, 5])));
    }
    if history.one_in(4) {
        request.arguments.push("filter blob:none".to_owned());
    }
    (client, request)
}

fn ask_git(server: &Server, request: &Request) -> Response {
    let mut command = git_command(&server.path());
    command.env("GIT_PROTOCOL", request.protocol());
    command.args(["-c", "uploadpack.allowFilter=true", "-c", "uploadpack.allowAnySHA1InWant=true"]);
    command.args(["upload-pack", "--stateless-rpc", "."]);
    let output = output_with_input(&mut command, &request.encode(server.format));
    assert!(output.status.success(), "{request:?}: {}", String::from_utf8_lossy(&output.stderr));
    Response::parse(&output.stdout)
}

async fn compare(server: &Server, history: &History, totals: &mut Totals) {
    let (client, request) = generate(server, history);
    let before = server.gits_started();
    let ours = server.fetch(&request).await.unwrap();
    if server.gits_started() > before {
        let checker = &server.files.store.pack_checker;
        for reason in ["unindexed", "limit", "objects", "busy", "failed"] {
            assert_eq!(checker.declines(reason), 0, "{reason}: {request:?}");
        }
        // Only git negotiates trees and blobs, and deepens a shallow clone.
        assert!(!request.haves.is_empty(), "{request:?}");
        totals.declined += 1;
        return;
    }
    let theirs = ask_git(server, &request);
    // Versions of git differ in which common commits they acknowledge.
    let outline = |response: &Response| {
        let is_kept = |line: &&String| !line.starts_with("ACK ") && !line.starts_with("shallow ");
        let shallows = response.lines.iter().filter(|line| line.starts_with("shallow "));
        let rest: Vec<_> = response.lines.iter().filter(is_kept).cloned().collect();
        (rest, shallows.cloned().collect::<BTreeSet<_>>())
    };
    // Git can miss that it is ready in protocol 0, which only costs another round.
    let may_be_earlier = request.is_version_0 && request.is_negotiating && theirs.pack.is_empty();
    if !may_be_earlier {
        assert_eq!(outline(&ours), outline(&theirs), "{request:?}");
    }
    if ours.pack.is_empty() {
        return;
    }
    totals.packs += 1;
    if !theirs.pack.is_empty() && theirs.pack.len() < 500_000 {
        totals.bytes += ours.pack.len();
        totals.git_bytes += theirs.pack.len();
    }

    let empty = Origin::empty(server.format);
    let is_thin = request.flags.contains(&"thin-pack");
    let sent = ours.objects(if is_thin { &client.path } else { &empty.path }, server.format);
    let from_nothing = Request { haves: Vec::new(), is_negotiating: false, ..request.clone() };
    let mut reached = ask_git(server, &from_nothing).objects(&empty.path, server.format);
    // With a filter, git can leave out an object that is wanted by name.
    reached.extend(request.wants.iter().cloned());
    assert!(sent.is_subset(&reached), "{:?} for {request:?}", &sent - &reached);

    let had = client.git(&["cat-file", "--batch-all-objects", "--batch-check=%(objectname)"], b"");
    let had: BTreeSet<_> = had.lines().map(str::to_owned).collect();
    let lacking = &(&reached - &sent) - &had;
    let targets = lacking.iter().fold(String::new(), |mut names, id| {
        writeln!(names, "{id}^{{}}").unwrap();
        names
    });
    let (_, targets, _) =
        try_git(&server.path(), &["cat-file", "--batch-check=%(objectname)"], targets.as_bytes());
    for (id, target) in lacking.iter().zip(String::from_utf8(targets).unwrap().lines()) {
        let is_optional_tag = id != target && !sent.contains(target) && !request.wants.contains(id);
        assert!(is_optional_tag && !request.haves.is_empty(), "{id} is lacking for {request:?}");
    }
}
