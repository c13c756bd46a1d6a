//! Which credentials the external authorizer has allowed to read which repositories.

use std::time::Duration;

use trued_model::Millis;
use trued_model::id::RepositoryId;

use crate::engine::transaction::Tx;
use crate::{Database, Result};

/// Credentials, and what the authorizer was asked about them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reader {
    /// A keyed digest.
    pub credential: String,
    /// Changes with the repository's name or upstream, whose readers may differ.
    pub question: String,
}

/// The last recorded allowance, which no denial has followed.
#[derive(Debug, Clone, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Standing {
    pub user_name: String,
    pub age_ms: Millis,
}

pub async fn standing(
    db: &Database,
    reader: &Reader,
    id: RepositoryId,
) -> Result<Option<Standing>> {
    let sql = r"/* forge_readers::standing */
        SELECT r.user_name, c.now - r.allowed_at AS age_ms
          FROM forge_readers r
         CROSS JOIN clock c
         WHERE r.credential = $1 AND r.repository_id = $2 AND r.question = $3
           AND r.allowed_at > r.denied_at AND r.allowed_at <= c.now";
    db.read(sql).bind(&reader.credential).bind(id).bind(&reader.question).fetch_optional().await
}

/// Whether the credentials may read any repository.
pub async fn is_known(db: &Database, credential: &str) -> Result<bool> {
    let sql = r"/* forge_readers::is_known */
        SELECT EXISTS (SELECT 1
                         FROM forge_readers
                        WHERE credential = $1 AND allowed_at > denied_at)";
    db.read(sql).bind(credential).scalar().await
}

/// Records an allowance that was requested `age` ago, so that a later denial still prevails. A
/// mirror whose upstream may be another repository gets no readers.
pub async fn allow(
    db: &Database,
    reader: &Reader,
    id: RepositoryId,
    user: &str,
    age: Duration,
    lifetime: Duration,
) -> Result<()> {
    let sql = r"/* forge_readers::allow */
        INSERT INTO forge_readers
               (credential, repository_id, question, user_name, allowed_at, expires_at)
        SELECT $1, $2, $3, $4, now - $5, now + $6
          FROM clock
         WHERE NOT EXISTS (SELECT 1
                             FROM mirror_holds
                            WHERE repository_id = $2 AND kind <> 'rule')
            ON CONFLICT (credential, repository_id) DO UPDATE
           SET question = excluded.question,
               user_name = excluded.user_name,
               allowed_at = excluded.allowed_at,
               expires_at = excluded.expires_at";
    let statement = db.write(sql).bind(&reader.credential).bind(id).bind(&reader.question);
    statement.bind(user).bind(Millis::from(age)).bind(Millis::from(lifetime)).execute().await?;
    Ok(())
}

/// Records a denial of one repository, or of all for `None`. Most denials concern no reader, and
/// cost no write.
pub async fn deny(db: &Database, credential: &str, id: Option<RepositoryId>) -> Result<()> {
    let sql = r"/* forge_readers::is_denied */
        SELECT EXISTS (SELECT 1
                         FROM forge_readers
                        WHERE credential = $1 AND repository_id BETWEEN $2 AND $3
                          AND allowed_at > denied_at)";
    let first = id.unwrap_or(RepositoryId(0));
    let last = id.unwrap_or(RepositoryId(i64::MAX));
    if db.read(sql).bind(credential).bind(first).bind(last).scalar().await? {
        let sql = r"/* forge_readers::deny */
            UPDATE forge_readers
               SET denied_at = (SELECT CASE WHEN now > allowed_at THEN now ELSE allowed_at END
                                  FROM clock)
             WHERE credential = $1 AND repository_id BETWEEN $2 AND $3";
        db.write(sql).bind(credential).bind(first).bind(last).execute().await?;
    }
    Ok(())
}

/// Returns the number of credentials that may read a repository.
pub async fn count(db: &Database, id: RepositoryId) -> Result<i64> {
    let sql = r"/* forge_readers::count */
        SELECT count(*)
          FROM forge_readers
         WHERE repository_id = $1 AND allowed_at > denied_at";
    db.read(sql).bind(id).scalar().await
}

/// Forgets the readers of a repository whose content may no longer be what they were allowed.
pub(crate) async fn clear_repository(tx: &mut Tx, id: RepositoryId) -> Result<()> {
    let sql = r"/* forge_readers::clear_repository */
        DELETE FROM forge_readers
         WHERE repository_id = $1";
    tx.query(sql).bind(id).execute().await.map(drop)
}

/// Forgets all readers, because denials may have been lost.
pub async fn clear(db: &Database) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    clear_in(&mut tx).await?;
    tx.commit().await
}

pub(crate) async fn clear_in(tx: &mut Tx) -> Result<()> {
    tx.query("/* forge_readers::clear */ DELETE FROM forge_readers").execute().await.map(drop)
}

pub async fn expire(db: &Database) -> Result<()> {
    let sql = r"/* forge_readers::expire */
        DELETE FROM forge_readers
         WHERE expires_at < (SELECT now FROM clock)";
    db.write(sql).execute().await.map(drop)
}
