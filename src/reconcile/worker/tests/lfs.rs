//! Tests of the LFS steps, and of the expiry of backups that hold a last copy.

use crate::testing::{WorkerTestFleet, fast_settings, fleet};
use std::fs;
use std::path::PathBuf;
use tempfile::TempDir;
use trued_db::scratch::ScratchDatabase;
use trued_db::storage::{backups, lfs};
use trued_db::testing::permit;
use trued_model::ByteSize;
use trued_model::finding::Subject;
use trued_model::lfs::LfsState;
use trued_model::step::Step;
use trued_model::write_gate::{LfsWrite, Purge};
use trued_object_store::lfs::LfsStore;
use trued_object_store::{Digest, Store, StoreUrl};
use trued_runtime::http::TrustedRoots;
use trued_testkit::on_each_engine;

/// One repository and a running worker. Objects are named by their content.
struct Fixture {
    fleet: WorkerTestFleet,
    root: TempDir,
    live: PathBuf,
    backup: PathBuf,
    attempts: u32,
}

fn oid(content: &str) -> String {
    Digest::of(content.as_bytes()).sha256.to_string()
}

impl Fixture {
    async fn start(scratch: ScratchDatabase) -> Self {
        let mut fleet = fleet(scratch, 3, 3).await;
        let root = tempfile::tempdir().unwrap();
        let mut worker = fleet.worker(fast_settings());
        let name = worker.agents.fleet().to_owned();
        let id = fleet.repository.id;
        let live = root.path().join(format!("live/lfs/{name}/{id}"));
        let backup = root.path().join(format!("backup/backups/{name}/{id}/lfs"));
        fs::create_dir_all(&live).unwrap();
        fs::create_dir_all(&backup).unwrap();
        let open = |directory: &str| {
            let url = StoreUrl::Directory(root.path().join(directory));
            Store::open(&url, &TrustedRoots::default()).unwrap()
        };
        let backup_store = open("backup");
        backups::publish_store(fleet.db(), Some(&backup_store.url().to_string())).await.unwrap();
        worker.stores.backup = Some(backup_store);
        let live_store = open("live");
        lfs::choice::choose_external(fleet.db(), &live_store.url().to_string()).await.unwrap();
        worker.stores.lfs = Some(LfsStore::new(live_store, &name));
        fleet.start(worker);
        Self { fleet, root, live, backup, attempts: 0 }
    }

    /// Records an object and writes it to both stores.
    async fn add(&self, content: &str) {
        fs::write(self.live.join(oid(content)), content).unwrap();
        fs::write(self.backup.join(oid(content)), content).unwrap();
        let size = ByteSize::from_usize(content.len());
        let id = self.fleet.repository.id;
        lfs::record_stored(self.fleet.db(), permit(LfsWrite::Add, id), &oid(content), size)
            .await
            .unwrap();
    }

    /// Runs a step and returns its outcome.
    async fn run(&mut self, step: Step) -> String {
        // Separate goals avoid the backoff after a failure.
        self.attempts += 1;
        let subject = Subject::Repository(self.fleet.repository.id);
        let assignment = self.fleet.assignment(step, None, 1);
        self.fleet
            .enqueue_assignment(&format!("goal-{}", self.attempts), subject, assignment)
            .await;
        self.fleet.wait_until_idle().await;
        self.fleet.last_result().await.outcome
    }

    async fn state(&self, content: &str) -> LfsState {
        let records = lfs::find(self.fleet.db(), self.fleet.repository.id, vec![oid(content)]);
        records.await.unwrap()[0].state
    }

    async fn assert_intact(&self, content: &str) {
        assert_eq!(self.state(content).await, LfsState::Intact, "{content}");
        assert_eq!(fs::read_to_string(self.live.join(oid(content))).unwrap(), content);
    }

    /// Makes a store unreachable, or reachable again.
    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.root.path().join(from), self.root.path().join(to)).unwrap();
    }
}

on_each_engine! {
    async fn damaged_lfs_objects_are_restored_or_reported_as_lost(scratch) {
        let mut lfs = Fixture::start(scratch).await;
        for content in ["deleted", "flipped", "truncated", "hopeless"] {
            lfs.add(content).await;
        }
        fs::write(lfs.live.join(oid("flipped")), "Flipped").unwrap();
        assert_eq!(lfs.run(Step::ScrubLfs).await, "succeeded");
        assert_eq!(lfs.state("flipped").await, LfsState::Corrupt);

        fs::remove_file(lfs.live.join(oid("deleted"))).unwrap();
        fs::write(lfs.live.join(oid("truncated")), "").unwrap();
        fs::remove_file(lfs.live.join(oid("hopeless"))).unwrap();
        fs::write(lfs.backup.join(oid("hopeless")), "Hopeless").unwrap();
        assert_eq!(lfs.run(Step::ReconcileLfs).await, "succeeded");
        for content in ["deleted", "flipped", "truncated"] {
            lfs.assert_intact(content).await;
        }
        assert_eq!(lfs.state("hopeless").await, LfsState::Lost);
        assert!(!lfs.live.join(oid("hopeless")).exists());
        assert!(lfs.fleet.query_i64("SELECT lfs_suspect_since FROM fleet_settings").await > 0);

        fs::write(lfs.backup.join(oid("hopeless")), "hopeless").unwrap();
        assert_eq!(lfs.run(Step::ReconcileLfs).await, "succeeded");
        lfs.assert_intact("hopeless").await;
    }

    // Runs in CI.
    async fn an_unreachable_store_is_never_a_loss(scratch) {
        let mut lfs = Fixture::start(scratch).await;
        lfs.add("a").await;
        lfs.rename("live", "away");
        for step in [Step::ScrubLfs, Step::ReconcileLfs] {
            assert_eq!(lfs.run(step).await, "failed");
            assert_eq!(lfs.state("a").await, LfsState::Intact);
        }
        fs::create_dir(lfs.root.path().join("live")).unwrap();
        lfs.rename("backup", "backup-away");
        assert_eq!(lfs.run(Step::ReconcileLfs).await, "failed");
        assert_eq!(lfs.state("a").await, LfsState::Missing);
        lfs.rename("backup-away", "backup");
        assert_eq!(lfs.run(Step::ReconcileLfs).await, "succeeded");
        lfs.assert_intact("a").await;
    }

    // Runs in CI.
    async fn objects_and_purges_outlast_the_database(scratch) {
        let mut lfs = Fixture::start(scratch).await;
        for content in ["secret", "only live", "only backed up"] {
            lfs.add(content).await;
        }
        lfs::purge(lfs.fleet.db(), permit(Purge, lfs.fleet.repository.id), &[oid("secret")]).await.unwrap();
        assert_eq!(lfs.run(Step::ReconcileLfs).await, "succeeded");
        assert_eq!(lfs.state("secret").await, LfsState::Purged);
        assert!(!lfs.live.join(oid("secret")).exists() && !lfs.backup.join(oid("secret")).exists());

        // The database forgets everything, and the LFS store returns to an old snapshot.
        lfs.fleet.query_i64("DELETE FROM lfs_objects RETURNING bytes").await;
        fs::remove_dir_all(&lfs.live).unwrap();
        fs::create_dir(&lfs.live).unwrap();
        for content in ["secret", "only live"] {
            fs::write(lfs.live.join(oid(content)), content).unwrap();
        }
        fs::remove_file(lfs.backup.join(oid("only live"))).unwrap();
        assert_eq!(lfs.run(Step::ReconcileLfs).await, "succeeded");
        lfs.assert_intact("only live").await;
        lfs.assert_intact("only backed up").await;
        assert!(lfs.state("secret").await.is_purged());
        assert!(!lfs.live.join(oid("secret")).exists());
    }

    async fn a_forged_purge_deletes_nothing(scratch) {
        let mut lfs = Fixture::start(scratch).await;
        lfs.add("a").await;
        for directory in [&lfs.live, &lfs.backup] {
            fs::write(directory.join(oid("a") + ".purged"), "").unwrap();
        }
        let list = serde_json::json!({ "oids": [oid("a")] });
        fs::write(lfs.backup.with_file_name("purged-lfs"), list.to_string()).unwrap();
        assert_eq!(lfs.run(Step::ReconcileLfs).await, "succeeded");
        lfs.assert_intact("a").await;
        assert!(lfs.backup.join(oid("a")).exists());
    }

    async fn a_chain_does_not_expire_after_its_replacement_was_lost(scratch) {
        let mut lfs = Fixture::start(scratch).await;
        lfs.add("a").await;
        let old = lfs.backup.with_file_name("points").join("10/10-v1.manifest");
        fs::create_dir_all(old.parent().unwrap()).unwrap();
        fs::write(&old, "").unwrap();
        for sql in [
            r"INSERT INTO backup_chains (repository_id, chain, superseded_at)
              SELECT id, 10, 1
                FROM repositories
              RETURNING id",
            r"INSERT INTO backup_chains (repository_id, chain, verified_at)
              SELECT id, 20, 1
                FROM repositories
              RETURNING id",
        ] {
            lfs.fleet.query_i64(sql).await;
        }
        assert_eq!(lfs.run(Step::ExpireBackups).await, "failed");
        assert!(old.exists() && lfs.backup.join(oid("a")).exists());
        assert_eq!(lfs.fleet.query_i64("SELECT backup_due_since FROM repositories").await, -1);
    }
}
