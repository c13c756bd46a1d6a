//! Bulk operator actions on findings: retry and change priority.
//!
//! Each action affects only the given findings, not any that opened since. It is audited in the
//! same transaction, with the count and the filter that selected them.
use crate::transaction::{Tx, retrying, within};
use crate::values::Ids;
use crate::{Database, SqlContext, Result};
use trued_model::id::FindingId;
use sqlx::types::Json;

/// Maximum number of finding IDs listed in an audit entry.
const MAX_AUDITED_IDS: usize = 100;

/// Audit information for a bulk action.
#[derive(Debug, Clone, Copy)]
pub struct ActionContext<'a> {
    /// The operator.
    pub who: &'a str,
    /// The reason given for the action.
    pub reason: &'a str,
    /// Description of the filter that selected the findings.
    pub filter: &'a str,
}

/// Resets the attempt counts of findings that are stuck or backing off. Skips findings that are
/// running, held, awaiting re-evaluation or not waiting. Returns the number reset.
///
/// # Errors
/// Fails on a database error.
pub async fn retry(db: &Database, ids: &[FindingId], actor: ActionContext<'_>) -> Result<u64> {
    let ids = Ids(ids.iter().map(|id| id.0).collect());
    retrying!(try_retry(db, &ids, actor).await)
}

async fn try_retry(db: &Database, ids: &Ids, actor: ActionContext<'_>) -> Result<u64> {
    let mut tx = Tx::begin(db).await?;
    let sql = tx.engine().sql(
        "/* findings::retry, sqlite */ UPDATE findings SET state = 'waiting', deferral = NULL, tries = 0, \
           ineffective = 0, retried_at = (SELECT now FROM clock), next_at = (SELECT now FROM clock) \
          WHERE id IN (SELECT value FROM json_each($1)) AND (state = 'stuck' OR (state = 'waiting' \
            AND repair IS NOT NULL AND repaired_at IS NULL AND ripe_at IS NULL)) RETURNING id",
        "/* findings::retry, postgres */ UPDATE findings SET state = 'waiting', deferral = NULL, tries = 0, \
           ineffective = 0, retried_at = (SELECT now FROM clock), next_at = (SELECT now FROM clock) \
          WHERE id = ANY($1) AND (state = 'stuck' OR (state = 'waiting' \
            AND repair IS NOT NULL AND repaired_at IS NULL AND ripe_at IS NULL)) RETURNING id",
    );
    let reset: Vec<i64> = within!(&mut tx, c => sqlx::query_scalar(sql).bind(ids).fetch_all(c).await)
        .sql_context("retrying findings")?;
    audit_and_commit(tx, actor, "backlog.retry", &reset).await
}

/// Overrides the priority of findings and their queued attempts. Returns the number of findings
/// changed.
///
/// # Errors
/// Fails on a database error.
pub async fn bump(db: &Database, ids: &[FindingId], priority: i32, actor: ActionContext<'_>) -> Result<u64> {
    let ids = Ids(ids.iter().map(|id| id.0).collect());
    retrying!(try_bump(db, &ids, priority, actor).await)
}

async fn try_bump(db: &Database, ids: &Ids, priority: i32, actor: ActionContext<'_>) -> Result<u64> {
    let context = "changing the priority of findings";
    let mut tx = Tx::begin(db).await?;
    let sql = tx.engine().sql(
        "/* findings::bump, sqlite */ UPDATE findings SET priority = $2, bumped = $2 \
          WHERE id IN (SELECT value FROM json_each($1)) AND repair IS NOT NULL RETURNING id",
        "/* findings::bump, postgres */ UPDATE findings SET priority = $2, bumped = $2 \
          WHERE id = ANY($1) AND repair IS NOT NULL RETURNING id",
    );
    let bumped: Vec<i64> =
        within!(&mut tx, c => sqlx::query_scalar(sql).bind(ids).bind(priority).fetch_all(c).await)
            .sql_context(context)?;
    let sql = tx.engine().sql(
        "/* findings::bump_attempts, sqlite */ UPDATE attempts SET priority = $2 \
          WHERE state = 'queued' AND finding_id IN (SELECT value FROM json_each($1))",
        "/* findings::bump_attempts, postgres */ UPDATE attempts SET priority = $2 \
          WHERE state = 'queued' AND finding_id = ANY($1)",
    );
    within!(&mut tx, c => sqlx::query(sql).bind(ids).bind(priority).execute(c).await.map(drop))
        .sql_context(context)?;
    audit_and_commit(tx, actor, "backlog.bump", &bumped).await
}

/// Writes the audit entry and commits the transaction.
pub(crate) async fn audit_and_commit(mut tx: Tx, actor: ActionContext<'_>, action: &str, ids: &[i64]) -> Result<u64> {
    let count = ids.len() as u64;
    if count == 0 {
        return Ok(0);
    }
    let listed = &ids[..ids.len().min(MAX_AUDITED_IDS)];
    let detail = serde_json::json!({ "findings": listed, "count": count, "filter": actor.filter });
    let subject = if let [id] = ids { format!("finding {id}") } else { format!("{count} findings") };
    within!(&mut tx, c => sqlx::query(
        "/* findings::audit */ INSERT INTO audit (at, who, what, subject, reason, detail) \
         SELECT now, $1, $2, $3, $4, $5 FROM clock",
    )
    .bind(actor.who).bind(action).bind(&subject).bind(actor.reason).bind(Json(&detail)).execute(c).await.map(drop))
    .sql_context("auditing a backlog change")?;
    tx.commit().await?;
    Ok(count)
}
