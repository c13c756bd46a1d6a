//! Finds the Git LFS pointers in a local repository.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;

use anyhow::{Context as _, ensure};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::ChildStdout;
use tokio_util::sync::CancellationToken;
use trued_git::Git;
use trued_model::ByteSize;
use trued_object_store::lfs::LfsObject;

use crate::QUERY_TIMEOUT;

/// Lists the blobs that are small enough to be pointers.
const LIST_SMALL_BLOBS: &str = "rev-list --objects --no-object-names --filter=blob:limit=1024 \
     --filter=object:type=blob --filter-provided-objects --ignore-missing --stdin";
/// First lines of a pointer, in the current and the pre-release format.
const POINTER_VERSIONS: [&str; 2] =
    ["version https://git-lfs.github.com/spec/v1", "version https://hawser.github.com/spec/v1"];
/// Maximum number of pointers per search.
const MAX_POINTERS: usize = 5_000_000;

/// Returns the distinct LFS objects whose pointers are reachable from the object IDs `tips` but not
/// from `known`. IDs that the repository lacks are ignored. Calls `on_progress` for each blob read.
/// There is no timeout: drop the future to cancel.
///
/// # Errors
/// Fails if the repository is corrupt or has more than five million pointers.
pub async fn find_pointers(
    git: &Git,
    repository: &Path,
    tips: &[String],
    known: &[String],
    on_progress: &(dyn Fn() + Send + Sync),
) -> anyhow::Result<Vec<LfsObject>> {
    let spawn = |arguments: &str| {
        git.command(Some(repository), arguments.split(' ').map(OsString::from).collect()).spawn()
    };
    let mut list = spawn(LIST_SMALL_BLOBS)?;
    let mut read = spawn("cat-file --batch --buffer")?;
    let mut revisions = list.stdin.take().context("git has no pipes")?;
    let mut ids = list.stdout.take().context("git has no pipes")?;
    let mut requests = read.stdin.take().context("git has no pipes")?;
    let blobs = read.stdout.take().context("git has no pipes")?;

    let excluded = known.iter().map(|id| format!("^{id}\n"));
    let input: String = tips.iter().map(|id| format!("{id}\n")).chain(excluded).collect();
    let feed = async move {
        // A pipe breaks only if git fails, which its exit status explains.
        let _ = revisions.write_all(input.as_bytes()).await;
        // `rev-list` starts only at the end of its input.
        drop(revisions);
        let _ = tokio::io::copy(&mut ids, &mut requests).await;
        anyhow::Ok(())
    };
    // Writing and reading run concurrently, or git would block on a full pipe.
    let ((), found) = tokio::try_join!(feed, read_pointers(blobs, on_progress))?;

    for process in [list, read] {
        let output = process.finish(QUERY_TIMEOUT, &CancellationToken::new()).await?;
        ensure!(output.ok(), "cannot search for LFS pointers: {}", output.error_message());
    }
    Ok(found.into_iter().collect())
}

/// Collects the pointers in the output of `git cat-file --batch`.
async fn read_pointers(
    blobs: ChildStdout,
    on_progress: &(dyn Fn() + Send + Sync),
) -> anyhow::Result<BTreeSet<LfsObject>> {
    let mut blobs = BufReader::new(blobs);
    let mut header = String::new();
    let mut found = BTreeSet::<LfsObject>::new();
    while blobs.read_line(&mut header).await? > 0 {
        // The header is `OID TYPE SIZE`.
        let size = header.split_whitespace().nth(2).and_then(|size| size.parse::<u16>().ok());
        let size = size.with_context(|| format!("cannot read object {}", header.trim()))?;
        // A newline follows the content.
        let mut blob = vec![0; usize::from(size) + 1];
        blobs.read_exact(&mut blob).await?;
        found.extend(parse_pointer(&blob));
        ensure!(found.len() <= MAX_POINTERS, "more than {MAX_POINTERS} LFS objects");
        header.clear();
        on_progress();
    }
    Ok(found)
}

/// Parses a pointer file. Returns `None` for an empty object, which Git LFS never stores.
fn parse_pointer(blob: &[u8]) -> Option<LfsObject> {
    let text = std::str::from_utf8(blob).ok()?;
    let version = text.lines().next()?;
    if !POINTER_VERSIONS.contains(&version) {
        return None;
    }
    let field = |prefix: &str| text.lines().find_map(|line| line.strip_prefix(prefix));
    let size = ByteSize::new(field("size ")?.parse().ok()?).nonzero()?;
    Some(LfsObject { oid: field("oid sha256:")?.parse().ok()?, size })
}
