//! The prefixes whose repositories are mirrored on their first read. No two overlap.

use trued_model::id::RepositoryId;
use trued_model::mirror::MirroredPrefix;

use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, Result};

pub async fn all(db: &Database) -> Result<Vec<MirroredPrefix>> {
    let sql = r"/* mirrored_prefixes::all */
        SELECT prefix, url, refs, interval_ms, max_staleness_ms, protected, credentials, former_urls
          FROM mirrored_prefixes
         ORDER BY prefix";
    db.read(sql).fetch_all().await
}

/// Ignores the case of `name`, as forges do.
pub async fn covering(db: &Database, name: &str) -> Result<Option<MirroredPrefix>> {
    let sql = r"/* mirrored_prefixes::covering */
        SELECT prefix, url, refs, interval_ms, max_staleness_ms, protected, credentials, former_urls
          FROM mirrored_prefixes
         WHERE substr($1, 1, length(prefix)) = prefix
         ORDER BY prefix DESC
         LIMIT 1";
    db.read(sql).bind(name.to_ascii_lowercase()).fetch_optional().await
}

/// Whether every spelling of a name below the prefix is known to mean one repository.
pub async fn ignores_case(db: &Database, prefix: &str) -> Result<bool> {
    let sql = r"/* mirrored_prefixes::ignores_case */
        SELECT EXISTS (SELECT 1 FROM mirrored_prefixes WHERE prefix = $1 AND ignores_case)";
    db.read(sql).bind(prefix).scalar().await
}

pub async fn record_ignores_case(db: &Database, prefix: &MirroredPrefix) -> Result<()> {
    let sql = r"/* mirrored_prefixes::record_ignores_case */
        UPDATE mirrored_prefixes
           SET ignores_case = TRUE
         WHERE prefix = $1 AND url = $2";
    db.write(sql).bind(&prefix.prefix).bind(&prefix.settings.url).execute().await.map(drop)
}

/// Returns up to 1,000 repositories below `prefix` whose names follow `after`, in that order: the
/// ID, the name, and the upstream of a mirror.
pub async fn repositories(
    db: &Database,
    prefix: &str,
    after: &str,
) -> Result<Vec<(RepositoryId, String, Option<String>)>> {
    let sql = r#"/* mirrored_prefixes::repositories */
        SELECT p.id, p.name, (SELECT m.url FROM mirrors m WHERE m.repository_id = p.id)
          FROM repositories p
         WHERE p.name {postgres: COLLATE "C"} > $1
           AND p.name {postgres: COLLATE "C"} < $2
           AND p.removed_at IS NULL
         ORDER BY p.name {postgres: COLLATE "C"}
         LIMIT 1000"#;
    db.read(sql).bind(after.max(prefix)).bind(format!("{prefix}{}", char::MAX)).fetch_all().await
}

/// Adds a prefix, or changes its settings.
pub async fn set(db: &dyn Transactional, prefix: &MirroredPrefix) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    store(&mut tx, prefix).await?;
    tx.commit().await
}

pub async fn remove(db: &dyn Transactional, prefix: &str) -> Result<()> {
    let mut tx = Tx::begin(db).await?;
    let sql = r"/* mirrored_prefixes::remove */
        DELETE FROM mirrored_prefixes
         WHERE prefix = $1";
    tx.query(sql).bind(prefix).execute().await?;
    tx.commit().await
}

pub(crate) async fn replace(tx: &mut Tx, prefixes: &[MirroredPrefix]) -> Result<()> {
    tx.query("/* mirrored_prefixes::clear */ DELETE FROM mirrored_prefixes").execute().await?;
    for prefix in prefixes {
        store(tx, prefix).await?;
    }
    Ok(())
}

async fn store(tx: &mut Tx, stored: &MirroredPrefix) -> Result<()> {
    let MirroredPrefix { prefix, settings, former_urls } = stored;
    tx.query(
        r"/* mirrored_prefixes::store */
          INSERT INTO mirrored_prefixes
                 (prefix, url, refs, interval_ms, max_staleness_ms, protected, credentials,
                  former_urls)
          VALUES ($1, $2, $3, $4, $5, $6, $7, $8)
              ON CONFLICT (prefix) DO UPDATE
             SET url = excluded.url,
                 refs = excluded.refs,
                 interval_ms = excluded.interval_ms,
                 max_staleness_ms = excluded.max_staleness_ms,
                 protected = excluded.protected,
                 credentials = excluded.credentials,
                 former_urls = excluded.former_urls,
                 ignores_case = mirrored_prefixes.ignores_case
                                AND mirrored_prefixes.url = excluded.url",
    )
    .bind(prefix)
    .bind(&settings.url)
    .bind(settings.refs.as_str())
    .bind(settings.interval_ms)
    .bind(settings.max_staleness_ms)
    .bind(settings.protected)
    .bind(settings.credentials.as_ref().map(|sealed| sealed.0.as_str()))
    .bind(former_urls.join(" "))
    .execute()
    .await?;
    Ok(())
}
