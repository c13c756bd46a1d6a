//! Tests that a fork appears whole or not at all, and which base the next one is offered.

use std::collections::BTreeSet;

use trued_model::ByteSize;
use trued_model::base::{BaseSpec, SharedBase};
use trued_model::fleet::ObjectFormat;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::labels::Labels;
use trued_model::placement::NewRepository;
use trued_model::wire::PackStats;
use trued_model::write_gate::{Create, LfsWrite, Purge, Remove};

use super::{execute, fileservers, on_each_engine, query_i64, repository, test_checksum};
use crate::Database;
use crate::rebuild::{self, RestoredReplica, RestoredRepository};
use crate::storage::purges::{self, PendingPurge, PurgeDecision};
use crate::storage::repositories::forking::{self, ForkOutcome, ForkReplica, WrittenFork};
use crate::storage::repositories::unfinished;
use crate::storage::{lfs, prunes, repositories};
use crate::testing::permit;

struct Parent {
    id: RepositoryId,
    on: Vec<FileserverId>,
    /// What the next forks take.
    branch: &'static str,
}

impl Parent {
    async fn new(db: &Database) -> Self {
        let on = fileservers(db, 3).await;
        Self { id: repository(db, "parent", 3, &on).await.id, on, branch: "" }
    }

    fn base(&self, digit: &str) -> BaseSpec {
        BaseSpec { family: self.id, tips: vec![digit.repeat(40)] }
    }

    async fn begin(&self, db: &Database, name: &str) -> Option<RepositoryId> {
        let fork = NewRepository {
            name: name.to_owned(),
            object_format: ObjectFormat::Sha1,
            replication_factor: 3,
            bytes: ByteSize::new(100),
            labels: Labels::default(),
            parent_id: None,
            preferred: BTreeSet::new(),
            shared_bytes: ByteSize::ZERO,
        };
        forking::begin(db, self.id, 1, &fork, &self.on).await.unwrap()
    }

    async fn finish(
        &self,
        db: &Database,
        id: RepositoryId,
        digit: &str,
        lfs_oids: &[String],
    ) -> ForkOutcome {
        let base = self.base(digit);
        let shared = SharedBase { id: base.id(ObjectFormat::Sha1), bytes: ByteSize::new(90) };
        let replica = |&fileserver: &FileserverId| ForkReplica {
            fileserver,
            bytes: ByteSize::new(100),
            pack_stats: Some(PackStats {
                indexed: true,
                base: Some(shared),
                ..PackStats::default()
            }),
            base: Some(base.clone()),
        };
        let replicas: Vec<_> = self.on.iter().map(replica).collect();
        let name = unfinished::find(db, id).await.unwrap().map(|fork| fork.plan.name);
        let fork = WrittenFork {
            id,
            permit: &permit(Create::New, name.unwrap_or_else(|| "abandoned".to_owned())),
            source: self.id,
            source_version: 1,
            branch: self.branch,
            checksum: test_checksum(1),
            replicas: &replicas,
            lfs_oids,
            is_lfs_replicated: false,
        };
        forking::finish(db, &fork).await.unwrap()
    }

    async fn fork(&self, db: &Database, name: &str, digit: &str) -> RepositoryId {
        let id = self.begin(db, name).await.unwrap();
        assert!(matches!(self.finish(db, id, digit, &[]).await, ForkOutcome::Created(_)));
        id
    }

    async fn purge_at_version_2(&self, db: &Database) {
        prunes::request(db, permit(Purge, self.id), prunes::OlderBackups::Keep, &[]).await.unwrap();
        execute(db, "UPDATE prune_requests SET version = 2").await;
    }
}

fn purge_of(repository: RepositoryId, fileserver: FileserverId) -> PendingPurge<'static> {
    PendingPurge { repository, fileserver, epoch: 0, path: None, name: Some("a") }
}

async fn offered(db: &Database, source: RepositoryId, branch: &str) -> Option<BaseSpec> {
    forking::source_details(db, source, branch).await.unwrap().unwrap().base
}

on_each_engine! {
    async fn a_new_fork_is_known_to_be_indexed(db) {
        let id = Parent::new(db).await.fork(db, "fork", "a").await;
        let sql = "SELECT count(*) FROM replicas WHERE repository_id = $1 AND indexed";
        assert_eq!(db.read(sql).bind(id).scalar::<i64>().await.unwrap(), 3);
    }

    async fn fork_raises_repository_changed(db) {
        let parent = Parent::new(db).await;
        let id = parent.begin(db, "fork").await.unwrap();
        let since = db.now().await.unwrap();
        crate::tests::next_tick(db).await;
        parent.finish(db, id, "a", &[]).await;
        let events = crate::reconcile::change_probes::poll(db, since).await.unwrap().events;
        assert!(events.contains(&trued_model::goal::GoalEvent::RepositoryChanged), "{events:?}");
    }

    async fn forks_and_imports_count_as_interrupted_unless_they_are_renewed(db) {
        let parent = Parent::new(db).await;
        let fork = parent.begin(db, "a").await.unwrap();
        let format = ObjectFormat::Sha1;
        repositories::plan_import(db, "b", format, 3, ByteSize::ZERO, &parent.on).await.unwrap();
        let interrupted = async || {
            let found = unfinished::interrupted(db, RepositoryId(0), 10).await.unwrap();
            found.into_iter().map(|found| (found.plan.name, found.source)).collect::<Vec<_>>()
        };
        assert_eq!(interrupted().await.len(), 0);

        execute(db, "UPDATE imports SET active_at = 0").await;
        let both = [("a".to_owned(), Some((parent.id, 1))), ("b".to_owned(), None)];
        assert_eq!(interrupted().await, both);
        unfinished::renew(db, fork).await.unwrap();
        assert_eq!(interrupted().await, both[1..]);
        assert!(unfinished::find(db, fork).await.unwrap().unwrap().is_running);
    }

    async fn forks_of_other_refs_are_counted_with_their_copies_but_are_not_twins(db) {
        let parent = Parent::new(db).await;
        parent.fork(db, "a", "1").await;
        let newest = parent.fork(db, "b", "1").await;
        let same = forking::siblings(db, parent.id, &test_checksum(1)).await.unwrap();
        assert_eq!((same.count, same.copies.len()), (2, 0));
        assert_eq!(same.twins.into_values().collect::<Vec<_>>(), [newest; 3]);

        execute(db, "UPDATE replicas SET base_id = NULL, shared_bytes = 0").await;
        let pushed = forking::siblings(db, parent.id, &test_checksum(2)).await.unwrap();
        assert_eq!((pushed.count, pushed.twins.len(), pushed.copies.len()), (2, 0, 3));

        let sql = "UPDATE repositories SET fork_checksum = substr(checksum, 2) WHERE name = 'a'";
        execute(db, sql).await;
        let distinct = forking::siblings(db, parent.id, &test_checksum(2)).await.unwrap();
        assert_eq!(distinct.copies.len(), 6);
    }

    async fn nobody_continues_an_unfinished_fork(db) {
        let parent = Parent::new(db).await;
        assert_eq!(parent.begin(db, "parent").await, None);
        let crashed = parent.begin(db, "a").await.unwrap();
        assert_ne!(parent.fork(db, "a", "1").await, crashed);
        assert_eq!(parent.finish(db, crashed, "1", &[]).await, ForkOutcome::NameTaken);

        let other = parent.begin(db, "b").await.unwrap();
        assert_ne!(repository(db, "b", 3, &parent.on).await.id, other);
        let sizes: Vec<_> = parent.on.iter().map(|&id| (id, ByteSize::ZERO)).collect();
        assert!(repositories::finish_import(db, other, &test_checksum(1), &sizes).await.is_err());
        assert!(forking::abandon(db, other).await.unwrap());
        assert!(!forking::abandon(db, other).await.unwrap());
        assert_eq!(query_i64(db, "SELECT count(*) FROM imports").await, 1);
    }

    // A database that is restored to a time during a fork has only the row of `begin`.
    async fn a_lost_fork_outlasts_housekeeping_and_a_purge_of_its_source(db) {
        let parent = Parent::new(db).await;
        let id = parent.begin(db, "a").await.unwrap();
        execute(db, "UPDATE imports SET created_at = 0").await;
        forking::forget_unused_bases(db).await.unwrap();
        parent.purge_at_version_2(db).await;

        // The worker deletes neither a replica nor LFS objects without this authorization.
        let decision = purges::begin(db, purge_of(id, parent.on[0]), &[]).await.unwrap();
        assert!(matches!(decision, PurgeDecision::Denied(_)), "{decision:?}");

        let replica = |&fileserver_id: &FileserverId| RestoredReplica {
            fileserver_id,
            version: 1,
            checksum: Some(test_checksum(1)),
            in_sync: true,
            bytes: ByteSize::new(100),
        };
        let on_disk = RestoredRepository {
            id,
            name: "a".to_owned(),
            object_format: ObjectFormat::Sha1,
            replication_factor: 3,
            version: 1,
            checksum: Some(test_checksum(1)),
            bytes: ByteSize::new(100),
            repair_epoch: 0,
            push_epoch: 0,
            removed: false,
            replicas: parent.on.iter().map(replica).collect(),
        };
        assert_eq!(rebuild::restore(db, &[on_disk], false).await.unwrap().created, [id]);
        assert_eq!(prunes::unfinished_forks(db, parent.id).await.unwrap().len(), 0);
    }

    async fn a_purge_is_pending_until_the_replicas_of_an_earlier_fork_are_deleted(db) {
        let parent = Parent::new(db).await;
        let id = parent.begin(db, "a").await.unwrap();
        prunes::request(db, permit(Purge, parent.id), prunes::OlderBackups::Keep, &[]).await.unwrap();
        let unfinished = prunes::unfinished_forks(db, parent.id).await.unwrap();
        assert_eq!(unfinished.len(), 0, "it has only what the purge keeps");

        parent.purge_at_version_2(db).await;
        execute(db, "DELETE FROM pending_prunes").await;
        assert_eq!(prunes::unfinished_forks(db, parent.id).await.unwrap(), [id]);

        repositories::abandon_import(db, id).await.unwrap();
        assert_eq!(prunes::unfinished_forks(db, parent.id).await.unwrap().len(), 0);
        for (deleted, &fileserver) in parent.on.iter().enumerate() {
            let pending = prunes::pending(db, parent.id).await.unwrap();
            assert_eq!(pending.len(), 3 - deleted);
            assert!(pending.iter().all(|pending| pending.has_copy));

            let purge = purge_of(id, fileserver);
            let decision = purges::begin(db, purge, &[]).await.unwrap();
            assert_eq!(decision, PurgeDecision::Allowed(Some(1)));
            purges::finish(db, purge).await.unwrap();
        }
        assert_eq!(prunes::pending(db, parent.id).await.unwrap().len(), 0);
    }

    async fn the_newest_base_is_offered_and_a_fork_starts_from_its_own(db) {
        let parent = Parent::new(db).await;
        assert_eq!(offered(db, parent.id, "").await, None);
        let first = parent.fork(db, "a", "1").await;
        parent.fork(db, "b", "2").await;
        forking::forget_unused_bases(db).await.unwrap();
        assert_eq!(offered(db, parent.id, "").await, Some(parent.base("2")));
        assert_eq!(offered(db, parent.id, "main").await, Some(parent.base("2")));
        assert_eq!(offered(db, first, "main").await, Some(parent.base("1")));
        let children = "SELECT count(*) FROM repositories WHERE parent_id IS NOT NULL";
        assert_eq!(query_i64(db, children).await, 2);

        execute(db, "UPDATE replicas SET base_id = NULL, shared_bytes = 0").await;
        forking::forget_unused_bases(db).await.unwrap();
        assert_eq!(offered(db, parent.id, "").await, None);
    }

    async fn a_branch_is_offered_its_last_base_or_else_the_newest(db) {
        let mut parent = Parent::new(db).await;
        let forks = [("old", "1"), ("", "3"), ("", "2"), ("", "3"), ("old", "1")];
        for (number, (branch, digit)) in forks.into_iter().enumerate() {
            parent.branch = branch;
            parent.fork(db, &format!("fork-{number}"), digit).await;
        }
        assert_eq!(offered(db, parent.id, "old").await, Some(parent.base("1")));
        assert_eq!(offered(db, parent.id, "").await, Some(parent.base("3")));
        assert_eq!(offered(db, parent.id, "topic").await, Some(parent.base("3")));

        parent.branch = "topic";
        let child = parent.fork(db, "topic", "1").await;
        assert_eq!(offered(db, child, "").await, Some(parent.base("1")));
    }

    async fn a_purge_or_removal_of_the_source_stops_a_running_fork(db) {
        let parent = Parent::new(db).await;
        let oids = ["kept".to_owned(), "secret".to_owned()];
        for oid in &oids {
            lfs::record_stored(db, permit(LfsWrite::Add, parent.id), oid, ByteSize::new(1)).await.unwrap();
        }
        let id = parent.begin(db, "a").await.unwrap();
        lfs::purge(db, permit(Purge, parent.id), &oids[1..]).await.unwrap();
        assert_eq!(parent.finish(db, id, "1", &oids).await, ForkOutcome::SourceChanged);

        // A purge deletes nothing that the refs of its own version reach.
        prunes::request(db, permit(Purge, parent.id), prunes::OlderBackups::Keep, &[]).await.unwrap();
        assert!(matches!(parent.finish(db, id, "1", &oids[..1]).await, ForkOutcome::Created(_)));
        assert_eq!(lfs::page(db, id, "", 10).await.unwrap().len(), 1);

        let id = parent.begin(db, "b").await.unwrap();
        execute(db, "UPDATE prune_requests SET version = 2").await;
        assert_eq!(parent.finish(db, id, "1", &[]).await, ForkOutcome::SourceChanged);
        repositories::remove(db, permit(Remove, parent.id)).await.unwrap();
        assert_eq!(parent.finish(db, id, "1", &[]).await, ForkOutcome::SourceRemoved);
        assert_eq!(repositories::by_name(db, "b").await.unwrap(), None);
    }
}
