//! Tests of the fileservers that a prune has yet to reach.

use trued_model::Timestamp;
use trued_model::id::RepositoryId;
use trued_model::write_gate::Permit;

use super::{execute, fileservers, next_tick, on_each_engine, repository};
use crate::Database;
use crate::storage::guards::WriteOutcome;
use crate::storage::prunes;

async fn pending(db: &Database, id: RepositoryId) -> usize {
    prunes::pending(db, id).await.unwrap().len()
}

on_each_engine! {
    async fn only_copies_of_pending_fileservers_are_pruned_again(db) {
        let on = fileservers(db, 3).await;
        let repo = repository(db, "a", 2, &on[..2]).await;
        let id = repo.id;
        let epoch = repo.repair_epoch;
        assert_eq!(prunes::last(db, id).await.unwrap(), None);
        prunes::request(db, Permit::for_repair(id), &[]).await.unwrap();
        let first = prunes::last(db, id).await.unwrap().unwrap();
        let all = prunes::pending(db, id).await.unwrap();
        assert_eq!(all.iter().map(|row| row.has_copy).collect::<Vec<_>>(), [true, true, false]);
        next_tick(db).await;
        prunes::request(db, Permit::for_repair(id), &[]).await.unwrap();
        prunes::finish(db, id, on[0], epoch, first).await.unwrap();
        assert_eq!(pending(db, id).await, 3, "a prune does not count for a later request");

        let last = prunes::last(db, id).await.unwrap().unwrap();
        let stale = prunes::finish(db, id, on[0], epoch - 1, last).await.unwrap();
        assert_eq!(stale, WriteOutcome::StaleEpoch);
        for (source, inherited) in [(Some(on[0]), 0), (Some(on[1]), 1), (None, 1)] {
            for fileserver in [on[0], on[2]] {
                prunes::finish(db, id, fileserver, epoch, last).await.unwrap();
            }
            prunes::inherit(db, id, source, on[2]).await.unwrap();
            assert_eq!(pending(db, id).await, 1 + inherited, "{source:?}");
        }
        prunes::finish(db, id, on[1], epoch, last).await.unwrap();
        prunes::inherit(db, id, None, on[0]).await.unwrap();
        assert_eq!(pending(db, id).await, 1, "a fileserver without a replica is no source");
    }

    async fn reports_earlier_chains_and_keeps_tips_of_later_pushes(db) {
        let on = fileservers(db, 1).await;
        let id = repository(db, "a", 1, &on).await.id;
        let old = r"
            INSERT INTO backup_chains (repository_id, chain, base_changes)
            SELECT id, 1, backup_changes
              FROM repositories";
        execute(db, old).await;
        prunes::request(db, Permit::for_repair(id), &[]).await.unwrap();
        let new = r"
            INSERT INTO backup_chains (repository_id, chain, base_changes)
            SELECT id, 2, backup_changes
              FROM repositories";
        execute(db, new).await;
        assert_eq!(
            prunes::earlier_chains(db, id, prunes::Before::LastRequest).await.unwrap(),
            [Timestamp::from_millis(1)]
        );
        assert_eq!(
            prunes::earlier_chains(db, id, prunes::Before::NextRequest).await.unwrap(),
            [1, 2].map(Timestamp::from_millis)
        );

        let push = r#"
            INSERT INTO pushes
                   (repository_id, state, base_version, epoch, router, commands, voters, opened_at,
                    lease_until)
            SELECT id, 'committed', 7, 1, 'r',
                   '[{"old": null}, {"old": {"ref": "x"}}, {"old": {"oid": "ab"}}]', '[]', 0, 0
              FROM repositories"#;
        execute(db, push).await;
        assert_eq!(prunes::replaced_tips(db, id, 7).await.unwrap(), ["ab"]);
        assert_eq!(prunes::replaced_tips(db, id, 8).await.unwrap().len(), 0);
        execute(db, "UPDATE prune_requests SET version = 8").await;
        assert_eq!(prunes::replaced_tips(db, id, 0).await.unwrap().len(), 0, "it was purged");
    }
}
