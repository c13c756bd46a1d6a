//! The last known results of the placement rules.
//!
//! A *restriction* is a set of verdicts, one for each rule and fileserver. Repositories with equal
//! verdicts share one. Goals read them to see what the rules forbid, and a rule whose query fails
//! falls back to them. A missing verdict is unknown.
//!
//! No index leads from a restriction to all its repositories. Unused ones are therefore found by
//! mark and sweep: `used_at` is renewed by each assignment and by each pass over the repositories.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use sqlx::types::Json;
use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::RuleResult;

use crate::engine::transaction::{Tx, retry_conflicts};
use crate::engine::values::{Ids, Strings};
use crate::{Database, Result, repository_lock};

/// The results of the rules, by repository.
pub type RuleResults = BTreeMap<RepositoryId, Vec<RuleResult>>;

/// The ID of the restriction without verdicts, which has no row.
const UNRESTRICTED: i64 = 0;
/// Repositories per statement.
const BATCH_SIZE: usize = 500;
/// A younger `used_at` is not renewed, so that creations do not queue for the row's lock.
const RENEW_AFTER_MS: i64 = 10 * 60 * 1_000;
/// Exceeds [`RENEW_AFTER_MS`] plus the duration of any transaction.
const KEEP_UNUSED: Duration = Duration::from_hours(1);

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
struct Verdict {
    goal: String,
    fileserver_id: FileserverId,
    allowed: bool,
    strict: bool,
}

type Verdicts = BTreeSet<Verdict>;

#[derive(sqlx_macros::FromRow)]
struct VerdictRow {
    restriction_id: i64,
    goal: String,
    fileserver_id: FileserverId,
    allowed: bool,
    strict: bool,
}

/// Repositories that have the same restriction and the same new results.
struct Group<'a> {
    restriction: i64,
    results: &'a [RuleResult],
    repositories: Vec<RepositoryId>,
}

/// Stores the results of all enforced rules for each repository. Writes only changes. A result with
/// an error keeps that rule's earlier verdicts.
///
/// `fileservers` must have been read before the rules ran: a rule does not forbid a fileserver that
/// it has not seen.
pub async fn record(
    db: &Database,
    results: &RuleResults,
    fileservers: &[FileserverId],
) -> Result<()> {
    let ids: Vec<_> = results.keys().copied().collect();
    for batch in ids.chunks(BATCH_SIZE) {
        let current = restrictions_of(db, batch).await?;
        let stored = verdicts_of(db, &current).await?;
        let none = Verdicts::new();
        for group in group_equal(&current, results) {
            let earlier = stored.get(&group.restriction).unwrap_or(&none);
            let verdicts = new_verdicts(group.results, earlier, fileservers);
            let is_leftover = verdicts.is_empty() && group.restriction != UNRESTRICTED;
            if is_leftover || verdicts != *earlier {
                let ids = Ids::of(&group.repositories);
                retry_conflicts(|| assign(db, &ids, &verdicts)).await?;
            }
        }
    }
    Ok(())
}

/// Records that every repository has the verdicts of this revision's rules.
pub async fn record_pass(db: &Database, revision: i64) -> Result<()> {
    db.write(
        r"/* restrictions::record_pass */
          UPDATE counters
             SET value = $1
           WHERE name = 'swept_revision'
             AND value <> $1",
    )
    .bind(revision)
    .execute()
    .await?;
    Ok(())
}

fn group_equal<'a>(
    current: &BTreeMap<RepositoryId, i64>,
    results: &'a RuleResults,
) -> Vec<Group<'a>> {
    let mut groups: Vec<Group<'a>> = Vec::new();
    for (&id, &restriction) in current {
        let Some(results) = results.get(&id).map(Vec::as_slice) else { continue };
        let equal = groups
            .iter_mut()
            .find(|group| group.restriction == restriction && group.results == results);
        match equal {
            Some(group) => group.repositories.push(id),
            None => groups.push(Group { restriction, results, repositories: vec![id] }),
        }
    }
    groups
}

fn new_verdicts(
    results: &[RuleResult],
    earlier: &Verdicts,
    fileservers: &[FileserverId],
) -> Verdicts {
    let mut verdicts = Verdicts::new();
    for rule in results {
        if rule.error.is_some() {
            verdicts.extend(earlier.iter().filter(|verdict| verdict.goal == rule.goal).cloned());
        } else {
            verdicts.extend(fileservers.iter().map(|&fileserver_id| Verdict {
                goal: rule.goal.clone(),
                fileserver_id,
                allowed: !rule.forbids(fileserver_id),
                strict: rule.is_strict,
            }));
        }
    }
    verdicts
}

/// Returns the last recorded verdicts of a rule: whether it allows each fileserver. Unknown
/// repositories and fileservers are omitted.
pub async fn last_known(
    db: &Database,
    goal: &str,
    repositories: &[RepositoryId],
) -> Result<BTreeMap<RepositoryId, BTreeMap<FileserverId, bool>>> {
    let mut known = BTreeMap::new();
    for batch in repositories.chunks(BATCH_SIZE) {
        let current = restrictions_of(db, batch).await?;
        let stored = verdicts_of(db, &current).await?;
        for (id, restriction) in current {
            let verdicts = stored.get(&restriction).into_iter().flatten();
            let of_rule: BTreeMap<_, _> = verdicts
                .filter(|verdict| verdict.goal == goal)
                .map(|verdict| (verdict.fileserver_id, verdict.allowed))
                .collect();
            if !of_rule.is_empty() {
                known.insert(id, of_rule);
            }
        }
    }
    Ok(known)
}

/// Fills in what the failed rules forbid: the fileservers that they last forbade and, for a strict
/// rule, those without a verdict.
pub async fn fall_back(
    db: &Database,
    results: &mut RuleResults,
    fileservers: &[FileserverId],
) -> Result<()> {
    let mut failed: BTreeMap<String, Vec<RepositoryId>> = BTreeMap::new();
    for (id, rules) in &*results {
        for rule in rules.iter().filter(|rule| rule.error.is_some()) {
            failed.entry(rule.goal.clone()).or_default().push(*id);
        }
    }
    for (goal, ids) in failed {
        let known = last_known(db, &goal, &ids).await?;
        for (id, rules) in &mut *results {
            for rule in rules.iter_mut().filter(|rule| rule.error.is_some() && rule.goal == goal) {
                let is_strict = rule.is_strict;
                let forbidden = fileservers.iter().copied().filter(|fileserver| {
                    let verdict = known.get(id).and_then(|verdicts| verdicts.get(fileserver));
                    verdict.map_or(is_strict, |allowed| !allowed)
                });
                rule.forbidden = Arc::new(forbidden.collect());
            }
        }
    }
    Ok(())
}

async fn restrictions_of(
    db: &Database,
    ids: &[RepositoryId],
) -> Result<BTreeMap<RepositoryId, i64>> {
    let sql = r"/* restrictions::of_repositories */
        SELECT id, restriction_id
          FROM repositories
         WHERE id {IN $1}";
    let ids = Ids::of(ids);
    let rows: Vec<(RepositoryId, i64)> = db.read(sql).bind(&ids).fetch_all().await?;
    Ok(rows.into_iter().collect())
}

fn distinct(current: &BTreeMap<RepositoryId, i64>) -> BTreeSet<i64> {
    current.values().copied().filter(|id| *id != UNRESTRICTED).collect()
}

/// Returns the verdicts of these repositories' restrictions, by restriction.
async fn verdicts_of(
    db: &Database,
    current: &BTreeMap<RepositoryId, i64>,
) -> Result<BTreeMap<i64, Verdicts>> {
    let mut stored: BTreeMap<i64, Verdicts> = BTreeMap::new();
    let ids = Ids(distinct(current).into_iter().collect());
    if ids.0.is_empty() {
        return Ok(stored);
    }
    let sql = r"/* restrictions::verdicts */
        SELECT restriction_id, goal, fileserver_id, allowed, strict
          FROM restriction_verdicts
         WHERE restriction_id {IN $1}";
    let rows: Vec<VerdictRow> = db.read(sql).bind(&ids).fetch_all().await?;
    for VerdictRow { restriction_id, goal, fileserver_id, allowed, strict } in rows {
        let verdict = Verdict { goal, fileserver_id, allowed, strict };
        stored.entry(restriction_id).or_default().insert(verdict);
    }
    Ok(stored)
}

async fn assign(db: &Database, ids: &Ids, verdicts: &Verdicts) -> Result<()> {
    // If a crash loses this commit, the sweep records the results again.
    let mut tx = Tx::begin_non_durable(db).await?;
    let restriction =
        if verdicts.is_empty() { UNRESTRICTED } else { store(&mut tx, verdicts).await? };
    repository_lock::lock_all(&mut tx, ids).await?;
    let sql = r"/* restrictions::assign */
        UPDATE repositories
           SET restriction_id = $2
         WHERE id {IN $1}";
    tx.query(sql).bind(ids).bind(restriction).execute().await?;
    tx.commit().await
}

/// Makes the verdicts of these repositories unknown, because something that rules read has changed.
/// Locks only those that have any, in the order of [`crate::repository_lock::lock_all`].
pub(crate) async fn forget(tx: &mut Tx, ids: &Ids) -> Result<()> {
    let sql = r"/* restrictions::forget */
        UPDATE repositories
           SET restriction_id = 0
         WHERE id {IN (SELECT id
                         FROM repositories
                        WHERE id {IN $1}
                          AND restriction_id <> 0
                        ORDER BY id
                         {FOR NO KEY UPDATE})}";
    tx.query(sql).bind(ids).execute().await?;
    Ok(())
}

const RENEW: &str = r"/* restrictions::renew */
    UPDATE restrictions
       SET used_at = (SELECT now FROM clock)
     WHERE id = $1
       AND used_at < (SELECT now FROM clock) - $2";

/// Creates the restriction unless it exists, and returns its ID.
async fn store(tx: &mut Tx, verdicts: &Verdicts) -> Result<i64> {
    let mut hasher = blake3::Hasher::new();
    for Verdict { goal, fileserver_id, allowed, strict } in verdicts {
        hasher.update(format!("{goal} {fileserver_id} {allowed} {strict}\n").as_bytes());
    }
    let digest = hasher.finalize();
    // The ID follows from the verdicts, so concurrent writers agree on it without a lock.
    let prefix = digest.as_bytes().first_chunk::<8>().copied().unwrap_or_default();
    let id = (i64::from_be_bytes(prefix) & i64::MAX).max(1);

    // Renewing first either protects the row from `delete_unused`, or waits until it is gone.
    tx.query(RENEW).bind(id).bind(RENEW_AFTER_MS).execute().await?;
    tx.query(
        r"/* restrictions::insert */
          INSERT INTO restrictions (id, digest, used_at)
          VALUES ($1, $2, (SELECT now FROM clock))
              ON CONFLICT DO NOTHING",
    )
    .bind(id)
    .bind(digest.to_hex().to_string())
    .execute()
    .await?;

    // An existing row has lost the verdicts of a rule that was turned off and on again.
    let sql = r"/* restrictions::insert_verdicts */
        INSERT INTO restriction_verdicts (restriction_id, goal, fileserver_id, allowed, strict)
        SELECT $1, v.goal, v.fileserver_id, v.allowed, v.strict
          FROM {ROWS $2
               AS v (goal TEXT, fileserver_id BIGINT, allowed BOOLEAN, strict BOOLEAN)}
         WHERE (SELECT count(*) FROM restriction_verdicts WHERE restriction_id = $1) < $3
            ON CONFLICT DO NOTHING";
    let count = i64::try_from(verdicts.len()).unwrap_or(i64::MAX);
    tx.query(sql).bind(id).bind(Json(verdicts)).bind(count).execute().await?;
    Ok(id)
}

/// Returns whether any restriction is stored.
pub async fn any(db: &Database) -> Result<bool> {
    db.read(
        r"/* restrictions::any */
          SELECT EXISTS (SELECT 1 FROM restrictions)",
    )
    .scalar()
    .await
}

/// Deletes the verdicts of all rules but these. Returns whether there were any.
pub async fn retain_rules(db: &Database, goals: Vec<String>) -> Result<bool> {
    let sql = r"/* restrictions::retain_rules */
        DELETE FROM restriction_verdicts
         WHERE goal {NOT IN $1}";
    let goals = Strings(goals);
    let deleted = db.write(sql).bind(&goals).execute().await?;
    Ok(deleted > 0)
}

/// Returns the next repositories by ID, including removed ones.
pub async fn page(db: &Database, after: RepositoryId, limit: i64) -> Result<Vec<RepositoryId>> {
    db.read(
        r"/* restrictions::page */
          SELECT id
            FROM repositories
           WHERE id > $1
           ORDER BY id
           LIMIT $2",
    )
    .bind(after)
    .bind(limit)
    .scalars()
    .await
}

/// Protects the restrictions of these repositories from [`delete_unused`].
pub async fn mark_used(db: &Database, ids: &[RepositoryId]) -> Result<()> {
    for id in distinct(&restrictions_of(db, ids).await?) {
        db.write(RENEW).bind(id).bind(RENEW_AFTER_MS).execute().await?;
    }
    Ok(())
}

/// Deletes the restrictions that no repository has. Since `pass_started`, every repository must
/// have been given to [`record`] and [`mark_used`], and [`retain_rules`] must have deleted nothing.
pub async fn delete_unused(db: &Database, pass_started: Timestamp) -> Result<u64> {
    db.write(
        r"/* restrictions::delete_unused */
          DELETE FROM restrictions
           WHERE used_at < $1
              OR NOT EXISTS (SELECT 1
                               FROM restriction_verdicts v
                              WHERE v.restriction_id = restrictions.id)",
    )
    .bind(pass_started - KEEP_UNUSED)
    .execute()
    .await
}
