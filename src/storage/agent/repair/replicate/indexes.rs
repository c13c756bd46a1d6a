//! Deletes the copied indexes that name something which the copy lacks. The source may have
//! replaced one since it listed its files.
//!
//! The indexes have matched their checksums, so they are as good as the source's. `git commit-graph
//! verify` would take as long as the transfer, and is left to scrubs.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use trued_model::fleet::ObjectFormat;
use trued_model::wire::RpcError;

use crate::disk;
use crate::replica::git::GitContext;
use crate::replica::{derived, objects};

/// Commits that one git process looks up.
const BATCH_SIZE: usize = 100_000;
/// The ID and the offset of a chunk.
const CHUNK_ENTRY_LEN: usize = 12;

/// Where a file of `gitformat-chunk(5)` has its table of contents, and the chunk to read.
#[derive(Clone, Copy)]
struct Chunk {
    header_len: u64,
    id: &'static [u8; 4],
}

const COMMIT_IDS: Chunk = Chunk { header_len: 8, id: b"OIDL" };
const PACK_NAMES: Chunk = Chunk { header_len: 12, id: b"PNAM" };

/// Must precede a fetch, because git assumes that every commit in the graph exists.
pub(super) async fn remove_outdated(
    context: GitContext<'_>,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    let repository = context.repository.to_owned();
    let commits = disk::blocking(move || {
        remove_outdated_pack_index(&repository)?;
        let mut graphs = derived::list_indexes(&repository);
        graphs.retain(|file| file.path.ends_with("graph"));
        let ids = graphs.iter().map(|file| read_chunk(&repository.join(&file.path), COMMIT_IDS));
        Ok(ids.collect::<io::Result<Vec<_>>>())
    });
    if let Ok(graphs) = commits.await?
        && are_present(context, &graphs, format.hex_len() / 2).await?
    {
        return Ok(());
    }
    let repository = context.repository.to_owned();
    tracing::warn!(repository = %repository.display(), "deleted an outdated commit-graph");
    disk::blocking(move || derived::remove_commit_graph(&repository)).await
}

async fn are_present(
    context: GitContext<'_>,
    id_lists: &[Vec<u8>],
    id_len: usize,
) -> Result<bool, RpcError> {
    for batch in id_lists.iter().flat_map(|ids| ids.chunks(BATCH_SIZE * id_len)) {
        let ids: Vec<_> = batch.chunks_exact(id_len).map(hex::encode).collect();
        if !objects::missing(context, &ids).await?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Blocks.
fn remove_outdated_pack_index(repository: &Path) -> Result<(), RpcError> {
    let path = repository.join(derived::MULTI_PACK_INDEX);
    let is_current = read_chunk(&path, PACK_NAMES).is_ok_and(|names| {
        let names = String::from_utf8_lossy(&names);
        names.split('\0').all(|name| name.is_empty() || path.with_file_name(name).is_file())
    });
    if is_current { Ok(()) } else { disk::remove_files(&[path]) }
}

/// Blocks.
fn read_chunk(path: &Path, chunk: Chunk) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    let len = file.metadata()?.len();
    let read = |start: u64, end: u64| {
        let count =
            usize::try_from(end.min(len).saturating_sub(start)).map_err(io::Error::other)?;
        let mut bytes = vec![0; count];
        file.read_exact_at(&mut bytes, start).map(|()| bytes)
    };
    // Both headers count the chunks in this byte. One more entry ends the last chunk.
    let count = u64::from(*read(6, 7)?.first().ok_or(io::ErrorKind::UnexpectedEof)?) + 1;
    let table = read(chunk.header_len, chunk.header_len + count * CHUNK_ENTRY_LEN as u64)?;
    let entries = table.as_chunks::<CHUNK_ENTRY_LEN>().0;
    let mut offsets = entries
        .iter()
        .skip_while(|entry| !entry.starts_with(chunk.id))
        .filter_map(|entry| entry.last_chunk().copied().map(u64::from_be_bytes));
    let (start, end) = offsets.next().zip(offsets.next()).ok_or(io::ErrorKind::InvalidData)?;
    read(start, end)
}
