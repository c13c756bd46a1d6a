//! Idempotency keys. A unique index lets a key belong to only one push that has not been aborted.

use sqlx::types::Json;
use trued_model::wire::push::RefCommand;

use crate::{Database, Result};

/// Identifies a write that a client may repeat. Both fields are hashes, because goals and
/// dashboards can read the pushes.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
pub struct IdempotencyKey {
    /// Covers the user and the key that it chose.
    pub key: String,
    /// Covers the repository and the whole request.
    pub digest: String,
}

/// The push that has a key.
#[derive(Debug, Clone, sqlx_macros::FromRow)]
pub struct KeyedPush {
    pub request_digest: String,
    /// False while it is open.
    pub is_committed: bool,
    pub commands: Json<Vec<RefCommand>>,
}

pub async fn by_key(db: &Database, key: &IdempotencyKey) -> Result<Option<KeyedPush>> {
    let sql = r"/* pushes::by_key */
        SELECT request_digest, state = 'committed' AS is_committed, commands
          FROM pushes
         WHERE idempotency_key = $1 AND state <> 'aborted'";
    db.read(sql).bind(key.key.as_str()).fetch_optional().await
}
