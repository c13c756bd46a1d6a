//! Operations that list, adopt and abandon interrupted forks and imports.
//!
//! A restored database shows an acknowledged repository exactly as it shows an interrupted one.
//! Both decisions therefore read the disks first, and refuse a repository that had finished.

use crate::change::{Change, changed};
use crate::content::forks::explain_failure;
use crate::error::AdminError;
use crate::gate;
use crate::pagination::end_page;
use crate::state::Admin;
use crate::validate::reason;
use futures::future::join_all;
use serde_json::json;
use std::time::Duration;
use trued_api_types::{
    AbandonImportRequest, AdoptForkRequest, ChangeResponse, InterruptedImport,
    InterruptedImportList, PageQuery,
};
use trued_db::storage::repositories::forking::{ForkOutcome, ForkReplica};
use trued_db::storage::repositories::unfinished::{self, UnfinishedCreation};
use trued_db::storage::repositories::{self, Import};
use trued_db::topology::{drains, fileservers};
use trued_model::audit::AuditAction;
use trued_model::checksum::Checksum;
use trued_model::fleet::{Fileserver, Intent, quorum};
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;
use trued_model::operator::Operator;
use trued_model::wire::query::ContentsQuery;
use trued_model::wire::{StoredReplica, calls, scope};
use trued_model::write_gate::Create;
use trued_replication::creation::fork::ForkAdoption;

/// How long an agent may take to describe one replica.
const AGENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Lists the forks and imports that no process works on.
pub async fn list(admin: &Admin, query: PageQuery) -> Result<InterruptedImportList, AdminError> {
    let cursor = if query.after.is_empty() { "0" } else { &query.after };
    let after = cursor
        .parse()
        .map(RepositoryId)
        .map_err(|_| AdminError::bad_request("after must be the `next` value of a page"))?;
    let rows = unfinished::interrupted(&admin.db, after, query.limit() + 1).await?;
    let (rows, next) = end_page(rows, query.limit(), |row| row.plan.id.to_string());
    let imports = rows.into_iter().map(|row| InterruptedImport {
        id: row.plan.id,
        name: row.plan.name,
        source_id: row.source.map(|(id, _)| id),
        started_at: row.started_at,
    });
    Ok(InterruptedImportList { imports: imports.collect(), next })
}

/// Discards an interrupted fork or import, so that its replicas are deleted as orphans.
pub async fn abandon(
    admin: &Admin,
    operator: Operator,
    id: i64,
    request: AbandonImportRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    gate::check_configurable(admin).await?;
    let creation = find(admin, id).await?;
    let replicas = format_count(read_disks(admin, &creation).await?.replicas.len(), "replica");

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let preview = format!("{creation} would be abandoned, with {replicas} and any LFS objects");
    let write = async {
        let plan = &creation.plan;
        let db = change.audited(AuditAction::RepoAbandonImport, &plan.name, json!({ "id": id }));
        repositories::abandon_import(&db, plan.id).await?;
        if repositories::by_id(&admin.db, plan.id).await?.is_some() {
            return Err(AdminError::refused(format!("{creation} has finished meanwhile")));
        }
        Ok(changed(format!("{creation} abandoned; {replicas} and any LFS objects will be deleted")))
    };
    change.apply(preview, write).await
}

/// Makes an interrupted fork a repository.
pub async fn adopt(
    admin: &Admin,
    operator: Operator,
    id: i64,
    request: AdoptForkRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    gate::check_configurable(admin).await?;
    let fork = find(admin, id).await?;
    let Some((source, source_version)) = fork.source else {
        return Err(AdminError::refused(format!("cannot adopt {fork}: it is not a fork"))
            .hint("repeat the import or the push to finish it"));
    };
    let name = request.name.as_deref().unwrap_or(&fork.plan.name);
    let permit = gate::permit_name(admin, &operator, Create::Restore, name, None).await?;
    let refuse = |cause: &str, remedy: &str| {
        AdminError::refused(format!("cannot adopt {fork}: {cause}"))
            .hint(format!("{remedy}, or run `trued repo abandon {id}`"))
    };
    let name_taken = || refuse(&format!("the name {name} is taken"), "pass another with --name");

    let disks = read_disks(admin, &fork).await?;
    let Some((checksum, replicas)) = disks.quorum(fork.plan.replication_factor) else {
        if !disks.silent.is_empty() {
            return Err(disks.unknown(&fork));
        }
        return Err(refuse("too few serving fileservers have a complete replica", "fork again"));
    };
    if repositories::by_name(&admin.db, name).await?.is_some() {
        return Err(name_taken());
    }

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let count = format_count(replicas.len(), "replica");
    let preview = format!("{fork} would become the repository {name}, with {count}");
    let write = async {
        let detail = json!({ "id": id, "source_id": source, "replicas": replicas.len() });
        let event = change.event(AuditAction::RepoAdopt, name, detail);
        let plan = Import { name: name.to_owned(), ..fork.plan.clone() };
        let adoption =
            ForkAdoption { plan, permit, source, source_version, checksum, replicas, event };
        let explain = |error| explain_failure(error, &format!("repository {source}"), name, None);
        match admin.storage.adopt_fork(adoption).await.map_err(explain)? {
            ForkOutcome::Created(_) => Ok(changed(format!("{fork} is now the repository {name}"))),
            ForkOutcome::NameTaken => Err(name_taken()),
            ForkOutcome::SourceRemoved => {
                Err(refuse("its source was removed", "undelete the source"))
            }
            ForkOutcome::SourceChanged => Err(refuse(
                "objects of its source were purged or damaged since it began",
                "fork again",
            )),
        }
    };
    change.apply(preview, write).await
}

/// An import may still count as running, because its failure can ask for an abandonment at once.
async fn find(admin: &Admin, id: i64) -> Result<UnfinishedCreation, AdminError> {
    let Some(creation) = unfinished::find(&admin.db, RepositoryId(id)).await? else {
        return Err(AdminError::not_found(format!("no interrupted fork or import has ID {id}"))
            .hint("list them with `trued repo list --interrupted`"));
    };
    if creation.is_running && creation.source.is_some() {
        let seconds = unfinished::IDLE_TIMEOUT.as_secs();
        return Err(AdminError::refused(format!("{creation} may still be running"))
            .hint(format!("it counts as interrupted {seconds} seconds after its process stops")));
    }
    Ok(creation)
}

/// What the fileservers store under the ID of an unfinished creation.
#[derive(Default)]
struct Leftovers {
    replicas: Vec<(Fileserver, StoredReplica)>,
    /// The fileservers of its plan that did not respond, and are not lost.
    silent: Vec<String>,
}

impl Leftovers {
    /// Returns the checksum that a quorum has, with those replicas. As in any creation, a
    /// fileserver that is being drained does not count.
    fn quorum(&self, replication_factor: u32) -> Option<(Checksum, Vec<ForkReplica>)> {
        self.replicas.iter().find_map(|(_, candidate)| {
            let checksum = candidate.checksum?;
            let mut same = Vec::new();
            for (on, stored) in &self.replicas {
                if on.intent == Intent::Serve && stored.checksum == Some(checksum) {
                    let bytes = stored.bytes;
                    same.push(ForkReplica {
                        fileserver: on.id,
                        bytes,
                        pack_stats: None,
                        base: None,
                    });
                }
            }
            (same.len() >= quorum(replication_factor) as usize).then_some((checksum, same))
        })
    }

    fn unknown(&self, creation: &UnfinishedCreation) -> AdminError {
        let names = self.silent.join(", ");
        AdminError::unavailable(format!("cannot read the replicas of {creation} on {names}"))
            .hint("start their agents, or declare the fileservers lost")
    }
}

/// Asks every fileserver, because a restored database does not know where replicas have moved.
/// Fails if the repository may have received a push.
async fn read_disks(admin: &Admin, creation: &UnfinishedCreation) -> Result<Leftovers, AdminError> {
    let plan = &creation.plan;
    let drains = drains::all(&admin.db).await?;
    let mut fleet = fileservers::all(&admin.db).await?;
    fleet.retain(|server| !drains::is_retired_or_lost(server, &drains));
    let query = &ContentsQuery { after: RepositoryId(plan.id.0 - 1), limit: 1 };
    let requests = fleet.into_iter().map(|server| async move {
        let agent = server.endpoint();
        let call = admin.creator.agents.call(calls::ListContents, &agent, scope::Fileserver, query);
        (server, tokio::time::timeout(AGENT_TIMEOUT, call).await)
    });

    let mut found = Leftovers::default();
    for (server, response) in join_all(requests).await {
        if let Ok(Ok(page)) = response {
            let stored = page.replicas.into_iter().find(|stored| stored.repository == plan.id);
            found.replicas.extend(stored.map(|stored| (server, stored)));
        } else if plan.fileservers.contains(&server.id) {
            found.silent.push(server.name);
        }
    }

    // Only a finished repository gets a record or a push.
    let was_finished = found.replicas.iter().any(|(_, stored)| {
        stored.record.is_some()
            || stored.identity.as_ref().is_some_and(|identity| identity.version > 1)
    });
    if was_finished {
        let message = format!("the disks show that {creation} finished, so the database is behind");
        return Err(AdminError::refused(message).hint("recover it with `trued inventory rebuild`"));
    }
    // An acknowledged push is on a quorum.
    if found.silent.len() >= quorum(plan.replication_factor) as usize {
        return Err(found.unknown(creation));
    }
    Ok(found)
}
