//! The fleet's choice of where to store LFS objects.
//!
//! A move lasts until no object is unmoved and every repository has been compared with the former
//! store, which may have objects that a rebuilt database does not know. `lfs_suspect_since` makes
//! those comparisons due, and [`finish_move`] resets it to 0.

use trued_model::ByteSize;
use trued_model::lfs::StoreChoice;

use crate::engine::transaction::{Transactional, Tx};
use crate::{Database, Result};

/// The value of `fleet_settings.lfs_store` that is no URL.
const FILESERVERS: &str = "fileservers";

/// `ORDER BY` forces the index, even while the statistics still say that most objects are unmoved.
const READ: &str = r"/* lfs::read_choice */
    SELECT lfs_store, lfs_former_store,
           CASE WHEN lfs_former_store IS NULL THEN FALSE
                ELSE lfs_suspect_since > 0
                  OR (SELECT repository_id FROM lfs_unmoved ORDER BY 1 LIMIT 1) IS NOT NULL END
      FROM fleet_settings
     WHERE id = 1";

/// A recovered database knows a repository's objects only once it has compared them. A rebuild
/// without a description cannot tell which store its purges apply to.
const HAS_REPLICATED: &str = r"/* lfs::has_replicated */
    SELECT EXISTS (SELECT 1
                     FROM lfs_objects
                    WHERE replicated
                      AND state <> 'purged'
                      AND (state <> 'purging' OR s.recovery_hold IS NULL))
           OR (COALESCE(s.lfs_store, '') = 'fileservers'
               AND s.recovered_from IS NOT NULL
               AND EXISTS (SELECT 1
                             FROM repositories
                            WHERE lfs_verified_at = 0 AND removed_at IS NULL))
      FROM fleet_settings s
     WHERE s.id = 1";

/// What a move to the fileservers has left to do, or would have to do.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct Unmoved {
    pub objects: i64,
    pub bytes: ByteSize,
    /// The repositories that have not been compared with the store since the choice changed.
    pub repositories: i64,
}

pub async fn read(db: &Database) -> Result<StoreChoice> {
    db.read(READ).fetch_one().await.map(parse)
}

fn parse(row: (Option<String>, Option<String>, bool)) -> StoreChoice {
    match row {
        (None, ..) => StoreChoice::Off,
        (Some(url), ..) if url != FILESERVERS => StoreChoice::External(url),
        (_, Some(from), true) => StoreChoice::Moving { from },
        (_, former, _) => StoreChoice::Fileservers { former },
    }
}

pub async fn unmoved(db: &Database) -> Result<Unmoved> {
    let sql = r"/* lfs::count_unmoved */
        SELECT count(*) AS objects,
               CAST(COALESCE(sum(bytes), 0) AS BIGINT) AS bytes,
               (SELECT count(*)
                  FROM repositories
                 WHERE lfs_verified_at < (SELECT lfs_suspect_since FROM fleet_settings WHERE id = 1)
                   AND removed_at IS NULL) AS repositories
          FROM lfs_objects
         WHERE NOT replicated AND state <> 'purged'";
    db.read(sql).fetch_one().await
}

/// Returns whether the fileservers have objects, or may have some that the database has forgotten.
pub async fn has_replicated(db: &Database) -> Result<bool> {
    db.read(HAS_REPLICATED).scalar().await
}

pub async fn has_lost(db: &Database) -> Result<bool> {
    let sql = r"/* lfs::has_lost */
        SELECT EXISTS (SELECT 1 FROM lfs_objects WHERE state = 'lost')";
    db.read(sql).scalar().await
}

/// Returns whether a controller has ever run. Until then, its `lfs.url` is unknown.
pub async fn is_published(db: &Database) -> Result<bool> {
    let sql = r"/* lfs::is_published */
        SELECT EXISTS (SELECT 1 FROM components WHERE role = 'controller' AND seen_at IS NOT NULL)";
    db.read(sql).scalar().await
}

/// Returns whether [`choose_external`] would replace the choice `current`.
pub async fn accepts_external(db: &Database, current: &StoreChoice) -> Result<bool> {
    Ok(match current {
        StoreChoice::External(_) => true,
        StoreChoice::Off | StoreChoice::Fileservers { former: None } => !has_replicated(db).await?,
        StoreChoice::Moving { .. } | StoreChoice::Fileservers { former: Some(_) } => false,
    })
}

/// Chooses a controller's `lfs.url`, unless the fleet has objects on its fileservers or has left an
/// external store for them.
pub async fn choose_external(db: &Database, url: &str) -> Result<()> {
    let wanted = StoreChoice::External(url.to_owned());
    let current = read(db).await?;
    if current != wanted && accepts_external(db, &current).await? {
        replace(db, &current, &wanted).await?;
    }
    Ok(())
}

/// Changes the choice, and makes the comparison of every repository due. Returns `false` instead if
/// the choice is no longer `old`, or if `new` would abandon objects on the fileservers.
pub async fn replace(db: &dyn Transactional, old: &StoreChoice, new: &StoreChoice) -> Result<bool> {
    let mut tx = Tx::begin(db).await?;
    if lock(&mut tx).await? != *old {
        return Ok(false);
    }
    let leaves_fileservers = !matches!(old, StoreChoice::External(_))
        && matches!(new, StoreChoice::Off | StoreChoice::External(_));
    if leaves_fileservers && tx.query(HAS_REPLICATED).scalar::<bool>().await? {
        return Ok(false);
    }
    write(&mut tx, new).await?;
    tx.commit().await?;
    Ok(true)
}

/// Ends a move that has nothing left to do. Waits for the end of a recovery, which may still find
/// repositories.
pub async fn finish_move(db: &Database) -> Result<()> {
    let sql = r"/* lfs::finish_move */
        UPDATE fleet_settings
           SET lfs_suspect_since = 0
         WHERE lfs_store = 'fileservers'
           AND lfs_former_store IS NOT NULL
           AND lfs_suspect_since > 0
           AND recovery_hold IS NULL
           AND (SELECT repository_id FROM lfs_unmoved ORDER BY 1 LIMIT 1) IS NULL
           AND NOT EXISTS (SELECT 1
                             FROM repositories
                            WHERE lfs_verified_at < fleet_settings.lfs_suspect_since
                              AND removed_at IS NULL)";
    db.write(sql).execute().await?;
    Ok(())
}

/// Puts the choice of a recovered fleet description into force.
pub(crate) async fn recover(tx: &mut Tx, described: Option<&StoreChoice>) -> Result<()> {
    let current = lock(tx).await?;
    let chosen = match (described, &current) {
        (Some(described), _) => described,
        // Only an empty database starts like this. That release had LFS off without `lfs.url`.
        (None, StoreChoice::Fileservers { former: None }) => &StoreChoice::Off,
        (None, _) => &current,
    };
    if *chosen == current {
        return Ok(());
    }
    if matches!(chosen, StoreChoice::Fileservers { .. }) {
        // The database went back to before the end of a move, and the former store may be gone.
        let sql = r"/* lfs::recover_moved */
            UPDATE lfs_objects
               SET replicated = TRUE
             WHERE NOT replicated AND state <> 'purged'";
        tx.query(sql).execute().await?;
    }
    write(tx, chosen).await
}

async fn lock(tx: &mut Tx) -> Result<StoreChoice> {
    let sql = r"/* lfs::lock_choice */
        SELECT lfs_store IS NULL
          FROM fleet_settings
         WHERE id = 1
           {FOR UPDATE}";
    tx.query(sql).scalar::<bool>().await?;
    tx.query(READ).fetch_one().await.map(parse)
}

async fn write(tx: &mut Tx, choice: &StoreChoice) -> Result<()> {
    let sql = r"/* lfs::write_choice */
        UPDATE fleet_settings
           SET lfs_store = $1,
               lfs_former_store = $2,
               lfs_suspect_since = CASE WHEN $3 THEN 0 ELSE (SELECT now FROM clock) END
         WHERE id = 1";
    let (store, former) = match choice {
        StoreChoice::Off => (None, None),
        StoreChoice::External(url) => (Some(url.as_str()), None),
        StoreChoice::Moving { from } => (Some(FILESERVERS), Some(from.as_str())),
        StoreChoice::Fileservers { former } => (Some(FILESERVERS), former.as_deref()),
    };
    let has_moved = matches!(choice, StoreChoice::Fileservers { former: Some(_) });
    tx.query(sql).bind(store).bind(former).bind(has_moved).execute().await?;
    Ok(())
}
