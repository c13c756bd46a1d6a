//! The set of all [revocations](trued_model::revocation), numbered in the order of their commits.
//!
//! A change that ends a credential, or creates a token or SSH key, records that here in the same
//! transaction. Authentication reads only the credential's own row, so a revocation from a
//! fileserver is applied when it is merged.

use trued_model::Timestamp;
use trued_model::grant::Role;
use trued_model::key::PublicKey;
use trued_model::revocation::Revocation;
use trued_model::wire::REVOCATIONS_PER_CALL;

use crate::engine::query::Query;
use crate::engine::transaction::Tx;
use crate::engine::values::Strings;
use crate::{Database, DatabaseError, Result};

const AFTER: &str = r"/* revocations::after */
    SELECT number, kind, name, created_at, role, public_key, successor
      FROM revocations
     WHERE number > $1
     ORDER BY number
     LIMIT $2";

const NAMED: &str = r"/* revocations::named */
    SELECT number, kind, name, created_at, role, public_key, successor
      FROM revocations
     WHERE name {IN $1}
     ORDER BY number";

/// A revocation and its position in this database. A database that goes back reuses numbers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NumberedRevocation {
    pub number: i64,
    pub revocation: Revocation,
}

#[derive(sqlx_macros::FromRow)]
struct Row {
    number: i64,
    kind: String,
    name: String,
    created_at: Option<Timestamp>,
    role: Option<Role>,
    public_key: Option<PublicKey>,
    successor: Option<PublicKey>,
}

impl Row {
    fn decode(self) -> Option<Revocation> {
        let Self { kind, name, created_at, role, public_key: key, successor, .. } = self;
        Some(match kind.as_str() {
            "ssh-key" => Revocation::SshKey { fingerprint: name, created_at: created_at? },
            "component" => Revocation::Component { id: name, role: role?, key: key? },
            "component-key" => {
                Revocation::ComponentKey { id: name, key: key?, successor: successor? }
            }
            "rotation" => Revocation::Rotation { id: name, key: key?, successor: successor? },
            "creation" => Revocation::Creation { name, created_at: created_at? },
            token => Revocation::Token { kind: token.parse().ok()?, name, created_at: created_at? },
        })
    }
}

async fn fetch(query: Query<'_>) -> Result<Vec<NumberedRevocation>> {
    let decode = |row: Row| {
        let number = row.number;
        let invalid = || DatabaseError::InvalidData(format!("revocation {number} is unreadable"));
        Ok(NumberedRevocation { number, revocation: row.decode().ok_or_else(invalid)? })
    };
    query.fetch_all::<Row>().await?.into_iter().map(decode).collect()
}

/// Returns the number of the newest revocation, or 0 if there is none.
pub async fn last_number(db: &Database) -> Result<i64> {
    let sql = r"/* revocations::last_number */
        SELECT COALESCE(max(number), 0)
          FROM revocations";
    db.read(sql).scalar().await
}

/// Returns as many revocations after `number` as fit one call to an agent.
pub async fn after(db: &Database, number: i64) -> Result<Vec<NumberedRevocation>> {
    fetch_page(db.read(AFTER), number, REVOCATIONS_PER_CALL).await
}

/// Returns whether these consecutive revocations still have their numbers.
pub(crate) async fn are_unchanged(tx: &mut Tx, rows: &[NumberedRevocation]) -> Result<bool> {
    let Some(first) = rows.first() else { return Ok(true) };
    Ok(fetch_page(tx.query(AFTER), first.number - 1, rows.len()).await? == rows)
}

async fn fetch_page(query: Query<'_>, after: i64, limit: usize) -> Result<Vec<NumberedRevocation>> {
    fetch(query.bind(after).bind(i64::try_from(limit).unwrap_or(i64::MAX))).await
}

/// Returns the revocations of any kind with this name, oldest first.
pub(crate) async fn named(db: &Database, name: &str) -> Result<Vec<Revocation>> {
    fetch_named(db.read(NAMED), vec![name.to_owned()]).await
}

/// Like [`named`], within a transaction.
pub(crate) async fn named_in(tx: &mut Tx, name: &str) -> Result<Vec<Revocation>> {
    fetch_named(tx.query(NAMED), vec![name.to_owned()]).await
}

/// Like [`named_in`], for several names.
pub(crate) async fn with_names(tx: &mut Tx, names: Vec<String>) -> Result<Vec<Revocation>> {
    fetch_named(tx.query(NAMED), names).await
}

async fn fetch_named(query: Query<'_>, names: Vec<String>) -> Result<Vec<Revocation>> {
    let rows = fetch(query.bind(Strings(names))).await?;
    Ok(rows.into_iter().map(|row| row.revocation).collect())
}

/// Proves that a transaction may record revocations. No other can until it ends, so a reader that
/// sees a number has seen all lower ones.
pub(crate) struct RevocationLock(());

impl RevocationLock {
    /// To avoid deadlocks, call this before changing a credential.
    pub(crate) async fn acquire(tx: &mut Tx) -> Result<Self> {
        let sql = r"/* revocations::lock */
            UPDATE counters
               SET value = 0
             WHERE name = 'revocations_lock'";
        tx.query(sql).execute().await?;
        Ok(Self(()))
    }

    /// Adds a revocation to the set, without applying it. Returns whether it is new.
    pub(crate) async fn record(&self, tx: &mut Tx, revocation: &Revocation) -> Result<bool> {
        if named_in(tx, revocation.name()).await?.contains(revocation) {
            return Ok(false);
        }
        let (kind, created_at, role, key, successor) = match *revocation {
            Revocation::Token { kind, created_at, .. } => {
                (kind.as_str(), Some(created_at), None, None, None)
            }
            Revocation::SshKey { created_at, .. } => {
                ("ssh-key", Some(created_at), None, None, None)
            }
            Revocation::Component { role, key, .. } => {
                ("component", None, Some(role), Some(key), None)
            }
            Revocation::ComponentKey { key, successor, .. } => {
                ("component-key", None, None, Some(key), Some(successor))
            }
            Revocation::Rotation { key, successor, .. } => {
                ("rotation", None, None, Some(key), Some(successor))
            }
            Revocation::Creation { created_at, .. } => {
                ("creation", Some(created_at), None, None, None)
            }
        };
        tx.query(
            r"/* revocations::record */
              INSERT INTO revocations (number, kind, name, created_at, role, public_key, successor)
              VALUES ((SELECT COALESCE(max(number), 0) + 1 FROM revocations),
                      $1, $2, $3, $4, $5, $6)",
        )
        .bind(kind)
        .bind(revocation.name())
        .bind(created_at)
        .bind(role)
        .bind(key)
        .bind(successor)
        .execute()
        .await?;
        Ok(true)
    }
}
