//! Merges a fileserver's revocations, and records how far each side has read the other's.
//!
//! A cursor commits together with the revocations that were read up to it. A database that goes
//! back therefore takes its cursors along, and reads again exactly what it has lost.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};
use serde_json::json;
use trued_model::recovery_key::KeyId;
use trued_model::revocation::Revocation;
use trued_model::wire::LogPosition;

use super::recovery_hold;
use crate::access::revocations::{self, NumberedRevocation, RevocationLock};
use crate::access::{components, ssh_keys, tokens};
use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// The default is that of a fileserver with which nothing was exchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The database has every authentic revocation up to here in the fileserver's log.
    pub read: LogPosition,
    /// Recovery keys that were unknown, so that the entries which they signed were skipped.
    pub unknown_keys: Vec<KeyId>,
    /// That part of the log has the database's revocations up to this number.
    pub sent: i64,
    /// The recovery key that signed them.
    pub signed_with: Option<KeyId>,
}

/// One call to an agent.
#[derive(Debug, Clone, Copy)]
pub struct Exchange<'a> {
    pub fileserver: &'a str,
    /// The stored cursor before the call.
    pub before: &'a Cursor,
    pub after: &'a Cursor,
    /// Consecutive revocations that the agent has stored.
    pub sent: &'a [NumberedRevocation],
    /// The authentic revocations in the response.
    pub received: &'a [Revocation],
}

/// Starting over is always safe.
fn decode(text: &str) -> Cursor {
    serde_json::from_str(text).unwrap_or_default()
}

/// Returns the cursors by fileserver name.
pub async fn all(db: &Database) -> Result<BTreeMap<String, Cursor>> {
    let sql = r"/* revocation_cursors::all */
        SELECT fileserver, progress
          FROM revocation_cursors";
    let rows: Vec<(String, String)> = db.read(sql).fetch_all().await?;
    Ok(rows.into_iter().map(|(name, text)| (name, decode(&text))).collect())
}

const FIND: &str = r"/* revocation_cursors::find */
    SELECT progress
      FROM revocation_cursors
     WHERE fileserver = $1";

pub async fn find(db: &Database, fileserver: &str) -> Result<Cursor> {
    let text: Option<String> = db.read(FIND).bind(fileserver).optional_scalar().await?;
    Ok(text.as_deref().map(decode).unwrap_or_default())
}

/// Merges the received revocations, and returns how many were new. Advances the cursor unless a
/// concurrent exchange has moved it, or the database has gone back since the call.
pub async fn record(db: &Database, exchange: Exchange<'_>) -> Result<usize> {
    let Exchange { fileserver, before, after, sent, received } = exchange;
    // If this commit is lost, the exchange is repeated.
    let mut tx = Tx::begin_non_durable(db).await?;
    let has_same_numbers = revocations::are_unchanged(&mut tx, sent).await?;
    let merged = merge(&mut tx, received).await?;

    let stored: Option<String> =
        tx.query_locking(FIND, "FOR UPDATE").bind(fileserver).optional_scalar().await?;
    if has_same_numbers && stored.as_deref().map(decode).unwrap_or_default() == *before {
        tx.query(
            r"/* revocation_cursors::advance */
              INSERT INTO revocation_cursors (fileserver, progress)
              VALUES ($1, $2)
                  ON CONFLICT (fileserver) DO UPDATE
                 SET progress = excluded.progress",
        )
        .bind(fileserver)
        .bind(json!(after).to_string())
        .execute()
        .await?;
    }
    tx.commit().await?;
    Ok(merged)
}

/// Records and applies the revocations that the database lacks. Returns their count.
async fn merge(tx: &mut Tx, found: &[Revocation]) -> Result<usize> {
    let names = found.iter().map(|revocation| revocation.name().to_owned()).collect();
    let rows = revocations::with_names(tx, names).await?;
    let mut known = HashMap::<&str, Vec<&Revocation>>::new();
    for revocation in &rows {
        known.entry(revocation.name()).or_default().push(revocation);
    }
    let is_missing = |revocation: &&Revocation| {
        known.get(revocation.name()).is_none_or(|named| !named.contains(revocation))
    };
    let missing: Vec<_> = found.iter().filter(is_missing).collect();
    if missing.is_empty() {
        return Ok(0);
    }

    let lock = RevocationLock::acquire(tx).await?;
    let mut count = 0;
    for revocation in missing {
        if lock.record(tx, revocation).await? {
            apply(tx, revocation).await?;
            count += 1;
        }
    }
    Ok(count)
}

async fn apply(tx: &mut Tx, revocation: &Revocation) -> Result<()> {
    match revocation {
        Revocation::Token { kind, name, created_at } => {
            tokens::apply_revocation(tx, *kind, name, *created_at).await
        }
        Revocation::SshKey { fingerprint, created_at } => {
            ssh_keys::apply_revocation(tx, fingerprint, *created_at).await
        }
        Revocation::Component { id, role, key } => {
            components::reserve_id(tx, id, *role, *key).await?;
            components::apply_revocations(tx, id).await
        }
        Revocation::ComponentKey { id, .. } | Revocation::Rotation { id, .. } => {
            components::apply_revocations(tx, id).await
        }
        Revocation::Creation { name, .. } => {
            // Its revocation may follow in a later page.
            tracing::warn!(
                name,
                "the database has lost this token or SSH key; create it again unless it was revoked"
            );
            recovery_hold::require_review_in(tx).await
        }
    }
}
