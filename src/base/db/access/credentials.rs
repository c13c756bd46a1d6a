//! What API tokens, Git tokens, join tokens and SSH keys share: limits, revocation and the
//! recording of their use. Each kind has its own table and module.

use std::time::Duration;

use sqlx::types::Json;
use trued_model::Millis;
use trued_model::permissions::Permissions;

use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Result, SqlContext};

/// Minimum interval between updates of `used_at`, so that frequent scrapes cause no writes.
pub(crate) const USAGE_UPDATE_INTERVAL: Duration = Duration::from_mins(10);

/// A Git token or SSH key that is neither expired nor revoked.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct ValidCredential {
    /// The user recorded for pushes.
    pub user_name: String,
    pub permissions: Json<Permissions>,
    /// Time until expiry by the database clock, or `None` if it is valid until revoked.
    pub remaining: Option<Millis>,
    /// Whether the caller should record the use.
    pub usage_outdated: bool,
}

/// A kind of credential that has a name and a secret, and keeps its row when it is revoked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TokenKind {
    Api,
    Git,
    Join,
}

impl TokenKind {
    /// Returns what messages call a token of this kind.
    pub const fn noun(self) -> &'static str {
        match self {
            Self::Api => "token",
            Self::Git => "Git token",
            Self::Join => "join token",
        }
    }

    /// Returns the maximum number of tokens that are neither expired nor revoked. The limit only
    /// bounds the table, so it is deliberately approximate: on PostgreSQL, concurrent inserts do
    /// not count each other and can exceed it.
    pub(crate) const fn max_valid(self) -> i64 {
        match self {
            Self::Api | Self::Join => 10_000,
            Self::Git => 100_000,
        }
    }

    /// Explains why a token was not created: its name is taken, or else the limit is reached.
    pub(crate) fn rejection(self, name: &str, is_taken: bool) -> DatabaseError {
        let noun = self.noun();
        let limit = self.max_valid();
        let message = if !is_taken {
            format!("the limit of {limit} valid {noun}s is reached; revoke unused tokens")
        } else if self == Self::Api {
            format!(
                "{noun} name {name} was already used; names identify actors in the audit log, so \
                 choose another"
            )
        } else {
            format!("{noun} name {name} is already used; choose another")
        };
        DatabaseError::Rejected(message)
    }
}

/// Fails as creating the token would if its name is taken or the token limit is reached.
pub async fn check_new(db: &Database, kind: TokenKind, name: &str) -> Result<()> {
    let statement = match kind {
        TokenKind::Api => {
            r"/* tokens::check_new */
              SELECT EXISTS (SELECT 1 FROM tokens WHERE name = $1), count(*)
                FROM tokens
               WHERE revoked_at IS NULL
                 AND (expires_at IS NULL OR expires_at > (SELECT now FROM clock))"
        }
        TokenKind::Git => {
            r"/* git_tokens::check_new */
              SELECT EXISTS (SELECT 1 FROM git_tokens WHERE name = $1), count(*)
                FROM git_tokens
               WHERE revoked_at IS NULL
                 AND (expires_at IS NULL OR expires_at > (SELECT now FROM clock))"
        }
        TokenKind::Join => {
            r"/* join_tokens::check_new */
              SELECT EXISTS (SELECT 1 FROM join_tokens WHERE name = $1), count(*)
                FROM join_tokens
               WHERE revoked_at IS NULL
                 AND expires_at > (SELECT now FROM clock)"
        }
    };
    let (is_taken, valid): (bool, i64) =
        db.read(statement).bind(name).fetch_one().await.sql_context("checking a new token")?;
    if is_taken || valid >= kind.max_valid() {
        return Err(kind.rejection(name, is_taken));
    }
    Ok(())
}

/// Revokes a token and ends its sessions. Returns `false` if it is unknown or already revoked.
pub async fn revoke(db: &Database, kind: TokenKind, name: &str) -> Result<bool> {
    let context = match kind {
        TokenKind::Api => "revoking a token",
        TokenKind::Git => "revoking a Git token",
        TokenKind::Join => "revoking a join token",
    };
    let statement = match kind {
        TokenKind::Api => {
            r"/* tokens::revoke */
              UPDATE tokens
                 SET revoked_at = (SELECT now FROM clock)
               WHERE name = $1 AND revoked_at IS NULL"
        }
        TokenKind::Git => {
            r"/* git_tokens::revoke */
              UPDATE git_tokens
                 SET revoked_at = (SELECT now FROM clock)
               WHERE name = $1 AND revoked_at IS NULL"
        }
        TokenKind::Join => {
            r"/* join_tokens::revoke */
              UPDATE join_tokens
                 SET revoked_at = (SELECT now FROM clock)
               WHERE name = $1 AND revoked_at IS NULL"
        }
    };

    let mut tx = Tx::begin(db).await?;
    let revoked = tx.query(statement).bind(name).execute().await.sql_context(context)?;
    // Browser sessions are created only with API tokens.
    if kind == TokenKind::Api {
        tx.query(
            r"/* tokens::delete_sessions */
              DELETE FROM sessions
               WHERE token = $1",
        )
        .bind(name)
        .execute()
        .await
        .sql_context(context)?;
    }
    tx.commit_if_changed(revoked).await
}
