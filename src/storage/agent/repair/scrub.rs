//! Checks every object of a replica at a throttled rate and classifies the output of `git fsck`.
//!
//! Only storage corruption counts. Complaints about malformed history apply to every replica and
//! cannot be repaired. The commit-graph and multi-pack index are checked too; invalid ones are
//! deleted and recreated by the next repack.

mod fork;

use self::fork::ForkScrub;
use super::verify;
use crate::disk;
use crate::replica::git::{GitContext, exit_error, process_error};
use crate::replica::objects::verify_files;
use crate::replica::shared_files::{SharedFiles, diagnose_shared_files};
use crate::replica::store::shared_reads::Reuse;
use crate::replica::store::{OperationContext, ReplicaStore};
use crate::replica::{git_dir, packs};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use trued_git::tree::empty_tree;
use trued_git::{Git, GitError, GitOutput};
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode, VerifyResponse};
use trued_runtime::clock;

/// Timeout of a scrub: enough for 2 TB at a third of a disk's time.
const SCRUB_TIMEOUT: Duration = Duration::from_hours(72);
/// Maximum bytes of git's output to report.
const MAX_REPORT_LEN: usize = 2_000;
/// Maximum lines of git's output to report.
const MAX_REPORT_LINES: usize = 20;
/// Maximum bytes of output when git verifies a commit-graph or a multi-pack index.
const MAX_VERIFY_OUTPUT: usize = 1 << 20;
/// Exit code of `git fsck` if it objects only to what refs are named or point to. The ref checksum
/// decides whether refs are damaged.
const ONLY_REF_ERRORS: i32 = 8;
/// Fsck message IDs about content, known to all supported git versions. Ignored because they would
/// hide real errors.
const IGNORED_FSCK_IDS: &[&str] = &[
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

/// Checks every object at a throttled rate, unless the shallow verification already finds
/// corruption. Corruption is reported in the response, not as an error. Earlier read failures are
/// cleared only if the check completes and finds nothing.
pub async fn scrub(
    store: &ReplicaStore,
    id: RepositoryId,
    work: &OperationContext,
) -> Result<VerifyResponse, RpcError> {
    check_objects(store, id, Reuse::Untouched, work).await
}

/// Like [`scrub`], but does not read a base that was read within `period`.
pub async fn routine_scrub(
    store: &ReplicaStore,
    id: RepositoryId,
    period: Duration,
    work: &OperationContext,
) -> Result<VerifyResponse, RpcError> {
    let is_suspected = store.inventory.failures(id) > 0;
    let reuse = if is_suspected { Reuse::Untouched } else { Reuse::Period(period) };
    check_objects(store, id, reuse, work).await
}

async fn check_objects(
    store: &ReplicaStore,
    id: RepositoryId,
    reuse: Reuse,
    work: &OperationContext,
) -> Result<VerifyResponse, RpcError> {
    let failures = store.inventory.failures(id);
    let mut response = verify::verify(store, id, work).await?;
    if response.checksum.is_none() {
        return Ok(response);
    }

    let replica = git_dir::open(store, id).await?;
    let context = GitContext {
        git: &store.git,
        repository: &replica.path,
        lock: None,
        cancel: &work.cancel,
        on_progress: None,
    };
    let format = replica.format;
    let shared = SharedFiles::of(store, id, format).await;
    let (problem, has_own_indexes) = match &shared {
        Some(shared) => {
            let fork = ForkScrub { store, shared, context, format, work };
            (fork.find_corruption(reuse).await?, fork.has_own_indexes().await?)
        }
        None => (find_corruption(context, format, work).await?, true),
    };
    if problem.is_some() && shared.is_none() {
        diagnose_shared_files(store, id, work).await;
    }
    if problem.is_none() && has_own_indexes {
        remove_invalid_indexes(context).await?;
        response.pack_stats.indexed &= packs::has_commit_graph(&replica.path.join("objects"));
    }

    // Refs may have changed during the check, so report the current checksum.
    response.checksum = Some(crate::replica::metadata::checksum(store, id).await?.checksum);
    if problem.is_none() {
        store.inventory.record_clean_check(id, failures, clock::now());
    }
    response.problem = problem;
    response.deep = true;
    Ok(response)
}

/// Returns a description of the first corruption found, or `None` if the replica is healthy.
async fn find_corruption(
    context: GitContext<'_>,
    format: ObjectFormat,
    work: &OperationContext,
) -> Result<Option<String>, RpcError> {
    match run_fsck(context, work).await {
        Ok(None) => check_peeled_refs(context).await,
        // Corrupt data can crash git or make it run out of memory. File checksums separate that
        // from an overloaded host.
        Err(error) if error.code == RpcErrorCode::Failed => {
            match verify_files(context, format).await {
                Err(found) if found.code == RpcErrorCode::Corrupt => Ok(Some(found.message)),
                _ => Err(error),
            }
        }
        result => result,
    }
}

/// Verifies the peeled tag values cached in `packed-refs`. Git advertises them to clients, but
/// neither `git fsck` nor the ref checksum covers them.
async fn check_peeled_refs(context: GitContext<'_>) -> Result<Option<String>, RpcError> {
    let path = context.repository.join("packed-refs");
    let cached = disk::blocking(move || match std::fs::read(&path) {
        Ok(bytes) => Ok(peeled_values(&String::from_utf8_lossy(&bytes))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(BTreeSet::new()),
        Err(error) => Err(disk::io_error("cannot read", &path, &error)),
    })
    .await?;

    let input = cached.iter().flat_map(|(oid, _)| [oid.as_str(), "^{}\n"]).collect::<String>();
    let arguments = ["cat-file", "--buffer", "--batch-check=%(objectname)"];
    // Git prints an object ID for each line, or repeats the line with " missing".
    let max_output = 2 * input.len() + 1;
    let output = context.output(&arguments, input.as_bytes(), max_output).await?;
    if !output.ok() {
        return Err(exit_error(RpcErrorCode::Failed, &output));
    }

    let stdout = String::from_utf8_lossy(&output.stdout);
    for ((oid, peeled), actual) in cached.iter().zip(stdout.lines()) {
        // An entry that a loose ref overrides may name a pruned object.
        if !actual.ends_with(" missing") && !peeled.eq_ignore_ascii_case(actual) {
            return Ok(Some(format!("packed-refs peels {oid} to {peeled} instead of {actual}")));
        }
    }
    Ok(None)
}

/// Returns `(object ID, peeled object ID)` for each entry whose peeled value `packed-refs` records
/// or implies.
fn peeled_values(packed_refs: &str) -> BTreeSet<(String, String)> {
    let mut lines = packed_refs.lines().peekable();
    let is_fully_peeled = lines
        .next_if(|line| line.starts_with('#'))
        .is_some_and(|header| header.contains(" fully-peeled"));
    let mut values = BTreeSet::new();
    while let Some((oid, _)) = lines.next().and_then(|line| line.split_once(' ')) {
        let peeled = lines.next_if(|line| line.starts_with('^')).map(|line| &line[1..]);
        // In a fully peeled file, an entry without a `^` line peels to itself.
        if let Some(peeled) = peeled.or(is_fully_peeled.then_some(oid)) {
            values.insert((oid.to_owned(), peeled.to_owned()));
        }
    }
    values
}

/// Runs `git fsck` and returns its report of any corruption.
async fn run_fsck(
    context: GitContext<'_>,
    work: &OperationContext,
) -> Result<Option<String>, RpcError> {
    match run_throttled(context, fsck_arguments(context.git, "--full"), "", work).await {
        Ok(output) => classify(&output),
        Err(GitError::OutputTooLarge(_)) => {
            Ok(Some("git fsck reported more errors than the output limit allows".to_owned()))
        }
        Err(error) => Err(process_error(&error)),
    }
}

async fn run_throttled(
    context: GitContext<'_>,
    arguments: Vec<OsString>,
    input: &str,
    work: &OperationContext,
) -> Result<GitOutput, GitError> {
    let pause = |run_time| work.pause_git("checking all objects", run_time);
    let git = context.git.command(Some(context.repository), arguments).with_noise(is_benign);
    git.spawn()?.finish_throttled(input.as_bytes(), SCRUB_TIMEOUT, context.cancel, pause).await
}

/// `extent` is `--full`, or `--no-full` to leave out the packs.
fn fsck_arguments(git: &Git, extent: &str) -> Vec<OsString> {
    // Read the objects themselves, not these caches.
    let mut arguments: Vec<OsString> =
        ["-c", "core.commitGraph=false", "-c", "core.multiPackIndex=false"]
            .map(OsString::from)
            .to_vec();
    for name in IGNORED_FSCK_IDS {
        arguments.extend(["-c".into(), format!("fsck.{name}=ignore").into()]);
    }
    arguments.extend(
        ["fsck", extent, "--no-dangling", "--no-reflogs", "--no-progress"].map(OsString::from),
    );
    // From this version on, git also objects to stray files among the refs.
    if git.is_at_least((2, 50)) {
        arguments.push("--no-references".into());
    }
    arguments
}

/// Separates corruption from complaints about content.
fn classify(output: &GitOutput) -> Result<Option<String>, RpcError> {
    if output.ok() || output.code == Some(ONLY_REF_ERRORS) {
        return Ok(None);
    }
    if output.hit_read_error() {
        return Ok(Some("disk read error: git was terminated by SIGBUS".to_owned()));
    }

    let stdout = String::from_utf8_lossy(&output.stdout);
    let lines =
        || output.stderr.lines().chain(stdout.lines()).filter(|line| !line.trim().is_empty());
    let mut errors = lines().filter(|line| !is_benign(line)).peekable();
    // Git also fails for benign complaints. A silent failure is not known to be benign.
    if errors.peek().is_none() && output.code.is_some() && lines().next().is_some() {
        return Ok(None);
    }

    let mut report: String = errors.take(MAX_REPORT_LINES).collect::<Vec<_>>().join("; ");
    if report.is_empty() {
        report = output.error_message();
    }
    if output.code.is_none() || output.ran_out_of_resources() {
        return Err(RpcError::new(RpcErrorCode::Failed, format!("git fsck was aborted: {report}")));
    }
    report.truncate(report.floor_char_boundary(MAX_REPORT_LEN));
    Ok(Some(report))
}

/// Whether a line concerns object content or a ref's target, which are the same on every replica.
fn is_benign(line: &str) -> bool {
    const PREFIXES: &[&str] = &[
        "error in ",
        "warning in ",
        "warning: ",
        "notice: ",
        "hint: ",
        "error: HEAD points to something strange",
        "dangling ",
        "unreachable ",
        "Checking ",
    ];
    let is_dangling_ref = line.contains("pointer 0000000000000000000000000000000000000000");
    // Git serves the empty tree without storing it, so it also accepts a push that omits it.
    let is_empty_tree = |id| ObjectFormat::ALL.iter().any(|format| id == empty_tree(*format));
    PREFIXES.iter().any(|prefix| line.starts_with(prefix))
        || line.strip_prefix("missing tree ").is_some_and(is_empty_tree)
        || is_dangling_ref
        || line.ends_with(": not a commit")
}

/// Verifies the commit-graph and multi-pack index and deletes them if invalid.
async fn remove_invalid_indexes(context: GitContext<'_>) -> Result<(), RpcError> {
    let objects = context.repository.join("objects");
    if packs::has_commit_graph(&objects) && !passes_verification(context, "commit-graph").await? {
        tracing::warn!(
            repository = %context.repository.display(),
            "deleted an invalid commit-graph"
        );
        remove(&objects, &["info/commit-graph", "info/commit-graphs"]).await?;
    }

    if objects.join("pack/multi-pack-index").is_file()
        && !passes_verification(context, "multi-pack-index").await?
    {
        tracing::warn!(
            repository = %context.repository.display(),
            "deleted an invalid multi-pack index"
        );
        remove(&objects, &["pack/multi-pack-index"]).await?;
    }
    Ok(())
}

async fn passes_verification(context: GitContext<'_>, command: &str) -> Result<bool, RpcError> {
    let output =
        context.output(&[command, "verify", "--no-progress"], b"", MAX_VERIFY_OUTPUT).await?;
    Ok(output.ok())
}

async fn remove(objects: &Path, names: &'static [&'static str]) -> Result<(), RpcError> {
    let objects = objects.to_path_buf();
    disk::blocking(move || {
        for name in names {
            let path = objects.join(name);
            match std::fs::symlink_metadata(&path) {
                Err(_) => {}
                Ok(metadata) if metadata.is_dir() => disk::remove_tree(&path)?,
                Ok(_) => std::fs::remove_file(&path)
                    .map_err(|error| disk::io_error("cannot remove", &path, &error))?,
            }
        }
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify_output(code: i32, stderr: &str, stdout: &str) -> Option<String> {
        let stdout = stdout.as_bytes().to_vec();
        let stderr = stderr.to_owned();
        classify(&GitOutput { code: Some(code), stdout, stderr, ..GitOutput::default() }).unwrap()
    }

    #[test]
    fn separates_corruption_from_content_warnings() {
        assert_eq!(classify_output(0, "notice: No default references", ""), None);
        assert_eq!(
            classify_output(
                1,
                "error in commit 12ab: missingAuthor: invalid format - expected 'author' line",
                ""
            ),
            None
        );
        let dangling = format!("error: refs/s/x: invalid sha1 pointer {}", "0".repeat(40));
        assert_eq!(classify_output(2, &dangling, ""), None);
        assert_eq!(classify_output(8, "error: HEAD: a complaint of a later git", ""), None);
        let empty = "error: object file ./objects/ab/cd is empty";
        assert_eq!(
            classify_output(1, &format!("warning in tree 12: x\n{empty}"), ""),
            Some(empty.to_owned())
        );
        assert_eq!(
            classify_output(2, "", "missing blob 12ab"),
            Some("missing blob 12ab".to_owned())
        );
        let unsent = format!("missing tree {}", empty_tree(ObjectFormat::Sha1));
        assert_eq!(classify_output(2, "", &unsent), None);
        assert!(
            classify_output(128, "", "").unwrap().contains("128"),
            "a failure without output must be reported"
        );
    }

    fn killed_by(signal: rustix::process::Signal) -> GitOutput {
        GitOutput {
            cpu: Duration::ZERO,
            code: None,
            signal: Some(signal.as_raw()),
            stdout: vec![],
            stderr: String::new(),
        }
    }

    #[test]
    fn out_of_memory_is_not_corruption() {
        let stderr = "fatal: Out of memory, malloc failed".to_owned();
        let killed = killed_by(rustix::process::Signal::KILL);
        assert_eq!(classify(&killed).unwrap_err().code, RpcErrorCode::Failed);
        assert_eq!(exit_error(RpcErrorCode::Corrupt, &killed).code, RpcErrorCode::Failed);
        let out_of_memory = GitOutput { code: Some(128), stderr, ..GitOutput::default() };
        assert_eq!(classify(&out_of_memory).unwrap_err().code, RpcErrorCode::Failed);
        assert_eq!(exit_error(RpcErrorCode::Corrupt, &out_of_memory).code, RpcErrorCode::Failed);
    }

    #[test]
    fn sigbus_is_corruption() {
        let read_error = killed_by(rustix::process::Signal::BUS);
        assert!(classify(&read_error).unwrap().is_some());
        assert_eq!(exit_error(RpcErrorCode::Corrupt, &read_error).code, RpcErrorCode::Corrupt);
    }
}
