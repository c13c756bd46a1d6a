//! Checking every object of a copy, politely; and what git says of it that is damage.
//!
//! A copy is judged as storage, not as history: what git dislikes about commits that were accepted long ago is the same
//! in every copy, and none of them is mended by it. What only speeds up reading (commit-graph, multi-pack-index) is
//! checked too; where that is wrong it is removed and made again by the next packing.

use super::objects::{At, broken, refused, verify_files};
use super::{disk, opened, packs, verify};
use crate::agent::git::{GitError, GitOutput, Pace};
use crate::agent::store::{Store, Work};
use crate::clock;
use crate::model::fleet::ObjectFormat;
use crate::model::id::RepositoryId;
use crate::model::wire::{Progress, Refusal, RefusalCode, VerifyAnswer};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

/// The longest check; at a third of a disk's time 2 TB take as long.
const LONG: Duration = Duration::from_hours(72);
/// How much of git's words is kept.
const WORDS: usize = 2_000;
/// Complaints about content that every git of ours knows by name: they would only hide what matters.
const CONTENT: &[&str] = &[
    "badDate",
    "badDateOverflow",
    "badEmail",
    "badName",
    "badTimezone",
    "missingEmail",
    "missingNameBeforeEmail",
    "missingSpaceBeforeDate",
    "missingSpaceBeforeEmail",
    "zeroPaddedDate",
    "zeroPaddedFilemode",
    "fullPathname",
    "nullSha1",
];

/// Checks a copy whole. One that a cheap verification finds bad already is not looked at further. Only where nothing is
/// damaged does that answer what failed in it before: a check that is broken off is owed still.
pub(super) async fn scrub(store: &Store, id: RepositoryId, work: &Work) -> Result<VerifyAnswer, Refusal> {
    let failures = store.inventory.failures(id);
    let mut answer = verify::verify(store, id, work).await?;
    if answer.checksum.is_none() {
        return Ok(answer);
    }
    let copy = opened::open(store, id).await?;
    let at = At { git: &store.git, repository: &copy.path, lock: None, cancel: &work.cancel, told: None };
    let problem = find_corruption(at, copy.format, work).await?;
    if problem.is_none() {
        mend_indexes(at).await?;
        answer.indexed &= packs::has_graph(&copy.path.join("objects"));
    }
    // References may have changed since: what is told of them is told of now.
    answer.checksum = Some(super::checksum(store, id).await?.checksum);
    if problem.is_none() {
        store.inventory.found_whole(id, failures, clock::now());
    }
    answer.problem = problem;
    answer.deep = true;
    Ok(answer)
}

/// Returns a description of the first corruption found, or `None` if the replica is healthy.
async fn find_corruption(at: At<'_>, format: ObjectFormat, work: &Work) -> Result<Option<String>, Refusal> {
    match objects(at, work).await {
        Ok(None) => check_peeled_refs(at).await,
        // Corrupt data can crash git or make it run out of memory. File checksums separate that from an overloaded host.
        Err(error) if error.code == RefusalCode::Failed => match verify_files(at, format).await {
            Err(found) if found.code == RefusalCode::Damaged => Ok(Some(found.message)),
            _ => Err(error),
        },
        result => result,
    }
}

/// Verifies the peeled tag values cached in `packed-refs`. Git advertises them to clients, but neither `git fsck` nor the
/// ref checksum covers them.
async fn check_peeled_refs(at: At<'_>) -> Result<Option<String>, Refusal> {
    let path = at.repository.join("packed-refs");
    let cached = disk::blocking(move || match std::fs::read(&path) {
        Ok(bytes) => Ok(peeled_values(&String::from_utf8_lossy(&bytes))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(disk::refusal("cannot read", &path, &error)),
    })
    .await?;
    let input = cached.iter().fold(String::new(), |text, (oid, _)| text + oid + "^{}\n");
    let arguments = ["cat-file", "--buffer", "--batch-check=%(objectname)"];
    let output = at.ask(&arguments, input.as_bytes(), 2 * input.len() + 1).await?;
    if !output.ok() {
        return Err(refused(RefusalCode::Failed, &output));
    }
    let actual = String::from_utf8_lossy(&output.stdout);
    // An entry that a loose ref overrides may name a pruned object.
    let mut pairs = cached.iter().zip(actual.lines()).filter(|(_, actual)| !actual.ends_with(" missing"));
    let wrong = pairs.find(|((_, peeled), actual)| !peeled.eq_ignore_ascii_case(actual));
    Ok(wrong
        .map(|((oid, peeled), actual)| format!("packed-refs peels {oid} to {peeled} instead of {actual}")))
}

/// Returns `(object ID, peeled object ID)` for each entry whose peeled value `packed-refs` records or implies.
fn peeled_values(packed_refs: &str) -> BTreeSet<(String, String)> {
    let mut lines = packed_refs.lines().peekable();
    let complete =
        lines.next_if(|line| line.starts_with('#')).is_some_and(|header| header.contains(" fully-peeled"));
    let mut values = BTreeSet::new();
    while let Some((oid, _)) = lines.next().and_then(|line| line.split_once(' ')) {
        let peeled = lines.next_if(|line| line.starts_with('^')).map(|line| &line[1..]);
        values.extend(peeled.or(complete.then_some(oid)).map(|peeled| (oid.to_owned(), peeled.to_owned())));
    }
    values
}

/// What is wrong with the objects, in git's words.
async fn objects(at: At<'_>, work: &Work) -> Result<Option<String>, Refusal> {
    let told = |doing: &str, worked: Duration| {
        let phase = format!("checking every object, {doing}: {} s", worked.as_secs());
        (work.progress)(Progress { phase, bytes: 0, total: 0 });
    };
    let command = at.git.command(Some(at.repository), fsck()).with_noise(is_dislike);
    let git = command.spawn().map_err(|error| broken(&error))?;
    match git.finish_at(b"", Pace::default(), LONG, at.cancel, told).await {
        Ok(output) => judge(&output),
        Err(GitError::TooMuch(_)) => Ok(Some("git has more complaints than can be kept".to_owned())),
        Err(error) => Err(broken(&error)),
    }
}

fn fsck() -> Vec<OsString> {
    // Neither may answer for the objects themselves.
    let mut arguments: Vec<OsString> =
        ["-c", "core.commitGraph=false", "-c", "core.multiPackIndex=false"].map(OsString::from).to_vec();
    for name in CONTENT {
        arguments.extend(["-c".into(), format!("fsck.{name}=ignore").into()]);
    }
    arguments
        .extend(["fsck", "--full", "--no-dangling", "--no-reflogs", "--no-progress"].map(OsString::from));
    arguments
}

/// Tells damage from what git dislikes.
fn judge(output: &GitOutput) -> Result<Option<String>, Refusal> {
    if output.ok() {
        return Ok(None);
    }
    if output.met_a_sick_disk() {
        return Ok(Some("the disk does not give a part of it: git was ended while it read".to_owned()));
    }
    let stdout = String::from_utf8_lossy(&output.stdout);
    let lines = || output.stderr.lines().chain(stdout.lines()).filter(|line| !line.trim().is_empty());
    let mut damage = lines().filter(|line| !is_dislike(line)).peekable();
    if damage.peek().is_none() && output.code.is_some() && lines().next().is_some() {
        return Ok(None);
    }
    let mut words: String = damage.take(20).collect::<Vec<_>>().join("; ");
    if words.is_empty() {
        words = output.words();
    }
    if output.code.is_none() || output.was_starved() {
        return Err(Refusal::new(RefusalCode::Failed, format!("checking objects was broken off: {words}")));
    }
    words.truncate(words.floor_char_boundary(WORDS));
    Ok(Some(words))
}

/// Git's words for what the repository says, or for a reference that points at nothing: both are so in every copy.
fn is_dislike(line: &str) -> bool {
    const BEGINNINGS: &[&str] =
        &["error in ", "warning in ", "warning: ", "notice: ", "dangling ", "unreachable ", "Checking "];
    let points_at_nothing = line.contains("pointer 0000000000000000000000000000000000000000");
    BEGINNINGS.iter().any(|one| line.starts_with(one))
        || points_at_nothing
        || line.ends_with(": not a commit")
}

/// Checks what speeds up reading, and removes what is wrong with it.
async fn mend_indexes(at: At<'_>) -> Result<(), Refusal> {
    let objects = at.repository.join("objects");
    if packs::has_graph(&objects)
        && !at.ask(&["commit-graph", "verify", "--no-progress"], b"", 1 << 20).await?.ok()
    {
        tracing::warn!(repository = %at.repository.display(), "a commit-graph was wrong and is removed");
        remove(&objects, &["info/commit-graph", "info/commit-graphs"]).await?;
    }
    if objects.join("pack/multi-pack-index").is_file()
        && !at.ask(&["multi-pack-index", "verify", "--no-progress"], b"", 1 << 20).await?.ok()
    {
        tracing::warn!(repository = %at.repository.display(), "a multi-pack-index was wrong and is removed");
        remove(&objects, &["pack/multi-pack-index"]).await?;
    }
    Ok(())
}

async fn remove(objects: &Path, names: &'static [&'static str]) -> Result<(), Refusal> {
    let objects = objects.to_path_buf();
    disk::blocking(move || {
        for name in names {
            let path = objects.join(name);
            match std::fs::symlink_metadata(&path) {
                Err(_) => {}
                Ok(metadata) if metadata.is_dir() => disk::remove_tree(&path)?,
                Ok(_) => std::fs::remove_file(&path)
                    .map_err(|error| disk::refusal("cannot remove", &path, &error))?,
            }
        }
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn said(code: i32, stderr: &str, stdout: &str) -> Option<String> {
        let (stdout, stderr) = (stdout.as_bytes().to_vec(), stderr.to_owned());
        judge(&GitOutput { code: Some(code), signal: None, stdout, stderr }).unwrap()
    }

    #[test]
    fn damage_is_told_from_what_git_dislikes() {
        assert_eq!(said(0, "notice: No default references", ""), None);
        assert_eq!(
            said(1, "error in commit 12ab: missingAuthor: invalid format - expected 'author' line", ""),
            None
        );
        let nothing = format!("error: refs/s/x: invalid sha1 pointer {}", "0".repeat(40));
        assert_eq!(said(2, &nothing, ""), None);
        let empty = "error: object file ./objects/ab/cd is empty";
        assert_eq!(said(1, &format!("warning in tree 12: x\n{empty}"), ""), Some(empty.to_owned()));
        assert_eq!(said(2, "", "missing blob 12ab"), Some("missing blob 12ab".to_owned()));
        assert!(said(128, "", "").unwrap().contains("128"), "silence is not consent");
    }

    fn ended_by(signal: rustix::process::Signal) -> GitOutput {
        GitOutput { code: None, signal: Some(signal.as_raw()), stdout: vec![], stderr: String::new() }
    }

    #[test]
    fn a_machine_without_memory_says_nothing_about_the_copy() {
        let stderr = "fatal: Out of memory, malloc failed".to_owned();
        let killed = ended_by(rustix::process::Signal::KILL);
        assert_eq!(judge(&killed).unwrap_err().code, RefusalCode::Failed);
        assert_eq!(refused(RefusalCode::Damaged, &killed).code, RefusalCode::Failed);
        let starved = GitOutput { code: Some(128), signal: None, stdout: vec![], stderr };
        assert_eq!(judge(&starved).unwrap_err().code, RefusalCode::Failed);
        assert_eq!(refused(RefusalCode::Damaged, &starved).code, RefusalCode::Failed);
    }

    #[test]
    fn a_pack_that_the_disk_does_not_give_is_damage() {
        let torn = ended_by(rustix::process::Signal::BUS);
        assert!(judge(&torn).unwrap().is_some());
        assert_eq!(refused(RefusalCode::Damaged, &torn).code, RefusalCode::Damaged);
    }
}
