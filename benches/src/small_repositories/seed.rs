//! Fills a stopped fleet by copying the files and rows of two repositories that it created itself.
//!
//! The signatures of the copied records are invalid. Only a rebuild of the database checks them.

use super::{in_parallel, wait_until};
use crate::herd::fleet::LocalFleet;
use crate::pushes::writers::{add_data, create_repository};
use anyhow::ensure;
use serde::Serialize;
use serde_json::{Map, Value, json};
use sqlx::types::Json;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use trued_agent::layout::RootLayout;
use trued_db::Database;
use trued_db::testing::{maintain, query, read};
use trued_model::ByteSize;
use trued_model::id::RepositoryId;

/// The original with one commit.
pub(super) const TINY: &str = "original/tiny";
const TEMPLATE: &str = "original/template";
const FORK: &str = "original/fork";
/// Large enough that its forks share a base.
const TEMPLATE_SIZE: ByteSize = ByteSize::kib(1_200);
/// A file on ext4 has at most 65,000 links.
const MAX_FORKS: u32 = 60_000;
/// IDs are milliseconds. A burst creates 100 repositories a second, and there is one every hour.
const BURST_SIZE: u32 = 1_000;
const ID_STEP: i64 = 10;
const BURST_STEP: i64 = 3_600_001;
/// Within a transaction, each fork's trigger is slower than the one before.
const ROWS_PER_STATEMENT: usize = 250;

const INSERTS: [&str; 2] = [
    r"/* seed::repositories */
      INSERT INTO repositories
             (id, name, bytes, version, checksum, checksum_key, created_at, last_used_at,
              record_version, parent_id, shared_bytes)
      SELECT s.id, s.name, bytes, version, checksum, checksum_key, created_at, last_used_at,
             record_version, parent_id, shared_bytes
        FROM {ROWS $1 AS s (id BIGINT, name TEXT, original BIGINT)}
        JOIN repositories p ON p.id = s.original",
    r"/* seed::replicas */
      INSERT INTO replicas
             (repository_id, fileserver_id, state, version, checksum, checksum_key, in_sync,
              bytes, verified_at, state_since, base_id, shared_bytes)
      SELECT s.id, fileserver_id, state, version, checksum, checksum_key, in_sync,
             bytes, verified_at, state_since, base_id, shared_bytes
        FROM {ROWS $1 AS s (id BIGINT, original BIGINT)}
        JOIN replicas r ON r.repository_id = s.original",
];

/// The repositories that are copied.
pub(super) struct Originals {
    tiny: RepositoryId,
    fork: RepositoryId,
}

#[derive(Serialize)]
struct SeededRepository {
    id: RepositoryId,
    name: String,
    original: RepositoryId,
}

impl Originals {
    pub(super) async fn create(fleet: &LocalFleet, db: &Database) -> anyhow::Result<Self> {
        let directory = TempDir::new()?;
        let source = directory.path().join("source");
        create_repository(&source, 0)?;
        fleet.cli(["repo", "import", "--name", TINY, &source.to_string_lossy()])?;
        add_data(&source, TEMPLATE_SIZE)?;
        fleet.cli(["repo", "import", "--name", TEMPLATE, &source.to_string_lossy()])?;
        fleet.cli(["repo", "fork", TEMPLATE, FORK])?;

        let complete = r"/* seed::originals_are_complete */
            SELECT count(*) = 9 AND NOT EXISTS (SELECT 1 FROM due_records)
              FROM replicas
             WHERE in_sync";
        wait_until("the first replicas", async || Ok(read(db, complete).scalar().await?)).await?;
        let id = r"/* seed::id */
            SELECT id
              FROM repositories
             WHERE name = $1";
        Ok(Self {
            tiny: read(db, id).bind(TINY).scalar().await?,
            fork: read(db, id).bind(FORK).scalar().await?,
        })
    }

    /// Adds `count` repositories, with a replica in each of `roots`.
    pub(super) async fn multiply(
        &self,
        db: &Database,
        roots: &[PathBuf],
        count: u32,
    ) -> anyhow::Result<()> {
        let seeded: Vec<_> = (1..=count).map(|number| self.describe(number)).collect();
        for (number, rows) in seeded.chunks(ROWS_PER_STATEMENT).enumerate() {
            for sql in INSERTS {
                query(db, sql).bind(Json(rows)).execute().await?;
            }
            // The triggers would keep the plans that they made for tiny tables.
            if number.is_power_of_two() {
                maintain(db, "ANALYZE").await?;
            }
        }
        maintain(db, "VACUUM").await?;
        maintain(db, "ANALYZE").await?;
        in_parallel(roots, roots.len(), |root| {
            let layout = RootLayout::new(root);
            seeded.iter().try_for_each(|repository| repository.write(&layout))
        })?;
        Ok(())
    }

    fn describe(&self, number: u32) -> SeededRepository {
        let age = i64::from(number / BURST_SIZE) * BURST_STEP + i64::from(number) * ID_STEP;
        let is_fork = number.is_multiple_of(3) && number / 3 <= MAX_FORKS;
        SeededRepository {
            id: RepositoryId(self.tiny.0 - age),
            name: name(number),
            original: if is_fork { self.fork } else { self.tiny },
        }
    }
}

impl SeededRepository {
    fn write(&self, layout: &RootLayout) -> anyhow::Result<()> {
        let replica = layout.repository(self.id);
        copy_tree(&layout.repository(self.original), &replica)?;
        fs::write(layout.lock(self.id), "")?;

        let copy = |path: fn(&RootLayout, RepositoryId) -> PathBuf, changes: &[(&str, Value)]| {
            let text = fs::read(path(layout, self.original))?;
            let mut fields: Map<String, Value> = serde_json::from_slice(&text)?;
            // The checksum of an identity file is optional.
            fields.remove("crc32");
            fields.extend(changes.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
            fs::write(path(layout, self.id), serde_json::to_vec(&fields)?)
        };
        let identity = [("repository", json!(self.id)), ("name", json!(self.name))];
        copy(RootLayout::identity, &identity)?;
        copy(RootLayout::record, &identity)?;
        let digest = trued_agent::metadata_digest(&replica)?;
        Ok(copy(RootLayout::fingerprint_file, &[("expected", json!(digest))])?)
    }
}

/// Returns the name of a seeded repository. They are numbered from 1.
pub(super) fn name(number: u32) -> String {
    format!("burst-{}/seeded-{number}", number / BURST_SIZE)
}

/// Copies a directory. Files that are already shared get another link.
fn copy_tree(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        let target = to.join(entry.file_name());
        if metadata.is_dir() {
            copy_tree(&entry.path(), &target)?;
        } else if metadata.nlink() > 1 {
            fs::hard_link(entry.path(), target)?;
        } else {
            fs::write(target, fs::read(entry.path())?)?;
        }
    }
    Ok(())
}

/// Fails if the agents took the seeded replicas for damaged ones. Repairs would distort all
/// figures.
pub(super) async fn ensure_accepted(db: &Database) -> anyhow::Result<()> {
    let sql = r"/* seed::flagged */
        SELECT count(*)
          FROM inventory_drift";
    let flagged: i64 = read(db, sql).scalar().await?;
    ensure!(flagged == 0, "the agents have flagged {flagged} seeded replicas");
    Ok(())
}
