//! Rows that are made anew from what lies on disks.

use super::{fileservers, make, number, on_each_engine, repository, sum};
use crate::database::inventory::{Differences, record};
use crate::database::rebuild::{Restored, RestoredCopy, restore};
use crate::database::{removal_markers, repositories};
use crate::model::fleet::ObjectFormat;
use crate::model::id::{FileserverId, RepositoryId};

fn restored(id: i64, name: &str, on: &[FileserverId]) -> Restored {
    let copies = on.iter().enumerate().map(|(place, &fileserver_id)| RestoredCopy {
        fileserver_id,
        version: 7,
        checksum: (place == 0).then(|| sum(9)),
        in_sync: place == 0,
        bytes: 5,
    });
    Restored {
        id: RepositoryId(id),
        name: name.to_owned(),
        object_format: ObjectFormat::Sha256,
        wanted: 2,
        version: 7,
        checksum: Some(sum(9)),
        bytes: 5,
        repair_epoch: 3,
        push_epoch: 4,
        removed: false,
        copies: copies.collect(),
    }
}

on_each_engine! {
    async fn a_removed_repository_is_restored_as_removed_and_can_be_undeleted(db) {
        let on = fileservers(db, 2).await;
        let all = [Restored { removed: true, ..restored(900, "dup", &on) }, restored(901, "dup", &on)];
        assert!(restore(db, &all, false).await.expect("restored").renamed.is_empty());
        assert_eq!(number(db, "SELECT id FROM repositories WHERE name = 'dup' AND removed_at IS NULL").await, 901);
        assert_eq!(number(db, "SELECT count(*) FROM replicas WHERE state = 'removing'").await, 2);
        let removed = repositories::removed_by_name(db, "dup").await.expect("read");
        repositories::undelete(db, removed[0].id, "old").await.expect("undeleted");
    }

    async fn acknowledging_a_removal_marker_keeps_a_later_undelete_queued(db) {
        let on = fileservers(db, 2).await;
        let id = repository(db, "a", 2, &on).await.id;
        repositories::remove(db, id).await.expect("removed");
        let removals = removal_markers::pending(db, id..=id).await.expect("read");
        repositories::undelete(db, id, "a").await.expect("undeleted");
        removal_markers::acknowledge(db, &removals[0]).await.expect("acknowledged");
        let undeletes = removal_markers::pending(db, id..=id).await.expect("read");
        assert_eq!(undeletes.len(), 2);
        for pending in &undeletes {
            assert!(!pending.marker.removed && pending.marker.changed_at > removals[0].marker.changed_at);
            removal_markers::acknowledge(db, pending).await.expect("acknowledged");
        }
        assert_eq!(number(db, "SELECT count(*) FROM removal_markers").await, 0);

        repositories::remove(db, id).await.expect("removed");
        make(db, "DELETE FROM replicas WHERE fileserver_id = 1").await;
        removal_markers::prune(db).await.expect("pruned");
        assert_eq!(number(db, "SELECT count(*) FROM removal_markers").await, 1);
    }

    async fn what_nothing_knows_is_made_together_and_each_name_is_given_once(db) {
        let on = fileservers(db, 2).await;
        let there = repository(db, "there", 2, &on).await;
        make(db, "INSERT INTO tombstones (repository_id, name, removed_at) VALUES (902, 'gone', 1)").await;
        let untracked = Differences { untracked: vec![(RepositoryId(901), 1)], ..Differences::default() };
        record(db, on[0], &untracked).await.expect("recorded");
        assert_eq!(number(db, "SELECT count(*) FROM inventory").await, 1);
        let all = [
            restored(there.id.0, "other", &on),
            restored(900, "there", &on),
            restored(901, "new", &on),
            restored(902, "gone", &on),
            restored(903, "new", &on),
        ];
        let tried = restore(db, &all, true).await.expect("tried");
        assert_eq!(number(db, "SELECT count(*) FROM repositories").await, 1, "nothing of a trial stays");
        let done = restore(db, &all, false).await.expect("restored");
        assert_eq!(tried, done);
        assert_eq!(done.made, [RepositoryId(900), RepositoryId(901), RepositoryId(903)]);
        let renamed = [(RepositoryId(900), "there.900".to_owned()), (RepositoryId(903), "new.903".to_owned())];
        assert_eq!(done.renamed, renamed);
        let row = repositories::by_ids(db, &[RepositoryId(901)]).await.expect("rows").remove(0);
        assert_eq!((row.name.as_str(), row.object_format, row.checksum), ("new", ObjectFormat::Sha256, Some(sum(9))));
        assert_eq!((row.wanted, row.seats, row.version, row.bytes), (2, 2, 7, 5));
        assert_eq!((row.push_epoch, row.repair_epoch), (4, 3));
        let mut copies = repositories::replicas_of(db, &[RepositoryId(901)]).await.expect("replicas");
        copies.sort_by_key(|copy| copy.fileserver_id);
        assert_eq!((copies[0].in_sync, copies[0].checksum, copies[0].out_of_sync_since), (true, Some(sum(9)), None));
        assert_eq!((copies[1].in_sync, copies[1].checksum, copies[1].version), (false, None, Some(7)));
        assert!(copies[1].out_of_sync_since.is_some());
        assert_eq!(number(db, "SELECT count(*) FROM inventory").await, 0, "it is known now");
        assert_eq!(number(db, "SELECT count(*) FROM repositories WHERE replica_count = 2").await, 4);
        assert!(restore(db, &all, false).await.expect("again").made.is_empty());
    }
}
