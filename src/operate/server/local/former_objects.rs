//! Moves the Git LFS objects that an earlier release kept in `objects/` to the fileservers, and
//! removes that directory afterwards.
//!
//! The directory is never created. An empty one in place of a store that was moved or unmounted
//! would report every object as lost.

use std::path::Path;
use std::{fs, io};

use anyhow::Context as _;
use serde_json::json;
use trued_db::Database;
use trued_db::access::audit::AuditEvent;
use trued_db::storage::lfs::choice;
use trued_model::audit::AuditAction;
use trued_model::lfs::{LfsOid, StoreChoice};
use trued_object_store::StoreUrl;

use super::directory::{DataDirectory, OBJECTS};

/// What `objects/` has of this fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Content {
    Nothing,
    /// Only directories, purge markers or partial uploads.
    Traces,
    Objects,
}

/// Starts or resumes the move, for a fleet without `lfs.url`. Returns the store that it needs.
pub(super) async fn adopt(
    db: &Database,
    fleet: &str,
    data: &DataDirectory,
    report: fn(&str),
) -> anyhow::Result<Option<StoreUrl>> {
    let path = data.path().join(OBJECTS);
    let own = path.join("lfs").join(fleet);
    let content = inspect(&own).with_context(|| format!("reading {}", own.display()))?;
    let old = choice::read(db).await?;
    let has_unmoved = choice::unmoved(db).await?.objects > 0;
    if !is_needed(&old, &path, content, has_unmoved) {
        if matches!(old, StoreChoice::Fileservers { .. }) && remove(&path, &own) {
            report(&format!("removed {}: LFS objects are on the fileservers", path.display()));
        }
        return Ok(None);
    }

    let new = StoreChoice::Moving { from: path.display().to_string() };
    if new != old {
        let detail = json!({ "was": old, "now": new });
        let action = AuditAction::LfsStore;
        let event = AuditEvent { actor: "up", action, subject: "fleet", reason: None, detail };
        let is_replaced = choice::replace(&db.with_audit(&event), &old, &new).await?;
        anyhow::ensure!(is_replaced, "another process has changed the LFS store; start again");
    }
    report(&format!(
        "moving the LFS objects in {} to the fileservers; `trued lfs store` shows the progress",
        path.display()
    ));
    Ok(Some(StoreUrl::Directory(path)))
}

/// Whether the directory at `path` is the store that the fleet has to leave.
fn is_needed(recorded: &StoreChoice, path: &Path, content: Content, has_unmoved: bool) -> bool {
    match recorded.external().map(Path::new) {
        Some(store) if store == path => true,
        // The data directory had another path, unless this is an `lfs.url` that is no longer set.
        Some(store) => {
            let is_plausible = content != Content::Nothing || !has_unmoved;
            store.is_absolute() && store.ends_with(OBJECTS) && is_plausible
        }
        // A rebuilt database does not know the objects, and a lost one may have been put back.
        None => content == Content::Objects,
    }
}

fn inspect(directory: &Path) -> io::Result<Content> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Content::Nothing),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        let has_object = if entry.path().is_dir() {
            inspect(&entry.path())? == Content::Objects
        } else {
            entry.file_name().to_string_lossy().parse::<LfsOid>().is_ok()
        };
        if has_object {
            return Ok(Content::Objects);
        }
    }
    Ok(Content::Traces)
}

/// Deletes the fleet's `own` part of the store, and then the store unless it has other files or is
/// a mount point. Returns whether the store was removed.
fn remove(store: &Path, own: &Path) -> bool {
    let _ = fs::remove_dir_all(own);
    let _ = fs::remove_dir(store.join("lfs"));
    fs::remove_dir(store).is_ok()
}

#[cfg(test)]
mod tests {
    use trued_db::scratch::ScratchDatabase;

    use super::*;

    #[test]
    fn only_the_directory_that_had_the_objects_is_their_store() {
        let external = |url: &str| StoreChoice::External(url.to_owned());
        for (recorded, content, has_unmoved, expected) in [
            (external("/data/objects"), Content::Nothing, true, true),
            (external("/old/objects"), Content::Objects, true, true),
            (external("/old/objects"), Content::Nothing, false, true),
            (external("/old/objects"), Content::Nothing, true, false),
            (external("/mnt/lfs"), Content::Objects, true, false),
            (external("s3://bucket/objects"), Content::Objects, true, false),
            (StoreChoice::Off, Content::Objects, false, true),
            (StoreChoice::Off, Content::Traces, false, false),
        ] {
            let found = is_needed(&recorded, Path::new("/data/objects"), content, has_unmoved);
            assert_eq!(found, expected, "{recorded:?}, {content:?}, {has_unmoved}");
        }
    }

    #[tokio::test]
    async fn the_directory_is_removed_only_after_the_move_and_without_other_content() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let directory = tempfile::tempdir().unwrap();
        let data = DataDirectory::acquire(directory.path()).unwrap();
        let start = async || adopt(db, "f", &data, |_| {}).await.unwrap().is_some();
        let store = data.path().join(OBJECTS);
        assert!(!start().await && !store.exists());

        let object = store.join("lfs/f/1").join("a".repeat(64));
        fs::create_dir_all(object.parent().unwrap()).unwrap();
        fs::write(&object, "content").unwrap();
        assert!(start().await);
        choice::finish_move(db).await.unwrap();
        assert!(start().await, "an object is left");
        fs::rename(&object, object.with_extension("purged")).unwrap();
        assert!(start().await, "the move has not ended");

        choice::finish_move(db).await.unwrap();
        fs::write(store.join("notes"), "mine").unwrap();
        assert!(!start().await);
        fs::remove_file(store.join("notes")).unwrap();
        assert!(!start().await && !store.exists());
        scratch.close().await;
    }
}
