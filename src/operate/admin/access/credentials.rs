//! The lifecycle that API tokens, Git tokens, join tokens and SSH keys share: validation, secrets
//! and revocation. Each kind's own module holds only what that kind grants.

use crate::access::secret;
use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::validate::{check_name, duration_within, reason};
use serde_json::json;
use std::time::Duration;
use trued_api_types::{ChangeResponse, RevokeTokenRequest};
use trued_db::credentials::TokenKind;
use trued_db::{Database, git_tokens, join_tokens, tokens};
use trued_model::git_token::ANONYMOUS_USER;
use trued_model::operator::Operator;
use trued_model::permissions::Permissions;
use trued_model::{Millis, Timestamp};

/// Maximum lifetime of an expiring token: ten years.
const MAX_TOKEN_LIFETIME: Duration = Duration::from_hours(3_653 * 24);

/// Shortest lifetime of any credential.
pub(crate) const MIN_LIFETIME: Duration = Duration::from_secs(1);

/// Validates the lifetime of a new token or SSH key. `None` means unlimited.
pub(crate) fn check_lifetime(requested: Option<Millis>) -> Result<Option<Duration>, AdminError> {
    let Some(requested) = requested else { return Ok(None) };
    match duration_within(requested, MIN_LIFETIME..=MAX_TOKEN_LIFETIME) {
        Some(lifetime) => Ok(Some(lifetime)),
        None => Err(AdminError::bad_request(
            "the lifetime must be between one second and ten years, or unlimited",
        )),
    }
}

/// Validates the user, permissions and lifetime of a new Git token or SSH key, and returns the
/// lifetime.
pub(crate) fn check_credential(
    user: &str,
    permissions: &Permissions,
    lifetime: Option<Millis>,
) -> Result<Option<Duration>, AdminError> {
    check_name("a user", user)?;
    if user == ANONYMOUS_USER {
        return Err(AdminError::bad_request(
            "the user anonymous is reserved for clients without credentials",
        ));
    }
    let lifetime = check_lifetime(lifetime)?;
    permissions.validate().map_err(|error| AdminError::bad_request(error.to_string()))?;
    Ok(lifetime)
}

/// A new token: the text that is shown once, and the hash that is stored.
pub(crate) struct NewSecret {
    pub(crate) text: String,
    pub(crate) hash: [u8; 32],
}

impl NewSecret {
    /// Draws random bytes, which `encode` puts in the format of one kind of token.
    pub(crate) fn generate(encode: impl FnOnce(&[u8; 32]) -> String) -> Result<Self, AdminError> {
        let text = encode(&secret::random_bytes()?);
        Ok(Self { hash: secret::digest(&text), text })
    }
}

/// Revokes a token. Idempotent.
pub(crate) async fn revoke_token(
    db: &Database,
    operator: &Operator,
    kind: TokenKind,
    name: &str,
    request: &RevokeTokenRequest,
) -> Result<ChangeResponse, AdminError> {
    let change = Change::new(db, &operator.name, Some(reason(&request.reason)?), request.dry_run);
    let noun = kind.noun();
    let (command, plural) = match kind {
        TokenKind::Api => ("token", "tokens"),
        TokenKind::Git => ("git-token", "tokens"),
        TokenKind::Join => ("join-token", "join tokens"),
    };
    let token = find_token(db, kind, name).await?.ok_or_else(|| {
        AdminError::not_found(format!("{noun} {name:?} not found"))
            .hint(format!("list {plural} with `trued {command} list`"))
    })?;
    if token.revoked_at.is_some() {
        return Ok(unchanged(format!("{noun} {name} is already revoked")));
    }

    let preview = format!("{noun} {name} would be revoked");
    let write = async {
        let db = change.audited(&format!("{command}.revoke"), name, token.grant);
        if !trued_db::credentials::revoke(&db, kind, name).await? {
            return Ok(unchanged(format!("{noun} {name} is already revoked")));
        }
        Ok(changed(format!("{noun} {name} is revoked")))
    };
    change.apply(preview, write).await
}

struct StoredToken {
    revoked_at: Option<Timestamp>,
    /// The role or user that the token stands for, as the audit log records it.
    grant: serde_json::Value,
}

async fn find_token(
    db: &Database,
    kind: TokenKind,
    name: &str,
) -> trued_db::Result<Option<StoredToken>> {
    let stored = |revoked_at, grant| StoredToken { revoked_at, grant };
    Ok(match kind {
        TokenKind::Api => tokens::by_name(db, name)
            .await?
            .map(|row| stored(row.revoked_at, json!({ "role": row.role }))),
        TokenKind::Git => git_tokens::by_name(db, name)
            .await?
            .map(|row| stored(row.revoked_at, json!({ "user": row.user_name }))),
        TokenKind::Join => join_tokens::by_name(db, name)
            .await?
            .map(|row| stored(row.revoked_at, json!({ "role": row.role }))),
    })
}
