//! Tests of changing and recovering the fleet's choice of an LFS store.

use trued_model::ByteSize;
use trued_model::fleet_description::FleetDescription;
use trued_model::id::RepositoryId;
use trued_model::lfs::StoreChoice;
use trued_runtime::recovery_key::RecoveryKeys;

use super::{execute, fileservers, next_tick, on_each_engine, repository};
use crate::Database;
use crate::description::{Describer, recover};
use crate::storage::lfs::choice::{self, Unmoved};
use crate::storage::lfs::{self, LfsRecord};

const NEW: StoreChoice = StoreChoice::Fileservers { former: None };

fn external() -> StoreChoice {
    StoreChoice::External("/a".to_owned())
}

fn moving() -> StoreChoice {
    StoreChoice::Moving { from: "/a".to_owned() }
}

fn moved() -> StoreChoice {
    StoreChoice::Fileservers { former: Some("/a".to_owned()) }
}

async fn add_object(db: &Database, is_replicated: bool) -> RepositoryId {
    let id = repository(db, "a", 3, &fileservers(db, 3).await).await.id;
    let record = LfsRecord::unchecked("x".to_owned(), ByteSize::new(7), is_replicated);
    lfs::record_unchecked(db, id, &[record]).await.unwrap();
    next_tick(db).await;
    id
}

async fn after_controller_start(db: &Database) -> StoreChoice {
    choice::choose_external(db, "/a").await.unwrap();
    choice::read(db).await.unwrap()
}

async fn after_finish(db: &Database) -> StoreChoice {
    choice::finish_move(db).await.unwrap();
    choice::read(db).await.unwrap()
}

async fn after_recovery(db: &Database, described: Option<StoreChoice>) -> StoreChoice {
    let mut description: FleetDescription = FleetDescription::default();
    description.policy.lfs_store = described;
    recover::store(db, "f", &description, None).await.unwrap();
    choice::read(db).await.unwrap()
}

on_each_engine! {
    async fn a_move_ends_once_all_is_moved_and_compared(db) {
        assert_eq!(after_controller_start(db).await, external());
        let id = add_object(db, false).await;
        assert!(!choice::replace(db, &NEW, &moving()).await.unwrap(), "the choice has changed");
        assert!(choice::replace(db, &external(), &moving()).await.unwrap());
        let left = Unmoved { objects: 1, bytes: ByteSize::new(7), repositories: 1 };
        assert_eq!(choice::unmoved(db).await.unwrap(), left);
        assert_eq!(after_finish(db).await, moving());
        assert_eq!(after_controller_start(db).await, moving());

        execute(db, "UPDATE lfs_objects SET replicated = TRUE").await;
        assert_eq!(after_finish(db).await, moving(), "the store may have unrecorded objects");
        lfs::record_comparison(db, id).await.unwrap();
        execute(db, "UPDATE fleet_settings SET recovery_hold = 'review'").await;
        assert_eq!(after_finish(db).await, moving());
        execute(db, "UPDATE fleet_settings SET recovery_hold = NULL").await;
        assert_eq!(after_finish(db).await, moved());

        lfs::request_comparison(db, id).await.unwrap();
        assert_eq!(after_controller_start(db).await, moved());
    }

    async fn no_change_abandons_objects_on_the_fileservers(db) {
        add_object(db, true).await;
        for change in [
            "UPDATE lfs_objects SET state = 'purging'",
            "UPDATE lfs_objects SET state = 'intact'",
        ] {
            execute(db, change).await;
            assert!(!choice::replace(db, &NEW, &StoreChoice::Off).await.unwrap());
            assert_eq!(after_controller_start(db).await, NEW);
        }
        execute(db, "UPDATE fleet_settings SET lfs_store = NULL, lfs_former_store = '/b'").await;
        assert_eq!(after_controller_start(db).await, StoreChoice::Off);

        execute(db, "UPDATE lfs_objects SET state = 'purged'").await;
        assert_eq!(after_controller_start(db).await, external());
        assert!(choice::replace(db, &external(), &moving()).await.unwrap());
        assert_eq!(choice::read(db).await.unwrap(), moving());
    }

    async fn the_description_restores_every_choice(db) {
        let describer = Describer { db, keys: &RecoveryKeys::from_secret([1; 32]), fleet: "f" };
        for chosen in [StoreChoice::Off, external(), moving(), moved(), NEW] {
            assert_eq!(after_recovery(db, Some(chosen.clone())).await, chosen);
            let stored = describer.current().await.unwrap().unwrap().content.policy.lfs_store;
            assert_eq!(stored, Some(chosen));
        }
    }

    async fn a_database_from_before_a_move_does_not_need_the_former_store(db) {
        assert_eq!(after_controller_start(db).await, external());
        add_object(db, false).await;
        assert_eq!(after_recovery(db, Some(moved())).await, moved());
        assert_eq!(after_controller_start(db).await, moved());
    }

    async fn a_rebuilt_database_keeps_its_store_before_it_knows_the_objects(db) {
        let id = repository(db, "a", 3, &fileservers(db, 3).await).await.id;
        lfs::request_comparison(db, id).await.unwrap();
        assert_eq!(after_recovery(db, Some(NEW)).await, NEW);
        assert_eq!(after_controller_start(db).await, NEW);
    }

    async fn an_old_description_leaves_the_choice_to_the_setting(db) {
        assert_eq!(after_recovery(db, None).await, StoreChoice::Off);
        assert_eq!(after_controller_start(db).await, external());
        assert_eq!(after_recovery(db, None).await, external());
    }
}
