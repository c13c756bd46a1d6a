//! Reads the rows that a simulation needs, as JSON, so that they can cross engines.

use sqlx::types::Json;
use sqlx::{SqlSafeStr as _, SqlStr};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::{ByteSize, Timestamp, published};

use super::SimulationDatabase;
use crate::engine::Pools;
use crate::engine::transaction::Tx;
use crate::error::SqlContext as _;
use crate::reconcile::programs::{self, Programs};
use crate::{Database, DatabaseError, Engine, Result};

/// Rows per table. A table with more is reported as cut.
const MAX_ROWS: usize = 100_000;
/// Tables that are large even in a small fleet, and that no simulated step reads.
const MAY_BE_CUT: [&str; 3] = ["lfs_missing_copies", "lfs_objects", "traffic"];
const MAX_BYTES: usize = 128 << 20;
/// Tables of which only the newest rows are copied.
const HISTORIES: [&str; 7] = [
    "attempt_history",
    "audit_log",
    "evaluations",
    "event_log",
    "finding_history",
    "webhook_events",
    "pushes",
];
const HISTORY_ROWS: i64 = 10_000;
/// Published tables that the copy derives.
const NOT_COPIED: [&str; 6] =
    ["candidates", "clock", "counters", "fileserver_bases", "steps", "usage_changes"];

/// One consistent state of the published tables.
#[derive(Debug)]
pub struct Snapshot {
    pub now: Timestamp,
    /// Tables that have more rows than a snapshot holds.
    pub cut: Vec<&'static str>,
    tables: Vec<TableRows>,
    /// Dispatch must know which are harmless.
    programs: Programs,
}

#[derive(Debug)]
struct TableRows {
    table: Table,
    /// An array of rows, each an array of values.
    json: String,
}

#[derive(Debug)]
struct Table {
    name: &'static str,
    columns: Vec<Column>,
}

#[derive(Debug, sqlx_macros::FromRow)]
struct Column {
    name: String,
    kind: String,
}

impl Column {
    fn is_binary(&self) -> bool {
        matches!(self.kind.as_str(), "BLOB" | "BYTEA")
    }

    fn to_json(&self, engine: Engine) -> String {
        let name = format!("\"{}\"", self.name);
        match engine {
            Engine::Sqlite if self.is_binary() => {
                format!("CASE WHEN {name} IS NOT NULL THEN hex({name}) END")
            }
            Engine::Postgres if self.is_binary() => format!("encode({name}, 'hex')"),
            _ if matches!(self.kind.as_str(), "TEXT" | "JSONB") => format!("CAST({name} AS TEXT)"),
            _ => name,
        }
    }
}

#[allow(clippy::disallowed_types, reason = "only the schema's names and numbers are inserted")]
impl Table {
    /// `sample` is a list of IDs.
    fn select(&self, engine: Engine, sample: Option<&str>) -> SqlStr {
        let name = self.name;
        let values: Vec<_> = self.columns.iter().map(|column| column.to_json(engine)).collect();
        let values = values.join(", ");
        let array = engine.sql("json_array", "json_build_array");
        let has_repository = self.columns.iter().any(|column| column.name == "repository_id");
        let is_sampled = match sample {
            Some(ids) if name == "repositories" => format!("id IN ({ids})"),
            Some(ids) if name == "owners" => {
                format!("owner IN (SELECT owner FROM repositories WHERE id IN ({ids}))")
            }
            Some(ids) if has_repository => format!("repository_id IN ({ids})"),
            _ => "TRUE".to_owned(),
        };
        let is_recent = if HISTORIES.contains(&name) {
            format!("id > (SELECT max(id) FROM {name}) - {HISTORY_ROWS}")
        } else if name == "backlog_history" {
            format!("minute > (SELECT max(minute) FROM {name}) - {HISTORY_ROWS} * 60000")
        } else if name == "fileserver_minutes" {
            // `disk_growth` reads only the first sample of each fileserver.
            format!(
                r"(fileserver_id, minute) IN (
                    SELECT f.id, (SELECT min(m.minute) FROM {name} m WHERE m.fileserver_id = f.id)
                      FROM fileservers f)"
            )
        } else {
            "TRUE".to_owned()
        };
        // No router would finish an open push, which would block its repository forever.
        let is_closed = if name == "pushes" { "state IN ('committed', 'aborted')" } else { "TRUE" };
        let order = if name == "traffic" { "ORDER BY minute DESC" } else { "" };
        // The view includes the pending changes.
        let source = if name == "owners" { "owner_usage" } else { name };
        let sql = format!(
            r"/* simulation::read_table, template */
              SELECT CAST({array}({values}) AS TEXT)
                FROM {source}
               WHERE {is_sampled} AND {is_recent} AND {is_closed}
               {order}
               LIMIT {MAX_ROWS}"
        );
        sqlx::AssertSqlSafe(sql).into_sql_str()
    }

    fn insert(&self) -> SqlStr {
        let name = self.name;
        let columns: Vec<_> =
            self.columns.iter().map(|column| format!("\"{}\"", column.name)).collect();
        let columns = columns.join(", ");
        let value = |(index, column): (usize, &Column)| {
            let function = if column.is_binary() { "unhex" } else { "" };
            format!("{function}(value->>{index})")
        };
        let values: Vec<_> = self.columns.iter().enumerate().map(value).collect();
        let values = values.join(", ");
        // Unless each row is stored as JSONB first, SQLite prints and parses it for every column.
        let sql = format!(
            r"/* simulation::write_table, template */
              INSERT OR REPLACE INTO {name} ({columns})
              WITH parsed (value) AS MATERIALIZED (
                SELECT jsonb(value)
                  FROM json_each($1)
              )
              SELECT {values}
                FROM parsed"
        );
        sqlx::AssertSqlSafe(sql).into_sql_str()
    }
}

impl Snapshot {
    /// Reads `live` in one read-only transaction. `sample` limits the repositories, and `layout`
    /// tells which columns there are.
    pub async fn read(
        live: &Database,
        layout: &SimulationDatabase,
        sample: Option<&[RepositoryId]>,
    ) -> Result<Self> {
        let mut names: Vec<_> = published::names().collect();
        names.retain(|name| !NOT_COPIED.contains(name));
        // The triggers on `replicas` count them by repository and rack, so those must exist.
        // Those on `lfs_objects` must find no repository, whose total is copied.
        names.sort_by_key(|name| (*name == "replicas", *name == "repositories"));
        Self::read_tables(live, layout, sample, &names).await
    }

    pub(super) async fn read_tables(
        live: &Database,
        layout: &SimulationDatabase,
        sample: Option<&[RepositoryId]>,
        names: &[&'static str],
    ) -> Result<Self> {
        let tables = tables(layout.database(), names).await?;
        let sample = sample.map(|ids| {
            let ids: Vec<_> = ids.iter().map(|id| id.0.to_string()).collect();
            if ids.is_empty() { "NULL".to_owned() } else { ids.join(", ") }
        });
        let programs = programs::all(live).await?;
        let mut tx = begin_read_only(live).await?;
        let now = tx.now().await?;
        let mut snapshot = Self { now, cut: Vec::new(), tables: Vec::new(), programs };
        let mut bytes = 0;
        for table in tables {
            let sql = table.select(live.engine(), sample.as_deref());
            let rows: Vec<String> = tx.query(sql).uncached().scalars().await?;
            if rows.len() == MAX_ROWS && !MAY_BE_CUT.contains(&table.name) {
                snapshot.cut.push(table.name);
            }
            let json = format!("[{}]", rows.join(","));
            bytes += json.len();
            if bytes > MAX_BYTES {
                let message = format!("the copy exceeds {} MiB", MAX_BYTES >> 20);
                return Err(DatabaseError::Rejected(message));
            }
            snapshot.tables.push(TableRows { table, json });
        }
        tx.commit().await?;
        Ok(snapshot)
    }

    pub(super) async fn write(&self, tx: &mut Tx) -> Result<()> {
        for TableRows { table, json } in self.tables.iter().filter(|rows| rows.json != "[]") {
            let query = tx.query(table.insert()).bind(json.as_str());
            query.execute().await?;
        }
        // The real components are private, so one worker stands in for all.
        let sql = r"/* simulation::add_worker, simulation */
            INSERT OR REPLACE INTO components (id, role, name, public_key, created_at, programs)
            VALUES ('', 'worker', '', zeroblob(32), 0, $1)";
        tx.query(sql).bind(Json(&self.programs)).execute().await?;
        // The copied owners already include these repositories, and those outside a sample.
        let sql = r"/* simulation::delete_usage_changes, simulation */
            DELETE FROM usage_changes";
        tx.query(sql).execute().await?;
        Ok(())
    }
}

async fn begin_read_only(db: &Database) -> Result<Tx> {
    match db.pools() {
        Pools::Sqlite(file) => file.read.begin().await.map(|begun| Tx::Sqlite(begun, None)),
        Pools::Postgres(server) => {
            let handle = server.pool_handle();
            let begun = handle.begin("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY").await;
            begun.map(|transaction| Tx::Postgres(transaction, handle, None))
        }
    }
    .sql_context("beginning a transaction")
}

/// Lists these tables without their derived columns. Views have no columns here.
async fn tables(scratch: &Database, names: &[&'static str]) -> Result<Vec<Table>> {
    let sql = r"/* simulation::columns, simulation */
        SELECT c.name, upper(c.type) AS kind
          FROM sqlite_schema s, pragma_table_info(s.name) c
         WHERE s.type = 'table'
           AND s.name = $1
           AND NOT (s.name = 'owners' AND c.name = 'last_day_bytes')
           AND NOT (s.name = 'repositories'
                    AND c.name IN ('replica_count', 'rack_count', 'uneven_from'))";
    let mut tables = Vec::new();
    for &name in names {
        let query = scratch.read(sql).bind(name);
        let columns: Vec<Column> = query.fetch_all().await?;
        if !columns.is_empty() {
            tables.push(Table { name, columns });
        }
    }
    Ok(tables)
}

/// Returns about `wanted` in every `of` repositories, with their sizes. Each has the same chance,
/// however the IDs are distributed.
///
/// With `on`, they have a replica on that fileserver, whose index entries are read. A hash of the
/// ID decides, so a repository is returned for all of its fileservers or for none. Without `on`,
/// PostgreSQL reads only the pages that it returns.
pub async fn random_repositories(
    db: &Database,
    on: Option<FileserverId>,
    wanted: u64,
    of: u64,
) -> Result<Vec<(RepositoryId, ByteSize)>> {
    // The multiplier is the golden section of this prime.
    const HASHES: u64 = 2_147_483_647;
    let below = (HASHES * wanted.min(of) / of.max(1)).cast_signed();
    let query = match on {
        None => db
            .read(
                r"/* simulation::random_repositories */
                  SELECT id,
                         bytes + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                            WHERE l.repository_id = p.id), 0)
                    FROM repositories p
                  {postgres: TABLESAMPLE SYSTEM (CAST($1 AS BIGINT) / 21474836.47) REPEATABLE (0)}
                  {sqlite: WHERE id % 2147483647 * 1327217885 % 2147483647 < $1}",
            )
            .bind(below),
        Some(fileserver) => db
            .read(
                r"/* simulation::random_replicas */
                  SELECT r.repository_id,
                         (SELECT p.bytes FROM repositories p WHERE p.id = r.repository_id)
                           + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                        WHERE l.repository_id = r.repository_id), 0)
                    FROM replicas r
                   WHERE r.fileserver_id = $2
                     AND r.repository_id % 2147483647 * 1327217885 % 2147483647 < $1",
            )
            .bind(below)
            .bind(fileserver),
    };
    query.fetch_all().await
}
