//! Shows a relational rule the fleet as it would be after some steps.

use std::collections::BTreeSet;

use trued_model::Timestamp;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::placement::Shift;

use super::ForbiddenPlacements;
use crate::file::RuleShape;
use crate::session::statement::{MAX_FLEET_ROWS, Snapshot, Statement, id_list};
use crate::value::ParamValue;
use crate::{Goal, SqlEngine};

/// Forks that stand for all those of a repository, and likewise names in a rule.
const MAX_PARTNERS: usize = 32;

/// A question to a relational rule: what would it report about `repository` after `shifts`?
#[derive(Debug, Clone, Copy)]
pub struct Trial<'a> {
    pub repository: RepositoryId,
    /// May include steps that have finished meanwhile.
    pub shifts: &'a [Shift],
    /// Whether the rows of its forks, and of the repositories that the rule names, count too. If
    /// they followed a move for balance, they could overfill the new disk, and all would move back.
    pub counts_partners: bool,
}

/// The answer to a [`Trial`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Misplaced {
    own: BTreeSet<FileserverId>,
    /// The misplaced replicas of the other repositories that were examined.
    others: usize,
}

impl Misplaced {
    pub(in crate::session) fn new(repository: RepositoryId, mut rows: ForbiddenPlacements) -> Self {
        let own = rows.remove(&repository).unwrap_or_default();
        Self { own, others: rows.values().map(BTreeSet::len).sum() }
    }

    /// Returns how many of the repository's replicas are misplaced.
    pub fn count(&self) -> usize {
        self.own.len()
    }

    pub fn includes(&self, fileserver: Option<FileserverId>) -> bool {
        fileserver.is_some_and(|id| self.own.contains(&id))
    }

    pub fn exceeds(&self, before: &Self) -> bool {
        self.count() > before.count() || self.others > before.others
    }
}

impl Trial<'_> {
    /// Runs the rule in an open transaction.
    pub(in crate::session) async fn rows<S: Snapshot>(
        self,
        snapshot: &mut S,
        rule: &Goal,
        now: Timestamp,
    ) -> Result<ForbiddenPlacements, S::Error> {
        let mut ids = vec![self.repository.0];
        if self.counts_partners {
            for statement in partners(rule, self.repository, S::ENGINE) {
                let found = snapshot.read(rule, &statement, MAX_PARTNERS).await?;
                ids.extend(found.rows().filter_map(|row| row.integer("id")));
            }
        }
        let filter = if rule.shape == RuleShape::PerFileserver {
            // A newcomer must not displace others. Such a query reads all rows in any case.
            format!("ORDER BY repository_id <> {} LIMIT {MAX_FLEET_ROWS}", self.repository.0)
        } else {
            format!("WHERE repository_id IN ({})", id_list(ids.into_iter()))
        };
        let statement = Statement::written(rule, now)?
            .replace_view("placements", &placements("repositories", self.shifts, S::ENGINE))
            .wrap(
                r"SELECT CAST(repository_id AS BIGINT) AS repository,
                         CAST(fileserver_id AS BIGINT) AS fileserver
                    FROM",
                &filter,
            );
        let mut rows = ForbiddenPlacements::new();
        for row in snapshot.read(rule, &statement, MAX_FLEET_ROWS).await?.rows() {
            if let Some((id, on)) = row.integer("repository").zip(row.integer("fileserver")) {
                rows.entry(RepositoryId(id)).or_default().insert(FileserverId(on));
            }
        }
        Ok(rows)
    }
}

/// Returns the statements that list the repositories that the rule may tie to this one.
fn partners(rule: &Goal, repository: RepositoryId, engine: SqlEngine) -> Vec<Statement> {
    let mut statements = Vec::new();
    if rule.reads("parent_id") {
        let text = format!(
            r"SELECT id
                FROM repositories
               WHERE parent_id = $1
                 AND removed_at IS NULL
               ORDER BY parent_id, id
               LIMIT {MAX_PARTNERS}"
        );
        statements.push(Statement::internal(text, vec![ParamValue::Integer(repository.0)]));
    }
    let names = rule.constants(engine).into_iter().take(MAX_PARTNERS);
    let names: Vec<_> = names.map(|name| ParamValue::Text(name.to_owned())).collect();
    if !names.is_empty() {
        let placeholders: Vec<_> = (1..=names.len()).map(|number| format!("${number}")).collect();
        let text = format!(
            r"SELECT id
                FROM repositories
               WHERE name IN ({})",
            placeholders.join(", ")
        );
        statements.push(Statement::internal(text, names));
    }
    statements
}

/// Returns the columns of `placements` for each of `repositories` on every fileserver, which are
/// called `p` and `f`.
pub(super) fn everywhere(repositories: &str) -> String {
    format!(
        r"SELECT p.id AS repository_id, p.name AS repository, p.owner, p.parent_id, p.bytes,
                 p.replication_factor, f.id AS fileserver_id, f.name AS fileserver, k.name AS rack,
                 k.zone, p.created_at, p.last_pushed_at, p.last_read_at, p.last_used_at
            FROM {repositories} AS p
            JOIN fileservers f ON TRUE
            JOIN racks k ON k.id = f.rack_id"
    )
}

/// Returns the definition of `placements` after `shifts`.
///
/// A self-join must still find a repository's rows by index, which rules out a union with the real
/// view. PostgreSQL pushes a join condition only into a union of plain tables and subqueries, which
/// `OFFSET 0` preserves. SQLite pushes it into no union below an aggregate.
pub(super) fn placements(repositories: &str, shifts: &[Shift], engine: SqlEngine) -> String {
    let ends = |end: fn(&Shift) -> Option<FileserverId>| -> BTreeSet<_> {
        shifts.iter().filter_map(|shift| Some((shift.repository, end(shift)?))).collect()
    };
    let added = ends(|shift| shift.to);
    let changed = pairs(&(&added | &ends(|shift| shift.from)), engine);
    let added = pairs(&added, engine);
    let everywhere = everywhere(repositories);
    match engine {
        SqlEngine::Postgres => format!(
            r"{everywhere}
                JOIN (SELECT repository_id, fileserver_id, CAST(state AS TEXT) AS state
                        FROM replicas
                       UNION ALL
                      SELECT *, CAST('added' AS TEXT)
                        FROM ({added} OFFSET 0) AS added) AS r
                  ON r.repository_id = p.id AND r.fileserver_id = f.id
               WHERE p.removed_at IS NULL
                 AND f.counts_for_replication
                 AND (r.state = 'added'
                      OR (r.state = 'live'
                          AND (r.repository_id, r.fileserver_id) NOT IN ({changed})))"
        ),
        SqlEngine::Sqlite => format!(
            r"{everywhere}
               WHERE p.removed_at IS NULL
                 AND f.counts_for_replication
                 AND CASE WHEN (p.id, f.id) IN ({added}) THEN TRUE
                          WHEN (p.id, f.id) IN ({changed}) THEN FALSE
                          ELSE (SELECT r.state
                                  FROM replicas r
                                 WHERE r.repository_id = p.id AND r.fileserver_id = f.id) = 'live'
                     END"
        ),
    }
}

/// Returns a query for the pairs. Arrays parse faster than `VALUES`, and may be empty.
fn pairs(pairs: &BTreeSet<(RepositoryId, FileserverId)>, engine: SqlEngine) -> String {
    match engine {
        SqlEngine::Postgres => format!(
            r"SELECT *
                FROM unnest(CAST('{{{}}}' AS BIGINT[]), CAST('{{{}}}' AS BIGINT[]))
                     AS pairs (repository_id, fileserver_id)",
            id_list(pairs.iter().map(|(repository, _)| repository.0)),
            id_list(pairs.iter().map(|(_, fileserver)| fileserver.0)),
        ),
        SqlEngine::Sqlite => {
            let rows: Vec<_> =
                pairs.iter().map(|(id, on)| format!("[{},{}]", id.0, on.0)).collect();
            format!(
                r"SELECT value ->> 0, value ->> 1
                    FROM json_each('[{}]')",
                rows.join(",")
            )
        }
    }
}
