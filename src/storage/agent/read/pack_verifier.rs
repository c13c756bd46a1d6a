//! Finds the bit rot that fails the clones and fetches that git answers, at a cost in proportion to
//! them. The packer checks its own entries.
//!
//! `git upload-pack` copies pack data without checking it, so bit rot fails on the client while the
//! agent sees a success. Each response therefore earns its replica credit, and a replica whose
//! credit covers its size has its files verified at once. One clone pays for that. After a response
//! that does not, such as a shallow or abandoned clone, the response to its retry is inspected.
//!
//! Corruption flags the replica, which empties its fetch cache and sends its fetches to other
//! replicas. The deep check that follows decides whether to rebuild it. A corrupt derived file is
//! deleted instead, and the replica goes on serving.

use crate::disk;
use crate::replica::shared_files::SharedFiles;
use crate::replica::store::ReplicaStore;
use crate::replica::store::check_budget::{Check, GIT_COST};
use crate::replica::store::shared_reads::Reuse;
use crate::replica::{derived, git_dir, packs};
use crate::traffic::pace::Pace;
use futures::future::join_all;
use std::io;
use std::path::Path;
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_git::io_error::read_error;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Checks that run at a time, so that one large replica does not block the queue.
const CONCURRENCY: usize = 4;
/// Checks queued replicas until stopped.
pub(crate) async fn run(store: Arc<ReplicaStore>, stop: CancellationToken) {
    let workers = join_all((0..CONCURRENCY).map(|_| check_queued_replicas(&store)));
    stop.run_until_cancelled(workers).await;
}

async fn check_queued_replicas(store: &ReplicaStore) {
    loop {
        let id = store.pack_checks.next().await;
        match find_corrupt_file(store, id).await {
            Ok(None) => {}
            Ok(Some(file)) => {
                tracing::warn!(
                    repository.id = id.0,
                    file,
                    "pack checksum verification failed; flagging the replica"
                );
                store.inventory.flag_corrupt(id);
            }
            Err(error) => {
                tracing::debug!(repository.id = id.0, %error, "pack checksum verification skipped");
            }
        }
    }
}

/// Names the first pack or index that is unreadable or does not match its checksum. Git itself
/// notices a corrupt loose object, because it inflates those.
async fn find_corrupt_file(
    store: &ReplicaStore,
    id: RepositoryId,
) -> Result<Option<String>, RpcError> {
    let unlimited = Pace::default();
    let replica = git_dir::open(store, id).await?;
    let shared = SharedFiles::of(store, id, replica.format).await;
    if let Some(shared) = &shared {
        match shared.check(store, Reuse::Since(Instant::now()), &unlimited).await {
            Err(error) if error.code == RpcErrorCode::Corrupt => return Ok(Some(error.message)),
            result => result?,
        }
    }
    let root = replica.path.clone();
    for name in disk::blocking(move || files_with_checksums(&root)).await? {
        if shared.as_ref().is_some_and(|shared| shared.has_file(Path::new(&name))) {
            continue;
        }
        let path = replica.path.join(&name);
        if !is_corrupt(store, &path, replica.format).await {
            continue;
        }
        let root = replica.path.clone();
        let format = replica.format;
        // If that fails, the file is still there and condemns the replica.
        let _ = disk::blocking(move || derived::remove_corrupt(&root, format)).await;
        if !matches!(tokio::fs::try_exists(&path).await, Ok(false)) {
            return Ok(Some(name));
        }
        store.inventory.flag(id);
    }
    Ok(None)
}

/// Credits a query that walks history, and verifies the commit-graph if that pays for it, as each
/// query does up to about 70,000 commits. Fails if the graph is corrupt, because git would trust it
/// and silently walk the wrong history.
pub(crate) async fn check_commit_graph(
    store: &ReplicaStore,
    id: RepositoryId,
    replica: &Path,
    format: ObjectFormat,
) -> Result<(), RpcError> {
    let root = replica.to_owned();
    let mut graphs = disk::blocking(move || Ok(derived::list_indexes(&root))).await?;
    graphs.retain(|file| file.path.ends_with("graph"));
    let price = graphs.iter().map(|file| file.bytes).sum();
    if !store.check_budget.pay(Check::CommitGraph(id), GIT_COST, price) {
        return Ok(());
    }
    for file in &graphs {
        if is_corrupt(store, &replica.join(&file.path), format).await {
            store.pack_checks.enqueue(id);
            return Err(RpcError::new(RpcErrorCode::Corrupt, format!("{} is corrupt", file.path)));
        }
    }
    Ok(())
}

async fn is_corrupt(store: &ReplicaStore, path: &Path, format: ObjectFormat) -> bool {
    match store.checksums.is_intact(path, format, &Pace::default()).await {
        Ok(is_intact) => !is_intact,
        // A repack may have deleted the file since it was listed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => false,
        Err(error) => read_error("cannot verify a file", &error).code == RpcErrorCode::Corrupt,
    }
}

/// Blocks.
fn files_with_checksums(replica: &Path) -> Result<Vec<String>, RpcError> {
    let mut files = packs::scan(replica)?.files;
    files.retain(|file| file.path.starts_with("objects/pack/"));
    files.extend(derived::list_indexes(replica));
    let paths = files.into_iter().map(|file| file.path);
    Ok(paths.filter(|path| path != derived::GRAPH_CHAIN).collect())
}
