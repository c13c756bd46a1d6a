//! Tells operators when a new name or label puts a repository under a strict placement rule.

use std::collections::BTreeSet;

use crate::state::Admin;
use trued_db::labels::{self, LabelOwner};
use trued_db::{fileservers, repositories};
use trued_model::ByteSize;
use trued_model::fleet::Repository;
use trued_model::labels::Labels;
use trued_model::placement::NewRepository;

/// Returns a clause to append to a message, or nothing if no strict rule forbids a replica of the
/// repository under this name. `labels` default to its current ones.
///
/// The clause is only advice, so a failure omits it rather than failing a completed change.
pub(crate) async fn move_notice(
    admin: &Admin,
    repository: &Repository,
    name: &str,
    labels: Option<&Labels>,
) -> String {
    match violated_rule(admin, repository, name, labels).await {
        Ok(Some(goal)) => format!("; the strict rule {goal} will move the replicas of {name}"),
        Ok(None) | Err(_) => String::new(),
    }
}

async fn violated_rule(
    admin: &Admin,
    repository: &Repository,
    name: &str,
    labels: Option<&Labels>,
) -> trued_db::Result<Option<String>> {
    let id = repository.id;
    let labels = if let Some(labels) = labels {
        labels.clone()
    } else {
        let mut current = labels::of(&admin.db, LabelOwner::Repository, vec![id.0]).await?;
        current.remove(&id.0).unwrap_or_default()
    };
    // Evaluating it as a new repository also works in a dry run.
    let changed = NewRepository {
        name: name.to_owned(),
        object_format: repository.object_format,
        replication_factor: repository.replication_factor,
        bytes: repository.bytes,
        labels,
        preferred: BTreeSet::new(),
        shared_bytes: ByteSize::ZERO,
    };
    let fleet = fileservers::all(&admin.db).await?;
    let mut rules = admin.placement.evaluate_rules(&changed, &fleet).await.unwrap_or_default();
    rules.retain(|rule| rule.is_strict && rule.error.is_none());
    if rules.is_empty() {
        return Ok(None);
    }

    let replicas = repositories::replicas_of(&admin.db, &[id]).await?;
    rules.retain(|rule| replicas.iter().any(|replica| rule.forbids(replica.fileserver_id)));
    Ok(rules.into_iter().next().map(|rule| rule.goal))
}
