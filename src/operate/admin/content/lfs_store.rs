//! Shows and changes the fleet's choice of where to store Git LFS objects.

use crate::change::{Change, changed, unchanged};
use crate::error::AdminError;
use crate::gate;
use crate::state::Admin;
use crate::validate::reason;
use serde_json::json;
use trued_api_types::{
    ChangeResponse, LfsStoreState, LfsStoreStatus, LfsStoreTarget, SetLfsStoreRequest,
};
use trued_db::Database;
use trued_db::reconcile::recovery_hold;
use trued_db::storage::lfs::choice::{self, Unmoved};
use trued_model::audit::AuditAction;
use trued_model::goal::GoalEvent;
use trued_model::humanize::format_count;
use trued_model::lfs::StoreChoice;
use trued_model::operator::Operator;
use trued_model::units::format_rounded_size;

const FOLLOW_MOVE: &str = "`trued lfs store --wait` follows the move";

/// Returns the choice, and what a move has left to do.
pub async fn show(admin: &Admin) -> Result<LfsStoreStatus, AdminError> {
    let db = &admin.db;
    let (store, url) = match choice::read(db).await? {
        StoreChoice::Off => (LfsStoreState::Off, None),
        StoreChoice::External(url) => (LfsStoreState::External, Some(url)),
        StoreChoice::Moving { from } => (LfsStoreState::Moving, Some(from)),
        StoreChoice::Fileservers { former } => (LfsStoreState::Fileservers, former),
    };
    let is_moving = store == LfsStoreState::Moving;
    let left = if is_moving { choice::unmoved(db).await? } else { Unmoved::default() };
    Ok(LfsStoreStatus {
        store,
        url,
        objects_left: left.objects,
        bytes_left: left.bytes,
        repositories_left: left.repositories,
        has_lost_objects: choice::has_lost(db).await?,
        awaits_recovery: is_moving && recovery_hold::current(db).await?.is_some(),
    })
}

/// Turns LFS on or off, or starts the move to the fileservers. Repeating the call is harmless.
pub async fn set(
    admin: &Admin,
    operator: Operator,
    request: SetLfsStoreRequest,
) -> Result<ChangeResponse, AdminError> {
    let reason = reason(&request.reason)?;
    gate::check_configurable(admin).await?;
    let old = choice::read(&admin.db).await?;
    let decision = match request.store {
        LfsStoreTarget::Fileservers => to_fileservers(&admin.db, &old).await?,
        LfsStoreTarget::Off => to_off(&admin.db, &old).await?,
    };
    let (new, preview, message) = match decision {
        Decision::Keep(message) => return Ok(unchanged(message)),
        Decision::Replace { new, preview, message } => (new, preview, message),
    };

    let change = Change::new(&admin.db, &operator.name, Some(reason), request.dry_run);
    let write = async {
        let db = change.audited(AuditAction::LfsStore, "fleet", json!({ "was": old, "now": new }));
        if !choice::replace(&db, &old, &new).await? {
            return Err(AdminError::refused("the LFS store or its objects have changed meanwhile")
                .hint("run the command again"));
        }
        admin.trigger.raise(GoalEvent::LfsChanged);
        // Otherwise the controllers deliver the description with the next heartbeats.
        if admin.storage.deliver_description().await.is_ok_and(|stored| stored > 0) {
            return Ok(changed(message));
        }
        Ok(changed(format!(
            "{message}; a rebuild of the database would lose this change until a fileserver has \
             stored it"
        )))
    };
    change.apply(preview, write).await
}

enum Decision {
    Keep(String),
    Replace { new: StoreChoice, preview: String, message: String },
}

async fn to_fileservers(db: &Database, old: &StoreChoice) -> Result<Decision, AdminError> {
    let Unmoved { objects: count, bytes, .. } = choice::unmoved(db).await?;
    let objects = format!("{} ({})", format_count(count, "LFS object"), format_rounded_size(bytes));
    Ok(match old {
        StoreChoice::Fileservers { .. } => {
            Decision::Keep("LFS objects are already stored on the fileservers".to_owned())
        }
        StoreChoice::Moving { from } => Decision::Keep(format!(
            "the move from {from} is already running, with {objects} left; {FOLLOW_MOVE}"
        )),
        StoreChoice::External(url) => Decision::Replace {
            new: StoreChoice::Moving { from: url.clone() },
            preview: format!(
                "{objects} would be copied to every replica of their repositories, and then \
                 deleted from {url}. They cannot be moved back"
            ),
            message: format!(
                "moving {objects} from {url} to the fileservers; keep lfs.url set until the end; \
                 {FOLLOW_MOVE}"
            ),
        },
        // Without their store, the repair would report these objects as lost.
        StoreChoice::Off if count > 0 => {
            let message =
                format!("Git LFS is off, but the fleet has {objects} in an earlier store");
            return Err(AdminError::refused(message).hint(
                "set lfs.url to that store, or to an empty directory if it is gone; restart the \
                 controllers, workers and routers, and run this command again",
            ));
        }
        StoreChoice::Off => Decision::Replace {
            new: StoreChoice::Fileservers { former: None },
            preview: "Git LFS would be turned on, with its objects on the fileservers".to_owned(),
            message: "Git LFS is on, with its objects on the fileservers".to_owned(),
        },
    })
}

async fn to_off(db: &Database, old: &StoreChoice) -> Result<Decision, AdminError> {
    let note = match old {
        StoreChoice::Off => return Ok(Decision::Keep("Git LFS is already off".to_owned())),
        StoreChoice::Moving { from } => {
            let message = format!("cannot turn Git LFS off while its objects move from {from}");
            return Err(AdminError::refused(message).hint(FOLLOW_MOVE));
        }
        StoreChoice::Fileservers { .. } if choice::has_replicated(db).await? => {
            let message = "cannot turn Git LFS off: the fileservers may have LFS objects, which \
                           would no longer be repaired";
            return Err(AdminError::refused(message)
                .hint("`trued sql 'SELECT * FROM lfs_details'` lists them"));
        }
        StoreChoice::Fileservers { former: None } => "",
        StoreChoice::External(_) | StoreChoice::Fileservers { former: Some(_) } => {
            "; unset lfs.url, because a controller that starts with it turns Git LFS on again"
        }
    };
    Ok(Decision::Replace {
        new: StoreChoice::Off,
        preview: format!("Git LFS would be turned off, and no object deleted{note}"),
        message: format!("Git LFS is off{note}"),
    })
}
