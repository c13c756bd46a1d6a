//! Tests of writing, verifying and expiring points in a directory store.

mod forgery;
mod restores;

use super::*;
use std::fs;
use std::path::PathBuf;
use trued_git::Git;
use trued_model::Timestamp;
use trued_model::fleet::ObjectFormat;
use trued_model::labels::Labels;
use trued_object_store::StoreUrl;
use trued_object_store::lfs::LfsStore;
use trued_runtime::http::TrustedRoots;
use trued_testkit::git::git_with_input;

const ID: RepositoryId = RepositoryId(7);

impl RepositoryBackup {
    /// Verifies all of `point` as a restore does, and leaves the repository in `directory`.
    async fn assemble(
        &self,
        git: &Git,
        point: PointId,
        directory: &std::path::Path,
    ) -> Result<(), BackupError> {
        self.assemble_git(git, point, directory).await?;
        self.check_lfs(point).await
    }
}

/// A source repository, its live LFS objects and its backup.
struct Fixture {
    directory: tempfile::TempDir,
    git: Git,
    live: LfsStore,
    backup: RepositoryBackup,
}

fn stream(content: Vec<u8>) -> ByteStream {
    futures::stream::iter([Ok(content.into())]).boxed()
}

impl Fixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let url = StoreUrl::Directory(directory.path().into());
        let store = Store::open(&url, &TrustedRoots::default()).unwrap();
        let fixture = Self {
            git: Git::find(directory.path()).unwrap(),
            live: LfsStore::new(store.clone(), "fleet"),
            backup: RepositoryBackup::new(store, RecoveryKeys::from_secret([1; 32]), "fleet", ID),
            directory,
        };
        fixture.run("init -q --bare --template= --object-format=sha1", "");
        fixture
    }

    fn run(&self, arguments: &str, input: &str) -> Vec<u8> {
        let git_dir = format!("--git-dir={}", self.file("source.git").display());
        let arguments: Vec<_> =
            [git_dir.as_str()].into_iter().chain(arguments.split(' ')).collect();
        git_with_input(&std::env::temp_dir(), &arguments, input.as_bytes())
    }

    fn file(&self, key: &str) -> PathBuf {
        self.directory.path().join(key)
    }

    /// Creates a root commit that `git fsck` rejects, as old histories contain them.
    fn commit(&self, message: &str) -> String {
        let tree = String::from_utf8(self.run("mktree", "")).unwrap();
        let commit = format!("tree {tree}author A 1 +0000\ncommitter A 1 +0000\n\n{message}\n");
        let oid = self.run("hash-object -w --literally -t commit --stdin", &commit);
        String::from_utf8(oid).unwrap().trim().to_owned()
    }

    async fn add_lfs(&self, content: &str) -> LfsObject {
        let Digest { sha256: oid, size } = Digest::of(content.as_bytes());
        let object = LfsObject { oid, size };
        self.live.upload(ID, &object, stream(content.into())).await.unwrap();
        object
    }

    /// Backs up a repository whose only branch is at `tip`. The clock never advances.
    async fn write(&self, parent: Option<&Manifest>, tip: &str, with_pack: bool) -> Manifest {
        self.write_at(Timestamp::from_millis(1000), parent, tip, with_pack).await
    }

    async fn write_at(
        &self,
        now: Timestamp,
        parent: Option<&Manifest>,
        tip: &str,
        with_pack: bool,
    ) -> Manifest {
        let text = format!("HEAD ref:refs/heads/main\n{tip} refs/heads/main\n");
        let refs = RefSnapshot::parse(text.as_bytes(), ObjectFormat::Sha1).unwrap();
        let pack = || stream(self.run("pack-objects -q --revs --stdout", &format!("{tip}\n")));
        let info = RepositoryInfo {
            name: "site".to_owned(),
            object_format: ObjectFormat::Sha1,
            replication_factor: 3,
            labels: Labels::default(),
        };
        let live = self.live.directory(ID);
        let point = NewPoint {
            parent,
            now,
            taken_at: now,
            version: 1,
            info,
            refs: &refs,
            pack: with_pack.then(pack),
            // As if the database knew nothing.
            lfs: live.list().await.unwrap().sizes.into_keys().collect(),
            live_lfs: Some(&live),
        };
        self.backup.write_point(point).await.unwrap()
    }

    /// Returns the point that is blamed if `manifest` cannot be restored.
    async fn corrupt_point(&self, manifest: &Manifest) -> Option<PointId> {
        let directory = tempfile::tempdir().unwrap();
        match self.backup.assemble(&self.git, manifest.id, directory.path()).await {
            Ok(()) => None,
            Err(BackupError::Corrupt { point, .. }) => Some(point),
            Err(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn detects_damage_to_anything_that_a_point_needs() {
    let fixture = Fixture::new();
    let backup = &fixture.backup;
    let object = fixture.add_lfs("large").await;
    let base = fixture.write(None, &fixture.commit("one"), true).await;
    let next = fixture.write(Some(&base), &fixture.commit("two"), true).await;
    assert_eq!(fixture.corrupt_point(&next).await, None);
    for (key, owner) in [
        (backup.point_key(base.id, "manifest"), base.id),
        (backup.point_key(base.id, "pack"), base.id),
        (backup.lfs_key(&object.oid), base.id),
        (backup.point_key(next.id, "refs"), next.id),
    ] {
        let file = fixture.file(&key);
        let intact = fs::read(&file).unwrap();
        let mut flipped = intact.clone();
        flipped[intact.len() / 2] ^= 1;
        fs::write(&file, flipped).unwrap();
        assert_eq!(fixture.corrupt_point(&next).await, Some(owner), "flipped {key}");
        fs::remove_file(&file).unwrap();
        assert_eq!(fixture.corrupt_point(&next).await, Some(owner), "missing {key}");
        fs::write(&file, intact).unwrap();
    }
    // All hashes match, but the refs need an object that no pack contains.
    let disconnected = fixture.write(Some(&next), &fixture.commit("three"), false).await;
    assert_eq!(fixture.corrupt_point(&disconnected).await, Some(disconnected.id));
}

#[tokio::test]
async fn points_after_one_with_a_future_date_are_found_by_their_true_time() {
    let day = Duration::from_hours(24);
    // The wrong date is still to come, or has passed.
    for age in [10, 100] {
        let fixture = Fixture::new();
        let backup = &fixture.backup;
        let tip = fixture.commit("one");
        let start = clock::now() - day * age;
        let at = |days: u32| start + day * days;
        let last = async |cutoff: Cutoff| {
            backup.points_until(cutoff).await.map(|points| points.last().unwrap().id)
        };

        let first = fixture.write_at(at(0), None, &tip, true).await;
        let wrong = fixture.write_at(at(41), Some(&first), &tip, false).await;
        let next = fixture.write_at(at(2), Some(&wrong), &tip, false).await;
        let full = fixture.write_at(at(4), None, &tip, true).await;
        assert_eq!(backup.manifest(next.id).await.unwrap().time(), at(2));
        assert_eq!(fixture.corrupt_point(&next).await, None);

        for (days, expected) in [(2, next.id), (3, next.id), (4, full.id), (50, full.id)] {
            assert_eq!(last(Cutoff::Time(at(days))).await.unwrap(), expected, "day {days}");
        }
        assert_eq!(last(Cutoff::Newest).await.unwrap(), full.id);
        assert_eq!(last(Cutoff::Point(wrong.id)).await.unwrap(), wrong.id);
        let error = last(Cutoff::Time(at(1))).await.unwrap_err();
        assert!(matches!(error, BackupError::Misdated { point } if point == wrong.id), "{error}");
    }
}

#[tokio::test]
async fn an_increment_lists_only_new_lfs_objects_and_a_new_chain_repairs_them() {
    let fixture = Fixture::new();
    let tip = fixture.commit("one");
    let first = fixture.add_lfs("first").await;
    let base = fixture.write(None, &tip, true).await;
    let second = fixture.add_lfs("second").await;
    let next = fixture.write(Some(&base), &tip, false).await;
    let last = fixture.write(Some(&next), &tip, false).await;
    assert_eq!([base.lfs, next.lfs, last.lfs], [vec![first], vec![second], vec![]]);

    fs::write(fixture.file(&fixture.backup.lfs_key(&first.oid)), "FIRST").unwrap();
    let full = fixture.write(None, &tip, true).await;
    assert_eq!(fixture.corrupt_point(&full).await, None);
}

#[tokio::test]
async fn a_corrupt_live_lfs_object_is_missing_until_it_is_uploaded_again() {
    let fixture = Fixture::new();
    let good = fixture.add_lfs("good").await;
    let bad = fixture.add_lfs("bad").await;
    let tip = fixture.commit("one");
    let file = fixture.file(&format!("lfs/fleet/{ID}/{}", bad.oid));
    fs::write(&file, "BAD").unwrap();
    let base = fixture.write(None, &tip, true).await;
    assert_eq!(base.lfs, [good]);
    assert_eq!(base.missing_lfs, [bad.oid]);
    assert_eq!(fixture.corrupt_point(&base).await, None);
    assert_eq!(fixture.write(Some(&base), &tip, false).await, base);
    assert_eq!(fixture.backup.points().await.unwrap().len(), 1);

    fs::remove_file(&file).unwrap();
    let tip = fixture.commit("two");
    let next = fixture.write(Some(&base), &tip, true).await;
    assert_eq!(next.parent, Some(base.id));
    assert_eq!(next.missing_lfs, [bad.oid]);
    fixture.add_lfs("bad").await;
    let fixed = fixture.write(Some(&next), &tip, false).await;
    assert_eq!(fixed.lfs, [bad]);
    assert!(fixed.missing_lfs.is_empty());
}

#[tokio::test]
async fn a_new_chain_keeps_the_lfs_objects_that_the_live_store_lost() {
    let fixture = Fixture::new();
    let backup = &fixture.backup;
    let tip = fixture.commit("one");
    let object = fixture.add_lfs("last copy").await;
    let old = fixture.write(None, &tip, true).await;
    fixture.live.delete_repository(ID).await.unwrap();
    let new = fixture.write(None, &tip, true).await;
    assert_eq!(new.lfs, [object]);
    assert!(new.missing_lfs.is_empty());
    backup.delete_chain(old.id.chain).await.unwrap();
    backup.collect_garbage(Timestamp::MAX).await.unwrap();
    assert_eq!(fixture.corrupt_point(&new).await, None);

    // The object also outlasts the loss of every point.
    fs::remove_file(fixture.file(&backup.point_key(new.id, "manifest"))).unwrap();
    backup.collect_garbage(Timestamp::MAX).await.unwrap();
    assert_eq!(fixture.write(None, &tip, true).await.lfs, [object]);
}

#[tokio::test]
async fn an_increment_replaces_an_lfs_object_that_the_backup_lost() {
    let fixture = Fixture::new();
    let tip = fixture.commit("one");
    let object = fixture.add_lfs("large").await;
    let base = fixture.write(None, &tip, true).await;
    fs::remove_file(fixture.file(&fixture.backup.lfs_key(&object.oid))).unwrap();
    let next = fixture.write(Some(&base), &tip, false).await;
    assert_eq!(fixture.corrupt_point(&next).await, None);
}

#[tokio::test]
async fn a_purged_lfs_object_is_neither_restored_nor_backed_up_again() {
    let fixture = Fixture::new();
    let backup = &fixture.backup;
    let tip = fixture.commit("one");
    let secret = fixture.add_lfs("secret").await;
    let kept = fixture.add_lfs("kept").await;
    let old = fixture.write(None, &tip, true).await;
    backup.purge_lfs([secret.oid].into()).await.unwrap();
    assert_eq!(fixture.corrupt_point(&old).await, None);
    assert_eq!(backup.point_lfs(old.id).await.unwrap().objects, [(kept, old.id)]);

    let new = fixture.write(None, &tip, true).await;
    assert_eq!(new.lfs, [kept]);
    assert!(new.missing_lfs.is_empty());
    assert!(!fixture.file(&backup.lfs_key(&secret.oid)).exists());
}

#[tokio::test]
async fn expiry_deletes_a_former_name_with_its_last_point() {
    let fixture = Fixture::new();
    let backup = &fixture.backup;
    let tip = fixture.commit("one");
    let old = fixture.write(None, &tip, true).await;
    assert_eq!(old.id.to_string(), "1000/1000-v1");
    let refs = backup.refs(&old).await.unwrap();
    let info = RepositoryInfo { name: "renamed".to_owned(), ..old.info.clone() };
    let point = NewPoint {
        parent: None,
        now: Timestamp::from_millis(2000),
        taken_at: Timestamp::from_millis(2000),
        version: 2,
        info,
        refs: &refs,
        pack: None,
        lfs: BTreeSet::new(),
        live_lfs: None,
    };
    let new = backup.write_point(point).await.unwrap();
    backup.delete_chain(old.id.chain).await.unwrap();
    assert_eq!(indexed(&backup.store, "fleet").await.unwrap(), BTreeSet::from([ID]));
    assert!(indexed(&backup.store, "other").await.unwrap().is_empty());
    backup.delete_chain(new.id.chain).await.unwrap();
    assert!(indexed(&backup.store, "fleet").await.unwrap().is_empty());
}

#[tokio::test]
async fn expiry_keeps_the_data_of_other_chains_and_finally_leaves_nothing() {
    let fixture = Fixture::new();
    let backup = &fixture.backup;
    let tip = fixture.commit("one");
    fixture.add_lfs("shared").await;
    let old = fixture.write(None, &tip, true).await;
    let new = fixture.write(None, &tip, true).await;
    let abandoned = fixture.write(Some(&new), &tip, true).await;
    fs::remove_file(fixture.file(&backup.point_key(abandoned.id, "manifest"))).unwrap();

    backup.delete_chain(old.id.chain).await.unwrap();
    assert_eq!(
        backup.collect_garbage(Timestamp::EPOCH).await.unwrap(),
        ByteSize::ZERO,
        "recent data may be in use"
    );
    backup.collect_garbage(Timestamp::MAX).await.unwrap();
    let points = backup.points().await.unwrap();
    assert_eq!(points.iter().map(|point| point.id).collect::<Vec<_>>(), [new.id]);
    assert_eq!(backup.delete_remains().await.unwrap(), ByteSize::ZERO, "a point remains");
    assert_eq!(fixture.corrupt_point(&new).await, None);
    assert_eq!(find(&backup.store, "site").await.unwrap().len(), 1);

    backup.write_record(&trued_model::record::RepositoryRecord::default()).await.unwrap();
    fs::write(fixture.file(&backup.key("removed")), "removed\n").unwrap();
    backup.delete_chain(new.id.chain).await.unwrap();
    backup.delete_remains().await.unwrap();
    for prefix in ["backups", "backup-names"] {
        assert_eq!(backup.store.list(prefix).count().await, 0, "{prefix}");
    }
}
