//! Scrubbing finds what nothing else sees; packing changes no reference, loses no object and deletes under no reader.

use super::support::{Fileserver, ID, Origin, assert_sound, git, pair, picture, try_git, work};
use crate::agent::content;
use crate::agent::store::Work;
use crate::model::fleet::ObjectFormat::{Sha1, Sha256};
use crate::model::wire::Progress;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// A loose object that a reference leads to, and no tip.
fn loose_blob(copy: &Path) -> PathBuf {
    let tree = String::from_utf8(git(copy, &["ls-tree", "main"], b"")).unwrap();
    let oid = tree.split_whitespace().nth(2).unwrap().to_owned();
    // Out of its pack: the object is loose from now on.
    let packs = copy.join("objects/pack");
    let aside = copy.join("aside");
    fs::rename(&packs, &aside).unwrap();
    fs::create_dir(&packs).unwrap();
    for entry in fs::read_dir(&aside).unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_some_and(|ending| ending == "pack") {
            git(copy, &["unpack-objects", "-q"], &fs::read(path).unwrap());
        }
    }
    fs::remove_dir_all(aside).unwrap();
    let path = copy.join(format!("objects/{}/{}", &oid[..2], &oid[2..]));
    fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
    path
}

fn names(directory: &Path, ending: &str) -> Vec<String> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name());
    let names = entries.map(|name| name.into_string().unwrap());
    names.filter(|name| name.ends_with(ending)).collect()
}

#[tokio::test]
async fn a_whole_copy_is_found_whole_in_either_format() {
    for format in [Sha1, Sha256] {
        let (one, two) = pair(&Origin::new(format)).await;
        let seen = two.scrub().await;
        assert!(seen.deep && seen.problem.is_none(), "{seen:?}");
        assert_eq!(seen.checksum, one.verify().await.checksum);
    }
}

#[tokio::test]
async fn damage_is_found_behind_any_number_of_things_that_git_dislikes() {
    let (_one, two) = pair(&Origin::new(Sha1)).await;
    let (copy, packs) = (two.path(), two.path().join("objects/pack"));
    let pack = packs.join(&names(&packs, ".pack")[0]);
    let main = String::from_utf8(git(&copy, &["rev-parse", "main"], b"")).unwrap();
    // Old tags without a tagger: git has a line for each.
    let tags: Vec<String> = (0..400).map(|n| format!("tag old-{n}\nfrom {main}data 1\nx\n")).collect();
    let tags = tags.concat();
    git(&copy, &["-c", "fastimport.unpackLimit=0", "fast-import", "--quiet"], tags.as_bytes());
    assert_eq!(two.scrub().await.problem, None, "that is no damage");
    let mut bytes = fs::read(&pack).unwrap();
    // The last object is a file's content: before the pack's hash stands its own check sum.
    let last = bytes.len() - 21;
    bytes[last] ^= 1;
    fs::remove_file(&pack).unwrap();
    fs::write(&pack, bytes).unwrap();
    // Git looks at the newest pack first.
    let old = std::time::SystemTime::UNIX_EPOCH + Duration::from_hours(24 * 365);
    fs::File::open(&pack).unwrap().set_modified(old).unwrap();
    assert_eq!(two.verify().await.problem, None, "references and trailers do not show it");
    assert!(two.scrub().await.problem.is_some());
}

#[tokio::test]
async fn a_loose_object_that_is_empty_or_torn_is_found_by_the_scrub_alone() {
    for keep in [0, 9] {
        let (_one, two) = pair(&Origin::new(Sha1)).await;
        let blob = loose_blob(&two.path());
        let content = fs::read(&blob).unwrap();
        fs::write(&blob, &content[..keep]).unwrap();
        assert_eq!(two.verify().await.problem, None, "references and packs do not show it");
        let seen = two.scrub().await;
        assert!(seen.deep && seen.problem.is_some(), "{keep}: {seen:?}");
    }
}

#[tokio::test]
async fn a_bit_that_flipped_within_a_pack_is_found() {
    let (_one, two) = pair(&Origin::new(Sha1)).await;
    let packs = two.path().join("objects/pack");
    let pack = packs.join(&names(&packs, ".pack")[0]);
    let mut content = fs::read(&pack).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 4;
    fs::set_permissions(&pack, fs::Permissions::from_mode(0o644)).unwrap();
    fs::write(&pack, content).unwrap();
    let problem = two.scrub().await.problem.expect("damage");
    assert!(problem.contains("pack"), "git's own words: {problem}");
}

#[tokio::test]
async fn old_sins_of_history_are_no_damage() {
    let origin = Origin::new(Sha1);
    let tree = origin.git(&["rev-parse", "main^{tree}"], b"");
    let commit = format!("tree {tree}\nauthor a <a@b> 1 +0000\n\nno committer\n");
    let commit =
        origin.git(&["hash-object", "-t", "commit", "-w", "--stdin", "--literally"], commit.as_bytes());
    origin.reference("refs/heads/odd", &commit);
    origin.symbolic("refs/s/nowhere", "refs/heads/nowhere");
    assert_ne!(try_git(&origin.path, &["fsck"], b"").0, Some(0), "git dislikes it");
    let (_one, two) = pair(&origin).await;
    assert_eq!(two.scrub().await.problem, None);
}

#[tokio::test]
async fn legacy_faults_survive_import_replication_and_scrub() {
    let origin = Origin::new(Sha1);
    let write = |kind: &str, body: &[u8]| {
        origin.git(&["hash-object", "-t", kind, "-w", "--stdin", "--literally"], body)
    };
    let subtree = origin.git(&["rev-parse", "main^{tree}"], b"");
    let mut entry = b"040000 padded\0".to_vec();
    entry.extend((0..40).step_by(2).map(|at| u8::from_str_radix(&subtree[at..at + 2], 16).unwrap()));
    let tree = write("tree", &entry);
    for (number, ident) in
        ["n <e> 1 +051800", "n <e>1 +0000", "n <e> x +0000", "n <e 1 +0000"].iter().enumerate()
    {
        let commit =
            write("commit", format!("tree {tree}\nauthor {ident}\ncommitter {ident}\n\nx\n").as_bytes());
        origin.reference(&format!("refs/heads/legacy{number}"), &commit);
    }
    let (imported, replicated) = pair(&origin).await;
    assert_eq!(imported.scrub().await.problem, None);
    assert_eq!(replicated.scrub().await.problem, None);
}

/// A copy in several packs, with loose objects in and out of reach.
async fn scattered() -> (Origin, Fileserver, String) {
    let origin = Origin::new(Sha1);
    let (_one, two) = pair(&origin).await;
    let copy = two.path();
    let mut parent = String::from_utf8(git(&copy, &["rev-parse", "main"], b"")).unwrap().trim().to_owned();
    for number in 0..4 {
        let tree = String::from_utf8(git(&copy, &["rev-parse", "main^{tree}"], b"")).unwrap();
        let message = format!("more {number}");
        let commit = git(&copy, &["commit-tree", "-m", &message, "-p", &parent, tree.trim()], b"");
        parent = String::from_utf8(commit).unwrap().trim().to_owned();
        git(&copy, &["update-ref", "refs/heads/more", &parent], b"");
        git(&copy, &["repack", "-q", "-d"], b"");
    }
    let lost = git(&copy, &["hash-object", "-w", "--stdin"], b"out of reach");
    (origin, two, String::from_utf8(lost).unwrap().trim().to_owned())
}

#[tokio::test]
async fn packing_leaves_one_pack_in_reach_and_what_makes_reading_cheap() {
    let (_origin, two, lost) = scattered().await;
    let (before, checksum) = (picture(&two.path()), two.verify().await.checksum);
    let done = two.repack().await;
    assert_eq!((done.packs, done.loose, done.indexed), (2, 0, true), "{}", done.message);
    assert_eq!(picture(&two.path()), before);
    assert_sound(&two.path());
    git(&two.path(), &["cat-file", "-e", &lost], b"");
    let packs = two.path().join("objects/pack");
    assert_eq!((names(&packs, ".bitmap").len(), names(&packs, ".mtimes").len()), (1, 1));
    assert!(packs.join("multi-pack-index").is_file());
    let seen = two.scrub().await;
    assert_eq!((seen.checksum, seen.problem, seen.indexed), (checksum, None, true));
    let again = two.repack().await;
    assert_eq!(again.packs, 2, "what is well packed stays: {}", again.message);
}

/// Makes a file so many days older.
fn age(path: &Path, days: u64) {
    let file = fs::File::open(path).unwrap();
    let then = file.metadata().unwrap().modified().unwrap() - Duration::from_hours(24 * days);
    file.set_modified(then).unwrap();
}

/// A commit that no reference leads to.
fn commit(copy: &Path, message: &str) -> String {
    let made = git(copy, &["commit-tree", "-m", message, "main^{tree}"], b"");
    String::from_utf8(made).unwrap().trim().to_owned()
}

/// A branch with a commit of its own, in a pack of its own, as a push brings it.
fn bring(copy: &Path, branch: &str) {
    let tip = commit(copy, branch);
    git(copy, &["update-ref", &format!("refs/heads/{branch}"), &tip], b"");
    git(copy, &["repack", "-q", "-d"], b"");
}

/// A commit that a packing found out of reach so many days ago.
fn lost_for(copy: &Path, days: u64) -> String {
    let lost = commit(copy, &format!("lost for {days} days"));
    age(&copy.join(format!("objects/{}/{}", &lost[..2], &lost[2..])), days);
    git(copy, &["-c", "repack.writeBitmaps=false", "repack", "-q", "-d", "--cruft"], b"");
    lost
}

fn is_there(copy: &Path, object: &str) -> bool {
    try_git(copy, &["cat-file", "-e", object], b"").0 == Some(0)
}

#[tokio::test]
async fn what_is_out_of_reach_for_thirty_days_goes_and_what_is_younger_stays() {
    let (_origin, two, young) = scattered().await;
    let [old, younger] = [31, 29].map(|days| lost_for(&two.path(), days));
    two.repack().await;
    assert_eq!([&old, &younger, &young].map(|object| is_there(&two.path(), object)), [false, true, true]);
}

#[tokio::test]
async fn what_went_out_of_reach_just_now_stays_however_old_its_pack_is() {
    let (_origin, two, _) = scattered().await;
    let (copy, packs) = (two.path(), two.path().join("objects/pack"));
    let tip = String::from_utf8(git(&copy, &["rev-parse", "more"], b"")).unwrap().trim().to_owned();
    for pack in names(&packs, ".pack") {
        age(&packs.join(pack), 400);
    }
    git(&copy, &["update-ref", "-d", "refs/heads/more"], b"");
    two.repack().await;
    assert!(is_there(&copy, &tip));
}

/// Packs a copy that changes when new packs are there and the old ones are about to go.
async fn repack_beside(two: &Fileserver, change: impl Fn(&Path) + Send + Sync + 'static) {
    let reading = Mutex::new(Some(two.store.holds.read(ID).await));
    let copy = two.path();
    let progress = move |progress: Progress| {
        if progress.phase.contains("reads to end")
            && let Some(reading) = reading.lock().unwrap().take()
        {
            change(&copy);
            drop(reading);
        }
    };
    let work = Work { cancel: CancellationToken::new(), progress: Arc::new(progress) };
    let done = content::repack(&two.store, ID, &work).await.unwrap();
    assert!(!done.message.contains("stay"), "{}", done.message);
}

/// Packs a copy while a reference comes that leads to this commit.
async fn repack_while_back(two: &Fileserver, lost: &str) {
    let oid = lost.to_owned();
    let change = move |copy: &Path| drop(git(copy, &["update-ref", "refs/heads/back", &oid], b""));
    repack_beside(two, change).await;
    assert!(is_there(&two.path(), lost));
    assert_sound(&two.path());
}

#[tokio::test]
async fn what_comes_back_into_reach_while_a_copy_is_packed_stays() {
    let (_origin, two, _) = scattered().await;
    let lost = lost_for(&two.path(), 31);
    repack_while_back(&two, &lost).await;
}

#[tokio::test]
async fn an_old_pack_of_just_what_comes_back_into_reach_stays() {
    let (_origin, two, other) = scattered().await;
    let (copy, packs) = (two.path(), two.path().join("objects/pack"));
    fs::remove_file(copy.join(format!("objects/{}/{}", &other[..2], &other[2..]))).unwrap();
    let lost = lost_for(&copy, 31);
    let alone = names(&packs, ".mtimes")[0].replace(".mtimes", ".pack");
    repack_while_back(&two, &lost).await;
    assert!(packs.join(alone).is_file(), "packed once more it has the same name");
}

#[tokio::test]
async fn what_is_out_of_reach_keeps_its_age_when_a_push_comes_while_a_copy_is_packed() {
    let (_origin, two, _) = scattered().await;
    two.repack().await;
    let packs = two.path().join("objects/pack");
    let dated = names(&packs, ".mtimes");
    assert_eq!(dated.len(), 1);
    bring(&two.path(), "before");
    repack_beside(&two, |copy| bring(copy, "meanwhile")).await;
    assert_eq!(names(&packs, ".mtimes"), dated);
}

#[tokio::test]
async fn of_a_copy_that_is_always_read_no_second_whole_pack_is_written() {
    let (_origin, two, _) = scattered().await;
    let reading = two.store.holds.read(ID).await;
    let done = two.repack().await;
    assert!(done.message.contains("old packs stay"), "{}", done.message);
    let packs = || {
        let mut packs = names(&two.path().join("objects/pack"), ".pack");
        packs.sort();
        packs
    };
    bring(&two.path(), "since");
    let before = packs();
    let refusal = content::repack(&two.store, ID, &work()).await.unwrap_err();
    assert!(refusal.message.contains("read all the while"), "{refusal}");
    assert_eq!(packs(), before);
    let index = fs::read(two.path().join("objects/pack/multi-pack-index")).unwrap();
    let index = String::from_utf8_lossy(&index);
    let left_out = before.iter().find(|pack| !index.contains(&pack.replace(".pack", ".idx")));
    assert_eq!(left_out, None, "readers find what came since by the index");
    drop(reading);
    let done = two.repack().await;
    assert_eq!((done.packs, done.loose, done.indexed), (2, 0, true), "{}", done.message);
    assert_sound(&two.path());
}

#[tokio::test]
async fn nothing_is_deleted_while_a_copy_is_being_made() {
    let (_origin, two, _) = scattered().await;
    let manifest = content::hold(&two.store, ID, content::Holder::Reader).await.unwrap();
    let done = two.repack().await;
    assert!(done.message.contains("the copy was read all the while"), "{}", done.message);
    for file in &manifest.files {
        assert!(two.path().join(&file.path).is_file(), "{} is promised", file.path);
    }
    content::release(&two.store, ID, &manifest.hold).await.unwrap();
    assert_eq!(two.repack().await.packs, 2);
}

#[tokio::test]
async fn a_wrong_commit_graph_is_removed_and_written_anew() {
    let (_origin, two, _) = scattered().await;
    two.repack().await;
    let graph = two.path().join("objects/info/commit-graph");
    let mut content = fs::read(&graph).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::set_permissions(&graph, fs::Permissions::from_mode(0o644)).unwrap();
    fs::write(&graph, content).unwrap();
    let seen = two.scrub().await;
    assert!(seen.problem.is_none() && !seen.indexed && !graph.exists(), "{seen:?}");
    assert!(two.repack().await.indexed && graph.exists());
}
