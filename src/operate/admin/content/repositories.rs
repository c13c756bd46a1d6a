//! Operations that list, show and scrub repositories and set their replication factor.

use super::recovery;
use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::gate;
use crate::loaded_goals::goals_with_step;
use crate::lookup::{fileservers_by_id, find_repository, removed_repository};
use crate::pagination::end_page;
use crate::state::Admin;
use crate::validate::{check_minimum_factor, check_replication_factor};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use std::collections::BTreeMap;
use trued_api_types::{
    ChangeResponse, DEFAULT_PAGE_SIZE, ExclusionReason, ForkParent, LaggingReplicaList,
    MAX_PAGE_SIZE, PageQuery, QuarantinedReplicaDetails, ReplicaDetails, RepositoryDetails,
    RepositoryList, RepositoryQuery, RepositorySummary, ScrubRequest, SetReplicationFactorRequest,
};
use trued_db::policy::fleet_settings;
use trued_db::report::availability;
use trued_db::serving::pushes::{self, PushBlockers};
use trued_db::storage::{quarantine, repositories, scrubs};
use trued_db::topology::labels::{self, LabelOwner};
use trued_model::audit::AuditAction;
use trued_model::fleet::{
    Availability, Fileserver, Health, Intent, Replica, ReplicaState, Repository, quorum,
};
use trued_model::goal::GoalEvent;
use trued_model::humanize::format_count;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::operator::Operator;
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::step::Step;
use trued_model::write_gate::{self, Actor, Configure, RefWrite};

/// Number of candidates that one page of under-replicated repositories examines.
const CANDIDATES_PER_PAGE: u16 = 1_000;

/// Characters that are percent-encoded in clone URLs.
const URL_ESCAPE_SET: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.').remove(b'~').remove(b'+');

/// Lists repositories. Removed and under-replicated repositories are paginated by ID, others by
/// name.
pub async fn list(admin: &Admin, query: RepositoryQuery) -> Result<RepositoryList, AdminError> {
    let (page, next) = read_page(admin, &query).await?;
    summarize(admin, page, next).await
}

pub(super) async fn summarize(
    admin: &Admin,
    page: Vec<Repository>,
    next: Option<String>,
) -> Result<RepositoryList, AdminError> {
    let ids: Vec<_> = page.iter().map(|repository| repository.id).collect();
    let replicas = repositories::replicas_of(&admin.db, &ids).await?;
    let fleet = fileservers_by_id(admin).await?;
    let availabilities = availability::of(&admin.db, &ids).await?;

    let repositories = page.into_iter().map(|repository| {
        let id = repository.id;
        let own = replicas.iter().filter(|replica| replica.repository_id == id);
        repository_summary(repository, availabilities.get(&id).copied(), own, &fleet)
    });
    Ok(RepositoryList { repositories: repositories.collect(), next })
}

/// Returns a page of repositories, and the cursor of the next page if there may be one.
pub(super) async fn read_page(
    admin: &Admin,
    query: &RepositoryQuery,
) -> Result<(Vec<Repository>, Option<String>), AdminError> {
    let limit = query.limit.unwrap_or(DEFAULT_PAGE_SIZE).clamp(1, MAX_PAGE_SIZE);
    let after_id = RepositoryId(query.after.parse().unwrap_or(0));
    let size = usize::try_from(limit).unwrap_or(usize::MAX);

    if query.removed {
        let page = repositories::removed_page(&admin.db, after_id, limit).await?;
        let next = page.get(size - 1).map(|last| last.id.to_string());
        Ok((page, next))
    } else if query.under_replicated {
        let (mut ids, window_end) =
            availability::impaired_after(&admin.db, after_id, CANDIDATES_PER_PAGE).await?;
        ids.truncate(size);
        let mut page = repositories::by_ids(&admin.db, &ids).await?;
        page.sort_by_key(|repository| repository.id);
        // A short page is not the last one while candidates remain to be examined.
        let next = ids.get(size - 1).copied().or(window_end);
        Ok((page, next.map(|id| id.to_string())))
    } else {
        let page = repositories::page(&admin.db, &query.after, limit).await?;
        let next = page.get(size - 1).map(|last| last.name.clone());
        Ok((page, next))
    }
}

/// Lists the replicas that are out of sync, whether or not they have a finding.
pub async fn lagging(admin: &Admin, query: PageQuery) -> Result<LaggingReplicaList, AdminError> {
    let limit = query.limit();
    let cursor = if query.after.is_empty() { "0:0" } else { &query.after };
    let after = cursor
        .split_once(':')
        .and_then(|(repository, fileserver)| repository.parse().ok().zip(fileserver.parse().ok()))
        .map(|(repository, fileserver)| (RepositoryId(repository), FileserverId(fileserver)))
        .ok_or_else(|| AdminError::bad_request("after must be the `next` value of a page"))?;
    let rows = trued_db::report::lag::page(&admin.db, after, limit + 1).await?;
    let (replicas, next) =
        end_page(rows, limit, |row| format!("{}:{}", row.repository_id, row.fileserver_id));
    Ok(LaggingReplicaList { replicas, next })
}

/// Returns why no replica on this fileserver counts as healthy, regardless of its last known state.
pub(crate) fn exclusion_reason(server: &Fileserver) -> Option<ExclusionReason> {
    if server.health == Health::Offline {
        Some(ExclusionReason::Offline)
    } else if server.empty_since.is_some() {
        Some(ExclusionReason::RootChanged)
    } else if server.counts_for_replication {
        None
    } else {
        Some(ExclusionReason::NotCounted)
    }
}

fn repository_summary<'a>(
    repository: Repository,
    availability: Option<Availability>,
    replicas: impl Iterator<Item = &'a Replica>,
    fleet: &BTreeMap<FileserverId, Fileserver>,
) -> RepositorySummary {
    let mut countable = 0;
    let mut healthy = 0;
    for replica in replicas.filter(|replica| replica.state == ReplicaState::Live) {
        let Some(server) = fleet.get(&replica.fileserver_id) else { continue };
        countable += u32::from(server.counts_for_replication);
        healthy += u32::from(replica.in_sync && exclusion_reason(server).is_none());
    }
    RepositorySummary {
        id: repository.id,
        name: repository.name,
        object_format: repository.object_format,
        replication_factor: repository.replication_factor,
        countable,
        healthy,
        voter_count: repository.voter_count,
        version: repository.version,
        bytes: repository.bytes,
        availability,
        under_replicated: availability.is_some_and(|found| found != Availability::Healthy),
        removed_at: repository.removed_at,
    }
}

pub async fn show(admin: &Admin, name: String) -> Result<RepositoryDetails, AdminError> {
    let repository = find_repository(admin, &name).await?;
    details(admin, repository).await
}

/// Returns a repository with its replicas.
pub async fn details(
    admin: &Admin,
    mut repository: Repository,
) -> Result<RepositoryDetails, AdminError> {
    // A removed repository is shown under its former name.
    if repository.removed_at.is_some()
        && let Some(removed) = removed_repository(admin, repository.id).await?
    {
        repository = removed;
    }

    let replicas = replica_details(admin, repository.id).await?;
    let mut labels = labels::of(&admin.db, LabelOwner::Repository, vec![repository.id.0]).await?;
    let times = trued_db::serving::use_times::of(&admin.db, repository.id).await?;
    Ok(RepositoryDetails {
        id: repository.id,
        availability: availability::of(&admin.db, &[repository.id]).await?.remove(&repository.id),
        clone_url: clone_url(&admin.clone_base, &repository),
        ssh_url: clone_url(&admin.ssh_base, &repository),
        labels: labels.remove(&repository.id.0).unwrap_or_default(),
        name: repository.name,
        replication_factor: repository.replication_factor,
        voter_count: repository.voter_count,
        version: repository.version,
        checksum: repository.checksum.map(|checksum| checksum.display_hash()),
        created_at: times.map(|times| times.created_at),
        last_pushed_at: times.and_then(|times| times.last_pushed_at),
        last_read_at: times.and_then(|times| times.last_read_at),
        last_used_at: times.map(|times| times.last_used_at),
        removed_at: repository.removed_at,
        mirror: trued_db::storage::mirrors::by_id(&admin.db, repository.id)
            .await?
            .map(crate::content::mirrors::details),
        parent: fork_parent(admin, repository.id).await?,
        shared_bytes: replicas.iter().filter_map(|replica| replica.shared_bytes).max(),
        push_wait_reason: push_block_reason(&pushes::blockers(&admin.db, repository.id).await?),
        backup: crate::content::backups::status(admin, repository.id).await?,
        replicas,
        quarantined: quarantined(admin, repository.id).await?,
    })
}

/// Returns the replicas of a repository, ordered by the name of their fileserver.
async fn replica_details(
    admin: &Admin,
    id: RepositoryId,
) -> Result<Vec<ReplicaDetails>, AdminError> {
    let fleet = fileservers_by_id(admin).await?;
    let scrub_times = scrubs::last_scrub_times(&admin.db, id).await?;
    let lfs_gaps = trued_db::report::lfs_gaps::by_replica(&admin.db, id).await?;
    let mut replicas: Vec<_> = repositories::replicas_of(&admin.db, &[id])
        .await?
        .into_iter()
        .filter_map(|replica| {
            let server = fleet.get(&replica.fileserver_id)?;
            let scrubbed_at = scrub_times.get(&server.id).copied();
            Some(ReplicaDetails {
                fileserver: server.name.clone(),
                rack: server.rack.clone(),
                excluded_reason: exclusion_reason(server),
                path: admin.storage.replica_path(server, id),
                state: replica.state,
                in_sync: replica.in_sync,
                checksum: replica.checksum.map(|checksum| checksum.display_hash()),
                verified_at: replica.verified_at,
                scrubbed_at: scrubbed_at.filter(|at| *at != scrubs::REQUESTED),
                scrub_pending: scrubbed_at == Some(scrubs::REQUESTED),
                corruption: replica.corruption,
                shared_bytes: replica.base.map(|base| base.bytes),
                missing_lfs_objects: lfs_gaps.get(&server.id).copied(),
            })
        })
        .collect();
    replicas.sort_by(|left, right| left.fileserver.cmp(&right.fileserver));
    Ok(replicas)
}

/// Describes what blocks pushes, other than an ordinary push in progress.
fn push_block_reason(blockers: &PushBlockers) -> Option<String> {
    let decision = write_gate::check(RefWrite::Update, Actor::Server, &blockers.conditions);
    if let Err(Refusal { kind: RefusalKind::Held(_), reason, .. }) = decision {
        return Some(reason);
    }
    if let Some(lock) = &blockers.lock {
        let cause = if lock.reason.is_empty() { "repair in progress" } else { &lock.reason };
        return Some(format!(
            "the write lock is held for {} s more unless renewed: {cause}",
            lock.remaining.as_secs() + 1
        ));
    }
    let open_push = blockers.open_push.as_ref()?;
    match &open_push.undecided {
        Some(cause) => Some(format!("push {} needs manual intervention: {cause}", open_push.id)),
        None if open_push.left_ms.0 < 0 => Some(format!(
            "the router lease of push {} expired {} s ago; the push will be recovered",
            open_push.id,
            -open_push.left_ms.0 / 1000
        )),
        None => None,
    }
}

/// Builds the clone URL from the routers' base URL and the percent-encoded name.
fn clone_url(base: &str, repository: &Repository) -> Option<String> {
    if base.is_empty() || repository.removed_at.is_some() {
        return None;
    }
    let name = utf8_percent_encode(repository.name.trim_end_matches(".git"), URL_ESCAPE_SET);
    Some(format!("{base}/{name}.git"))
}

/// Sets a repository's replication factor.
pub async fn set_replication_factor(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: SetReplicationFactorRequest,
) -> Result<ChangeResponse, AdminError> {
    let conditions = gate::check_configurable(admin).await?;
    check_replication_factor(request.replication_factor)?;
    let minimum = fleet_settings::min_replication_factor(&admin.db).await?;
    check_minimum_factor(request.replication_factor, minimum)?;
    let repository = find_repository(admin, &name).await?;
    if repository.replication_factor == request.replication_factor {
        let message = format!(
            "{} of {} {} already configured",
            format_count(repository.replication_factor, "replica"),
            repository.name,
            is_or_are(repository.replication_factor)
        );
        return Ok(unchanged(message));
    }
    let permit = write_gate::decide(Configure, Actor::from(&operator), repository.id, &conditions)?;

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!(
        "{}: {} would be configured instead of {}",
        repository.name,
        format_count(request.replication_factor, "replica"),
        repository.replication_factor
    );
    let mut notice = recovery::notice(admin, &[repository.id]).await?.to_owned();
    let fleet = fileservers_by_id(admin).await?;
    let serving = fleet.values().filter(|fileserver| fileserver.intent == Intent::Serve).count();
    if serving < request.replication_factor as usize {
        notice += "; too few fileservers are in service for that many";
    }
    let write = async {
        let detail =
            json!({ "was": repository.replication_factor, "is": request.replication_factor });
        let db = change.audited(AuditAction::RepoSetReplicas, &repository.name, detail);
        let after =
            repositories::set_replication_factor(&db, permit, request.replication_factor).await?;
        let tolerated_failures = match after.voter_count.saturating_sub(quorum(after.voter_count)) {
            0 => "none of them is".to_owned(),
            count => format!("{count} of them {}", is_or_are(count)),
        };
        let message = format!(
            "{}: {} {} configured instead of {}; with {}, pushes succeed while {} down{notice}",
            repository.name,
            format_count(after.replication_factor, "replica"),
            is_or_are(after.replication_factor),
            repository.replication_factor,
            format_count(after.voter_count, "voter"),
            tolerated_failures,
        );
        Ok(changed(message))
    };
    change.apply(preview + &notice, write).await
}

/// Schedules a scrub of every replica and returns without waiting.
pub async fn scrub(
    admin: &Admin,
    operator: Operator,
    name: String,
    request: ScrubRequest,
) -> Result<ChangeResponse, AdminError> {
    let Repository { id, name, removed_at, .. } = find_repository(admin, &name).await?;
    if removed_at.is_some() {
        return Err(AdminError::refused(format!("cannot scrub repository {id}: it was removed")));
    }
    let goals = goals_with_step(admin, Step::Scrub);
    if goals.is_empty() {
        return Err(AdminError::refused(format!("cannot scrub {name}: no goal runs scrubs"))
            .hint("install a goal whose repair has the step `scrub`"));
    }

    let change = Change::new(&admin.db, &operator.name, request.reason.as_deref(), request.dry_run);
    let preview = format!("all replicas of {name} would be scrubbed");
    let write = async {
        let db = change.audited(AuditAction::RepoScrub, &name, json!({ "id": id }));
        let replicas = format_count(scrubs::request(&db, id, &goals).await?, "replica");
        admin.trigger.raise(GoalEvent::Requested);
        let message = format!(
            "scrub requested for {replicas} of {name}; `trued why {name}` shows the results"
        );
        Ok(changed(message))
    };
    change.apply(preview, write).await
}

const fn is_or_are(count: u32) -> &'static str {
    if count == 1 { "is" } else { "are" }
}

/// Returns the quarantined replicas of a repository, newest first.
async fn quarantined(
    admin: &Admin,
    id: RepositoryId,
) -> Result<Vec<QuarantinedReplicaDetails>, AdminError> {
    let rows = quarantine::for_repositories(&admin.db, &[id]).await?;
    if rows.is_empty() {
        return Ok(Vec::new());
    }
    let fleet = fileservers_by_id(admin).await?;
    let replicas = rows.into_iter().map(|row| QuarantinedReplicaDetails {
        fileserver: fleet
            .get(&row.fileserver_id)
            .map_or_else(|| row.fileserver_id.to_string(), |server| server.name.clone()),
        path: row.path,
        since: row.since,
        reason: row.reason,
        bytes: row.bytes,
    });
    Ok(replicas.collect())
}

async fn fork_parent(admin: &Admin, fork: RepositoryId) -> Result<Option<ForkParent>, AdminError> {
    let Some(id) = repositories::parent_of(&admin.db, fork).await? else { return Ok(None) };
    let name = repositories::summary(&admin.db, id).await?.map(|parent| parent.name);
    Ok(Some(ForkParent { id, name }))
}
