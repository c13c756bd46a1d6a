//! Resolves the subject IDs that goals return to repository and fileserver names.

use crate::error::AdminError;
use crate::state::Admin;
use std::collections::{BTreeMap, BTreeSet};
use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_model::finding::Subject;
use trued_model::id::RepositoryId;

/// Number of repositories looked up per query.
const LOOKUP_BATCH_SIZE: usize = 5_000;

/// Returns display names keyed by subject string (`repository:7`). Omits subjects that have no name
/// or no longer exist.
pub async fn resolve<'a>(
    admin: &Admin,
    subjects: impl Iterator<Item = &'a Subject> + Clone,
) -> Result<BTreeMap<String, String>, AdminError> {
    let ids: BTreeSet<RepositoryId> = subjects.clone().filter_map(Subject::repository).collect();
    let ids: Vec<RepositoryId> = ids.into_iter().collect();
    let mut repositories = BTreeMap::new();
    for batch in ids.chunks(LOOKUP_BATCH_SIZE) {
        repositories.extend(repositories::display_names(&admin.db, batch).await?);
    }

    let servers = if subjects.clone().any(|subject| subject.fileserver().is_some()) {
        fileservers::all(&admin.db).await?
    } else {
        Vec::new()
    };
    let servers: BTreeMap<_, _> =
        servers.into_iter().map(|server| (server.id, server.name)).collect();

    let named = subjects.filter_map(|subject| {
        let repository = subject.repository().and_then(|id| repositories.get(&id));
        let server = subject.fileserver().and_then(|id| servers.get(&id));
        let name = match (subject, repository, server) {
            (Subject::Repository(_), Some(name), _) | (Subject::Fileserver(_), _, Some(name)) => {
                name.clone()
            }
            (Subject::Replica(..), Some(name), Some(server)) => format!("{name} on {server}"),
            _ => return None,
        };
        Some((subject.to_string(), name))
    });
    Ok(named.collect())
}
