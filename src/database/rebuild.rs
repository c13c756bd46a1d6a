//! Rows that are made anew from what lies on disks. What is there stays as it is.

use super::transaction::{Tx, within};
use super::values::{Ids, Words, hex};
use super::{Database, Doing, Result};
use crate::model::checksum::Checksum;
use crate::model::fleet::{ObjectFormat, quorum};
use crate::model::id::{FileserverId, RepositoryId};
use sqlx::types::Json;
use std::collections::BTreeSet;

/// A repository as its copies say that it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Restored {
    /// Its number.
    pub id: RepositoryId,
    /// Its name.
    pub name: String,
    /// The hash its objects are named by.
    pub object_format: ObjectFormat,
    /// Wanted copies.
    pub wanted: u32,
    /// The highest version that was committed anywhere.
    pub version: i64,
    /// The definitive checksum; none: nobody can say.
    pub checksum: Option<Checksum>,
    /// Bytes of the largest copy.
    pub bytes: i64,
    /// The highest repair epoch that an agent has seen.
    pub repair_epoch: i64,
    /// The highest push epoch that an agent has seen.
    pub push_epoch: i64,
    /// Whether it had been removed. It is restored as removed, and its retention starts again.
    pub removed: bool,
    /// Its copies.
    pub copies: Vec<RestoredCopy>,
}

/// One copy of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredCopy {
    /// Where.
    pub fileserver_id: FileserverId,
    /// The version that was committed there.
    pub version: i64,
    /// Its checksum; none: damaged.
    pub checksum: Option<Checksum>,
    /// Whether that is the definitive one, at the newest version.
    pub in_sync: bool,
    /// Bytes on disk.
    pub bytes: i64,
}

/// What became of the rows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Rebuilt {
    /// Repositories that were made.
    pub made: Vec<RepositoryId>,
    /// Repositories whose name another has: they were made under a name of their own, which stands here.
    pub renamed: Vec<(RepositoryId, String)>,
}

/// Makes rows for repositories that have none, in one transaction and by as many statements however many they are. With
/// `dry` nothing stays, and the answer is what would be made.
///
/// # Errors
/// When the engine fails.
pub async fn restore(db: &Database, all: &[Restored], dry: bool) -> Result<Rebuilt> {
    let mut rebuilt = Rebuilt::default();
    if all.is_empty() {
        return Ok(rebuilt);
    }
    let mut tx = Tx::begin(db).await?;
    forget_finished(&mut tx, all).await?;
    let mut known = known_numbers(&mut tx, all).await?;
    let mut taken = taken_names(&mut tx, all).await?;
    let (mut repositories, mut copies) = (Vec::new(), Vec::new());
    for one in all {
        if !known.insert(one.id) {
            continue;
        }
        let mut name = if one.removed { format!("@{}", one.id) } else { one.name.clone() };
        if taken.contains(&name) {
            // Numbers are given once, so this name is nobody's.
            name = format!("{name}.{}", one.id);
            rebuilt.renamed.push((one.id, name.clone()));
        }
        taken.insert(name.clone());
        rebuilt.made.push(one.id);
        copies.extend(one.copies.iter().map(|copy| CopyRow::new(one, copy)));
        repositories.push(RepositoryRow::new(one, name));
    }
    if repositories.is_empty() {
        return Ok(rebuilt);
    }
    insert_repositories(&mut tx, &repositories).await?;
    insert_replicas(&mut tx, &copies).await?;
    forget_untracked(&mut tx, &copies).await?;
    if !dry {
        tx.commit().await?;
    }
    Ok(rebuilt)
}

#[derive(serde::Serialize)]
struct RepositoryRow {
    id: i64,
    name: String,
    removed_name: Option<String>,
    object_format: &'static str,
    bytes: i64,
    wanted: u32,
    version: i64,
    checksum: Option<String>,
    checksum_key: Option<i64>,
    push_epoch: i64,
    repair_epoch: i64,
}

impl RepositoryRow {
    fn new(one: &Restored, name: String) -> Self {
        Self {
            id: one.id.0,
            name,
            removed_name: one.removed.then(|| one.name.clone()),
            object_format: one.object_format.as_str(),
            bytes: one.bytes,
            wanted: one.wanted,
            version: one.version,
            checksum: one.checksum.as_ref().map(|sum| hex(&sum.sum)),
            checksum_key: one.checksum.as_ref().map(|sum| sum.key),
            push_epoch: one.push_epoch,
            repair_epoch: one.repair_epoch,
        }
    }
}

#[derive(serde::Serialize)]
struct CopyRow {
    repository_id: i64,
    state: &'static str,
    fileserver_id: i64,
    version: i64,
    checksum: Option<String>,
    checksum_key: Option<i64>,
    in_sync: bool,
    bytes: i64,
}

impl CopyRow {
    fn new(repository: &Restored, copy: &RestoredCopy) -> Self {
        Self {
            repository_id: repository.id.0,
            state: if repository.removed { "removing" } else { "live" },
            fileserver_id: copy.fileserver_id.0,
            version: copy.version,
            checksum: copy.checksum.as_ref().map(|sum| hex(&sum.sum)),
            checksum_key: copy.checksum.as_ref().map(|sum| sum.key),
            in_sync: copy.in_sync,
            bytes: copy.bytes,
        }
    }
}

/// A database that went back believes that the imports of finished repositories are still under way.
async fn forget_finished(tx: &mut Tx, all: &[Restored]) -> Result<()> {
    let text = tx.engine().text(
        "/* rebuild::finished, sqlite */ DELETE FROM imports WHERE id IN (SELECT value FROM json_each($1))",
        "/* rebuild::finished, postgres */ DELETE FROM imports WHERE id = ANY($1)",
    );
    let ids = Ids(all.iter().filter(|one| is_finished(one)).map(|one| one.id.0).collect());
    within!(tx, c => sqlx::query(text).bind(&ids).execute(c).await.map(drop))
        .doing("forgetting imports that were finished")
}

/// Whether it is a repository, and no import that broke off when some of its copies were there.
fn is_finished(one: &Restored) -> bool {
    let whole = one.copies.iter().filter(|copy| copy.in_sync).count();
    one.version > 1 || whole >= quorum(one.wanted) as usize
}

/// Those with a row, a tombstone, or an import under way: the disks are not asked what they are.
async fn known_numbers(tx: &mut Tx, all: &[Restored]) -> Result<BTreeSet<RepositoryId>> {
    let text = tx.engine().text(
        "/* rebuild::known_numbers, sqlite */ SELECT id FROM repositories WHERE id IN (SELECT value FROM json_each($1)) \
         UNION SELECT repository_id FROM tombstones WHERE repository_id IN (SELECT value FROM json_each($1)) \
         UNION SELECT id FROM imports WHERE id IN (SELECT value FROM json_each($1))",
        "/* rebuild::known_numbers, postgres */ SELECT id FROM repositories WHERE id = ANY($1) \
         UNION SELECT repository_id FROM tombstones WHERE repository_id = ANY($1) \
         UNION SELECT id FROM imports WHERE id = ANY($1)",
    );
    let ids = Ids(all.iter().map(|one| one.id.0).collect());
    let known: Vec<RepositoryId> = within!(tx, c => sqlx::query_scalar(text).bind(&ids).fetch_all(c).await)
        .doing("looking for repositories' rows")?;
    Ok(known.into_iter().collect())
}

/// Those of their names that somebody has.
async fn taken_names(tx: &mut Tx, all: &[Restored]) -> Result<BTreeSet<String>> {
    let text = tx.engine().text(
        "/* rebuild::taken_names, sqlite */ SELECT name FROM repositories \
          WHERE name IN (SELECT value FROM json_each($1)) \
         UNION SELECT name FROM imports WHERE name IN (SELECT value FROM json_each($1))",
        "/* rebuild::taken_names, postgres */ SELECT name FROM repositories WHERE name = ANY($1) \
         UNION SELECT name FROM imports WHERE name = ANY($1)",
    );
    let names = Words(all.iter().map(|one| one.name.clone()).collect());
    let taken: Vec<String> = within!(tx, c => sqlx::query_scalar(text).bind(&names).fetch_all(c).await)
        .doing("looking which names are taken")?;
    Ok(taken.into_iter().collect())
}

async fn insert_repositories(tx: &mut Tx, rows: &[RepositoryRow]) -> Result<()> {
    let text = tx.engine().text(
        "/* rebuild::repositories, sqlite */ INSERT INTO repositories (id, name, object_format, bytes, wanted, seats, \
                version, checksum, checksum_key, push_epoch, repair_epoch, removed_name, removed_at, created_at) \
         SELECT value->>'id', value->>'name', value->>'object_format', value->>'bytes', value->>'wanted', \
                value->>'wanted', value->>'version', unhex(value->>'checksum'), value->>'checksum_key', \
                value->>'push_epoch', value->>'repair_epoch', value->>'removed_name', \
                (SELECT now FROM clock WHERE value->>'removed_name' IS NOT NULL), (SELECT now FROM clock) FROM json_each($1)",
        "/* rebuild::repositories, postgres */ INSERT INTO repositories (id, name, object_format, bytes, wanted, seats, \
                version, checksum, checksum_key, push_epoch, repair_epoch, removed_name, removed_at, created_at) \
         SELECT n.id, n.name, n.object_format, n.bytes, n.wanted, n.wanted, n.version, decode(n.checksum, 'hex'), \
                n.checksum_key, n.push_epoch, n.repair_epoch, n.removed_name, \
                (SELECT now FROM clock WHERE n.removed_name IS NOT NULL), (SELECT now FROM clock) \
           FROM jsonb_to_recordset($1) AS n (id BIGINT, name TEXT, object_format TEXT, bytes BIGINT, wanted BIGINT, \
                version BIGINT, checksum TEXT, checksum_key BIGINT, push_epoch BIGINT, repair_epoch BIGINT, removed_name TEXT)",
    );
    within!(tx, c => sqlx::query(text).bind(Json(rows)).execute(c).await.map(drop))
        .doing("making repositories' rows anew")
}

async fn insert_replicas(tx: &mut Tx, rows: &[CopyRow]) -> Result<()> {
    let text = tx.engine().text(
        "/* rebuild::replicas, sqlite */ INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, \
                checksum_key, in_sync, out_of_sync_since, bytes, state_since) \
         SELECT value->>'repository_id', value->>'fileserver_id', value->>'state', value->>'version', \
                unhex(value->>'checksum'), value->>'checksum_key', value->>'in_sync', \
                CASE WHEN value->>'in_sync' THEN NULL ELSE (SELECT now FROM clock) END, value->>'bytes', \
                (SELECT now FROM clock) FROM json_each($1)",
        "/* rebuild::replicas, postgres */ INSERT INTO replicas (repository_id, fileserver_id, state, version, checksum, \
                checksum_key, in_sync, out_of_sync_since, bytes, state_since) \
         SELECT n.repository_id, n.fileserver_id, n.state, n.version, decode(n.checksum, 'hex'), n.checksum_key, \
                n.in_sync, CASE WHEN n.in_sync THEN NULL ELSE (SELECT now FROM clock) END, n.bytes, \
                (SELECT now FROM clock) \
           FROM jsonb_to_recordset($1) AS n (repository_id BIGINT, fileserver_id BIGINT, version BIGINT, checksum TEXT, \
                checksum_key BIGINT, in_sync BOOLEAN, bytes BIGINT, state TEXT)",
    );
    within!(tx, c => sqlx::query(text).bind(Json(rows)).execute(c).await.map(drop))
        .doing("making replicas' rows anew")
}

/// What has a row now is no copy that nobody knows.
async fn forget_untracked(tx: &mut Tx, rows: &[CopyRow]) -> Result<()> {
    let text = tx.engine().text(
        "/* rebuild::tracked, sqlite */ DELETE FROM inventory WHERE found = 'untracked' \
            AND (repository_id, fileserver_id) IN \
                (SELECT value->>'repository_id', value->>'fileserver_id' FROM json_each($1))",
        "/* rebuild::tracked, postgres */ DELETE FROM inventory i \
          USING jsonb_to_recordset($1) AS n (repository_id BIGINT, fileserver_id BIGINT) \
          WHERE i.repository_id = n.repository_id AND i.fileserver_id = n.fileserver_id AND i.found = 'untracked'",
    );
    within!(tx, c => sqlx::query(text).bind(Json(rows)).execute(c).await.map(drop))
        .doing("forgetting that copies were not known")
}

/// Sees to it that no number up to this one is given again.
///
/// # Errors
/// When the engine fails.
pub async fn never_again(db: &Database, highest: RepositoryId) -> Result<()> {
    super::on_writer!(db, p => sqlx::query(
        "/* rebuild::never_again */ UPDATE counters SET value = $1 WHERE name = 'repository_id' AND value < $1",
    )
    .bind(highest).execute(p).await.map(drop))
    .doing("raising the highest number of a repository")
}
