//! Questions to an upstream whether it has a repository. A router asks, and a worker answers.

use trued_model::fleet::ObjectFormat;

use crate::{Database, Result};

/// What the upstream said. With neither field, it lacks the repository or denies access to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Answer {
    pub object_format: Option<ObjectFormat>,
    /// Why it said nothing.
    pub error: Option<String>,
}

/// Asks for a name, unless a question is open or was just answered.
pub async fn request(db: &Database, name: &str) -> Result<()> {
    expire(db).await?;
    let sql = r"/* mirror_lookups::request */
        INSERT INTO mirror_lookups (name, requested_at)
        VALUES ($1, (SELECT now FROM clock))
            ON CONFLICT (name) DO NOTHING";
    db.write(sql).bind(name).execute().await.map(drop)
}

/// Returns `None` while the question is open and can be answered.
pub async fn answer(db: &Database, name: &str) -> Result<Option<Answer>> {
    let sql = r"/* mirror_lookups::answer */
        SELECT object_format, error
          FROM mirror_lookups
         WHERE name = $1 AND answered_at IS NOT NULL
         UNION ALL
        SELECT NULL, 'lookups are paused'
          FROM exceptions e
         CROSS JOIN findings n
         WHERE e.kind = 'pause' AND (e.until IS NULL OR e.until > (SELECT now FROM clock))
           AND n.goal = e.target AND n.subject = 'key:' || $1 AND n.repair = 'pull'";
    db.read(sql).bind(name).fetch_optional().await
}

pub async fn record(db: &Database, name: &str, answer: &Answer) -> Result<()> {
    let sql = r"/* mirror_lookups::record */
        UPDATE mirror_lookups
           SET answered_at = (SELECT now FROM clock), object_format = $2, error = $3
         WHERE name = $1";
    let statement = db.write(sql).bind(name).bind(answer.object_format);
    statement.bind(answer.error.as_deref()).execute().await.map(drop)
}

/// Deletes the answers after 5 s, so that a new repository is soon found, and the open questions
/// after a minute, when nobody waits any longer.
pub async fn expire(db: &Database) -> Result<()> {
    let sql = r"/* mirror_lookups::expire */
        DELETE FROM mirror_lookups
         WHERE COALESCE(answered_at + 5000, requested_at + 60000) < (SELECT now FROM clock)
            OR requested_at > (SELECT now FROM clock)";
    db.write(sql).execute().await.map(drop)
}
