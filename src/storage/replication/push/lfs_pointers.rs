//! Refuses a push that no clone could check out, because it lacks the objects of its LFS pointers.

use std::collections::{BTreeMap, BTreeSet};

use trued_db::Database;
use trued_db::storage::lfs;
use trued_db::topology::labels;
use trued_model::humanize::{escape_control_chars, format_list};
use trued_model::id::RepositoryId;
use trued_model::lfs::{LfsState, StoreChoice};
use trued_model::refusal::Refusal;
use trued_model::wire::push::LfsPointer;
use trued_runtime::telemetry::with_causes;

use super::DATABASE_DOWN_MESSAGE;

/// The label of a repository whose clients use another LFS server, which a router cannot see.
const OPT_OUT: &str = "external-lfs";
const MAX_NAMED_PATHS: usize = 3;

/// Refuses the whole push, because a pointer that several new tips share is reported only once.
pub(super) async fn check(
    db: &Database,
    id: RepositoryId,
    pointers: BTreeSet<LfsPointer>,
) -> Result<(), Refusal> {
    let missing = missing_paths(db, id, pointers).await.map_err(|error| {
        tracing::warn!(error = with_causes(&error), "cannot look up LFS objects");
        Refusal::unavailable(DATABASE_DOWN_MESSAGE)
    })?;
    if missing.is_empty() {
        return Ok(());
    }
    Err(Refusal::invalid(format!(
        "the server lacks the LFS objects of {}: run `git lfs push --all`, or if they are on another \
         server, commit .lfsconfig or have an operator label the repository {OPT_OUT}",
        escape_control_chars(&format_list(&missing, MAX_NAMED_PATHS))
    )))
}

async fn missing_paths(
    db: &Database,
    id: RepositoryId,
    mut pointers: BTreeSet<LfsPointer>,
) -> trued_db::Result<Vec<String>> {
    if !pointers.is_empty() {
        let oids = pointers.iter().map(|pointer| pointer.oid.clone()).collect();
        let mut records = lfs::find(db, id, oids).await?;
        // No upload could bring a purged object back.
        records.retain(|record| record.state == LfsState::Intact || record.state.is_purged());
        let sizes: BTreeMap<_, _> =
            records.iter().map(|record| (&record.oid, record.size)).collect();
        pointers.retain(|pointer| sizes.get(&pointer.oid) != Some(&pointer.size));
    }
    if !pointers.is_empty() && lfs::choice::read(db).await? == StoreChoice::Off {
        pointers.clear();
    }
    if !pointers.is_empty() && labels::of_repository(db, id).await?.0.contains_key(OPT_OUT) {
        pointers.clear();
    }
    Ok(pointers.into_iter().map(|pointer| pointer.path).collect())
}
