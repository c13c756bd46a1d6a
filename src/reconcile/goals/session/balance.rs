//! Evaluates a balance goal: converts its pool of disks into one violation per replica to move.
//!
//! This module reads the inputs, and [`trued_planner::balance`] selects the moves. The cost does
//! not depend on the number of repositories, because only a sample of each overfull disk is read.

#![allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "utilizations are approximate, and float casts saturate"
)]

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use serde_json::Map;
use trued_model::finding::{AssignmentHints, Subject, Violation};
use trued_model::goal::SubjectKind;
use trued_model::id::{FileserverId, RackId, RepositoryId};
use trued_model::{ByteSize, Millis, Timestamp};
use trued_planner::balance::{Disk, MovableReplica, Pool};

use super::statement::{MAX_FLEET_ROWS, Row, Snapshot, Statement, parse_id_list};
use super::{GoalError, RowBatcher, placement};
use crate::Goal;
use crate::contract::{self, ContractError};
use crate::sqlstate::VALUE;
use crate::value::ParamValue::{Integer, Text};
use screen::MoveScreen;

mod screen;

/// Replicas sampled per overfull disk.
const SAMPLE_SIZE: usize = 1_000;

/// Time after which the sample moves to other repositories, in case none of it can move.
const SAMPLE_PERIOD: Duration = Duration::from_hours(1);

/// Fractional part of the golden ratio, whose multiples spread evenly between 0 and 1.
const GOLDEN_RATIO_FRACTION: f64 = 0.618_033_988_75;

/// Basis points in a full disk, the unit of [`AssignmentHints::utilization_limit`].
const BASIS_POINTS: f64 = 10_000.0;

/// The goal's row for one disk.
#[derive(Debug, Clone, Copy)]
struct Member {
    id: FileserverId,
    overfull: bool,
    priority: i32,
    tolerance: f64,
    cooldown: Duration,
}

/// Sends the moves in progress and the next ones to `rows`. Returns whether `rows` reached its
/// limit.
pub async fn evaluate<S: Snapshot>(
    snapshot: &mut S,
    now: Timestamp,
    rows: &mut RowBatcher<'_>,
) -> Result<bool, S::Error> {
    let goal = rows.goal;
    let result = snapshot.read(goal, &Statement::written(goal, now)?, MAX_FLEET_ROWS).await?;
    let mut members = BTreeMap::new();
    for (number, row) in (1..).zip(result.rows()) {
        let member = parse_member(goal, number, row)?;
        let id = member.id;
        if members.insert(id, member).is_some() {
            let message = format!("row {number}: fileserver {id} was already returned");
            let hint = "return each fileserver once";
            return Err(invalid_value(goal, "fileserver_id", &message, hint).into());
        }
    }

    let mut violations = moves_in_progress(snapshot, goal).await?;
    if members.values().any(|member| member.overfull) {
        violations.extend(next_moves(snapshot, rows, &members, now).await?);
    }
    for violation in violations {
        if rows.is_full() {
            return Ok(true);
        }
        rows.push_violation(violation).await?;
    }
    Ok(false)
}

fn invalid_value(goal: &Goal, column: &str, problem: &str, hint: &str) -> GoalError {
    GoalError::contract(goal, ContractError::new(problem, VALUE, hint, Some(column)))
}

fn parse_member(goal: &Goal, number: u64, row: Row<'_>) -> Result<Member, GoalError> {
    let parsed = contract::parse_row(SubjectKind::Fileserver, number, row.cells())
        .map_err(|error| GoalError::contract(goal, error))?;
    let tolerance = row.get("tolerance").as_f64().filter(|value| *value > 0.0 && *value <= 1.0);
    let (Some(id), Some(tolerance)) = (parsed.subject.fileserver(), tolerance) else {
        let message = format!("row {number}: column \"tolerance\" is not above 0 and at most 1");
        let hint = "use a percentage parameter such as 7%";
        return Err(invalid_value(goal, "tolerance", &message, hint));
    };
    let overfull = row.is_true("overfull");
    // A negative cooldown means none.
    let cooldown = Millis(row.integer("cooldown").unwrap_or(0)).to_duration();
    Ok(Member { id, overfull, priority: parsed.priority, tolerance, cooldown })
}

/// Returns the findings that have a live attempt. Closing them would cancel their transfers.
async fn moves_in_progress<S: Snapshot>(
    snapshot: &mut S,
    goal: &Goal,
) -> Result<Vec<Violation>, S::Error> {
    let statement = Statement::internal(
        r"SELECT n.repository_id, n.fileserver_id, n.priority, n.reason,
                 CAST(n.hints AS TEXT) AS hints
            FROM findings n
           WHERE n.id IN (SELECT finding_id FROM attempts WHERE goal = $1)",
        vec![Text(goal.name.clone())],
    );
    let violation = |row: Row<'_>| {
        let repository = row.integer("repository_id")?;
        let fileserver = row.integer("fileserver_id")?;
        Some(Violation {
            subject: Subject::Replica(RepositoryId(repository), FileserverId(fileserver)),
            priority: row.integer("priority")?.try_into().ok()?,
            reason: row.get("reason").as_str().map(str::to_owned),
            hints: serde_json::from_str(row.get("hints").as_str()?).ok()?,
            evidence: Map::new(),
        })
    };
    let table = snapshot.read(goal, &statement, MAX_FLEET_ROWS).await?;
    Ok(table.rows().filter_map(violation).collect())
}

async fn next_moves<S: Snapshot>(
    snapshot: &mut S,
    rows: &RowBatcher<'_>,
    members: &BTreeMap<FileserverId, Member>,
    now: Timestamp,
) -> Result<Vec<Violation>, S::Error> {
    let goal = rows.goal;
    let LoadedPool { pool, repository_ids } = load_pool(snapshot, goal, members).await?;
    let start = sample_start(&repository_ids, now);
    let mut violations = Vec::new();
    let (relational_rules, row_rules): (Vec<&Goal>, Vec<&Goal>) =
        rows.sink.placement_rules.iter().map(Arc::as_ref).partition(|rule| rule.is_relational());
    let sources = pool.sources();
    // Half of the evaluation's time is left for everything else.
    let time_per_source = goal.timeout / 2 / sources.len().max(1) as u32;
    for source in sources {
        let id = source.disk.id;
        let Some(member) = members.get(&id) else { continue };
        let moved_before = now - member.cooldown;
        let mut replicas = sample(snapshot, goal, id, start, moved_before).await?;
        let ids: Vec<_> = replicas.iter().map(|replica| replica.repository_id).collect();
        for rule in &row_rules {
            let mut forbidden = placement::forbidden(snapshot, rule, &ids, now).await?;
            for replica in &mut replicas {
                replica
                    .forbidden
                    .extend(forbidden.remove(&replica.repository_id).unwrap_or_default());
            }
        }

        let reason = format!(
            "{:.0}% full{}; the emptiest disk is at {:.0}%",
            100.0 * source.disk.utilization(),
            if source.disk.inodes_are_scarcer() { " (inodes)" } else { "" },
            100.0 * pool.min_utilization()
        );
        // Rounded up, so that the dispatcher accepts every destination that is listed.
        let limit = ((BASIS_POINTS * source.destination_limit) as u32).saturating_add(1);
        let screen = MoveScreen { rules: &relational_rules, pool: &pool, source: &source, now };
        for planned in screen.plan_moves(snapshot, replicas, time_per_source).await? {
            violations.push(Violation {
                subject: Subject::Replica(planned.repository_id, id),
                priority: member.priority,
                reason: Some(reason.clone()),
                hints: AssignmentHints {
                    bytes: Some(planned.bytes),
                    destination_ids: planned.destinations,
                    utilization_limit: Some(limit),
                    ..AssignmentHints::default()
                },
                evidence: Map::new(),
            });
        }
    }
    Ok(violations)
}

/// Returns the repository ID at which this period's sample starts. IDs begin far above zero.
fn sample_start(ids: &RangeInclusive<i64>, now: Timestamp) -> i64 {
    let period = now.as_millis() / Millis::from(SAMPLE_PERIOD).0;
    let fraction = (period as f64 * GOLDEN_RATIO_FRACTION).fract();
    ids.start() + (fraction * (ids.end() - ids.start()) as f64) as i64
}

struct LoadedPool {
    pool: Pool,
    /// From the lowest to the highest ID in the fleet.
    repository_ids: RangeInclusive<i64>,
}

async fn load_pool<S: Snapshot>(
    snapshot: &mut S,
    goal: &Goal,
    members: &BTreeMap<FileserverId, Member>,
) -> Result<LoadedPool, S::Error> {
    let statement = Statement::internal(
        r"SELECT u.fileserver_id, u.rack_id, u.zone, u.capacity, u.utilization, u.accepts_replicas,
                 u.byte_utilization, u.inode_utilization, u.inodes_total,
                 (SELECT min(id) FROM repositories) AS min_id,
                 (SELECT max(id) FROM repositories) AS max_id,
                 (SELECT CAST(sum(value) AS BIGINT)
                    FROM counters
                   WHERE name = 'repositories') AS repositories,
                 (SELECT CAST(sum(value) AS BIGINT)
                    FROM counters
                   WHERE name = 'replicas') AS replicas
            FROM fileserver_status u
           WHERE u.counts_for_replication
           ORDER BY u.fileserver_id",
        Vec::new(),
    );
    let table = snapshot.read(goal, &statement, MAX_FLEET_ROWS).await?;

    let mut pool = Pool::default();
    let mut used_bytes = 0.0;
    for row in table.rows() {
        let number = |name| row.integer(name).unwrap_or(0);
        let id = FileserverId(number("fileserver_id"));
        let rack_id = RackId(number("rack_id"));
        pool.racks.insert(id, rack_id);
        if let Some(zone) = row.get("zone").as_str() {
            pool.zones.insert(rack_id, zone.to_owned());
        }
        // NULL before the first heartbeat.
        let Some(utilization) = row.get("utilization").as_f64() else { continue };
        let capacity = ByteSize::from_i64(number("capacity"));
        let accepts_replicas = row.is_true("accepts_replicas");
        used_bytes += utilization * capacity.as_u64() as f64;
        if let Some(&Member { overfull, tolerance, .. }) = members.get(&id) {
            pool.tolerance = pool.tolerance.max(tolerance);
            pool.disks.push(Disk {
                id,
                rack_id,
                capacity,
                byte_utilization: row.get("byte_utilization").as_f64().unwrap_or(0.0),
                inode_utilization: row.get("inode_utilization").as_f64().unwrap_or(0.0),
                inodes: number("inodes_total"),
                accepts_replicas,
                overfull,
            });
        }
    }

    // Every row repeats the fleet-wide values.
    let total = |name| table.rows().next().and_then(|row| row.integer(name)).unwrap_or(0);
    pool.dataset_bytes =
        used_bytes * total("repositories") as f64 / total("replicas").max(1) as f64;
    Ok(LoadedPool { pool, repository_ids: total("min_id")..=total("max_id") })
}

/// Returns the movable replicas among [`SAMPLE_SIZE`] of a fileserver's, starting at repository
/// `start` and wrapping around.
async fn sample<S: Snapshot>(
    snapshot: &mut S,
    goal: &Goal,
    fileserver: FileserverId,
    start: i64,
    moved_before: Timestamp,
) -> Result<Vec<MovableReplica>, S::Error> {
    let mut replicas = Vec::new();
    let mut remaining = SAMPLE_SIZE;
    for (from, until) in [(start, i64::MAX), (0, start)] {
        // Subqueries instead of joins keep this to index lookups, whatever the statistics say.
        // `+ 0` keeps the engines from using the indexes on those columns.
        let text = format!(
            r"SELECT w.repository_id,
                     (SELECT p.bytes + COALESCE((SELECT l.bytes FROM lfs_sizes l
                                                  WHERE l.repository_id = p.id), 0)
                        FROM repositories p
                       WHERE p.id = w.repository_id
                         AND p.removed_at IS NULL
                         AND p.replica_count = p.replication_factor
                         AND p.replica_count = (
                               SELECT count(*)
                                 FROM replicas o
                                WHERE o.repository_id = p.id
                                  AND o.state = 'live'
                                  AND o.in_sync)
                         AND p.id NOT IN (SELECT repository_id
                                            FROM attempts
                                           WHERE goal = $4
                                             AND repository_id IS NOT NULL)
                         AND COALESCE((SELECT max(h.finished_at + 0)
                                         FROM attempt_history h
                                        WHERE h.repository_id = p.id
                                          AND h.destination_id + 0 = $1
                                          AND h.step IN (SELECT name
                                                           FROM steps
                                                          WHERE adds_replica AND drops_replica)
                                          AND h.outcome = 'succeeded'),
                                      $5) <= $5) AS bytes,
                     (SELECT string_agg(CAST(o.fileserver_id AS TEXT), ',')
                        FROM replicas o
                       WHERE o.repository_id = w.repository_id) AS fileservers,
                     w.shared_bytes,
                     (SELECT b.links
                        FROM fileserver_bases b
                       WHERE b.base_id = w.base_id
                         AND b.fileserver_id = $1) AS links,
                     (SELECT string_agg(CAST(b.fileserver_id AS TEXT), ',')
                        FROM fileserver_bases b
                       WHERE b.base_id = w.base_id) AS base_holders
                FROM (SELECT repository_id, base_id, shared_bytes
                        FROM replicas
                       WHERE fileserver_id = $1
                         AND repository_id >= $2
                         AND repository_id < $3
                       ORDER BY repository_id
                       LIMIT {remaining}) AS w"
        );

        let name = Text(goal.name.clone());
        let values = vec![
            Integer(fileserver.0),
            Integer(from),
            Integer(until),
            name,
            Integer(moved_before.as_millis()),
        ];
        let table = snapshot.read(goal, &Statement::internal(text, values), remaining).await?;
        replicas.extend(table.rows().filter_map(|row| {
            Some(MovableReplica {
                repository_id: RepositoryId(row.integer("repository_id")?),
                // NULL for a replica that must not move, which is skipped.
                bytes: ByteSize::from_i64(row.integer("bytes")?),
                fileservers: parse_id_list(row.get("fileservers")).collect(),
                shared_bytes: ByteSize::from_i64(row.integer("shared_bytes")?),
                links: row.integer("links").unwrap_or(0),
                base_holders: parse_id_list(row.get("base_holders")).collect(),
                ..MovableReplica::default()
            })
        }));
        remaining -= table.len();
        if remaining == 0 {
            break;
        }
    }
    Ok(replicas)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_cover_ids_that_begin_far_above_zero() {
        let first = 60_000_000_000;
        let tenth = |period: u32| {
            (sample_start(&(first..=first + 1_000), Timestamp::EPOCH + SAMPLE_PERIOD * period)
                - first)
                / 100
        };
        let tenths: std::collections::BTreeSet<_> = (0..24).map(tenth).collect();
        assert_eq!(tenths, (0..10).collect());
    }
}
