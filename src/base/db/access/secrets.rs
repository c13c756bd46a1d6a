//! Random keys that all routers of a fleet share. Goals and dashboards cannot read them.

use crate::engine::transaction::Tx;
use crate::{Database, DatabaseError, Result};

/// The purpose of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Secret {
    /// Seed of the SSH host keys.
    SshHostKey,
    /// Authenticates entries in Redis.
    RouteMap,
    /// Signs routing overrides.
    RouteOverride,
    /// Signs Git LFS tokens.
    LfsToken,
    /// Signs positions in lists of repositories.
    ListCursor,
    /// Keys the digests of the credentials that an external authorizer has allowed.
    ForgeReader,
}

impl Secret {
    const fn name(self) -> &'static str {
        match self {
            Self::SshHostKey => "ssh-host-key",
            Self::RouteMap => "route-map",
            Self::RouteOverride => "route-override",
            Self::LfsToken => "lfs-token",
            Self::ListCursor => "list-cursor",
            Self::ForgeReader => "forge-reader",
        }
    }
}

/// Returns the key, storing `new` if the fleet has none. `new` must be cryptographically random.
pub async fn ensure(db: &Database, secret: Secret, new: [u8; 32]) -> Result<[u8; 32]> {
    if let Some(key) = find(db, secret).await? {
        return Ok(key);
    }

    db.write(
        r"/* secrets::ensure */
          INSERT INTO secrets (name, value)
          VALUES ($1, $2)
              ON CONFLICT (name) DO NOTHING",
    )
    .bind(secret.name())
    .bind(new.to_vec())
    .execute()
    .await?;

    // Read the key again, because a concurrent caller may have stored its own first.
    let missing = || DatabaseError::InvalidData(format!("the key {} is missing", secret.name()));
    find(db, secret).await?.ok_or_else(missing)
}

pub async fn find(db: &Database, secret: Secret) -> Result<Option<[u8; 32]>> {
    let value: Option<Vec<u8>> = db
        .read(
            r"/* secrets::find */
              SELECT value
                FROM secrets
               WHERE name = $1",
        )
        .bind(secret.name())
        .optional_scalar()
        .await?;
    let Some(value) = value else { return Ok(None) };
    let key = <[u8; 32]>::try_from(value).map_err(|_| {
        DatabaseError::InvalidData(format!("{} is not 32 bytes long", secret.name()))
    })?;
    Ok(Some(key))
}

/// Stores a recovered key.
pub(crate) async fn replace(tx: &mut Tx, secret: Secret, key: [u8; 32]) -> Result<()> {
    let sql = r"/* secrets::replace */
        INSERT INTO secrets (name, value)
        VALUES ($1, $2)
            ON CONFLICT (name) DO UPDATE
           SET value = excluded.value";
    tx.query(sql).bind(secret.name()).bind(key.to_vec()).execute().await?;
    Ok(())
}
