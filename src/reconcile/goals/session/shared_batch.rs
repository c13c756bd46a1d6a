//! Evaluates a goal whose batch is shared among fileservers.
//!
//! Each online fileserver gets an equal share of the batch for its first rows. Unused shares go to
//! the fileservers that have more. Ordering all rows together would let one slow, failing or
//! recently offline fileserver fill the whole batch.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashSet};

use trued_model::Timestamp;
use trued_model::id::FileserverId;

use super::RowBatcher;
use super::statement::{MAX_FLEET_ROWS, Page, Row, Snapshot, Statement, Table};
use crate::Goal;
use crate::file::{Batch, SortKey};

/// Maximum number of times that the rest of the batch is divided.
const MAX_ROUNDS: usize = 4;

/// Sends the goal's batch to `rows`. Returns whether `rows` reached its limit.
pub async fn evaluate<S: Snapshot>(
    snapshot: &mut S,
    batch: &Batch,
    now: Timestamp,
    rows: &mut RowBatcher<'_>,
) -> Result<bool, S::Error> {
    let goal = rows.goal;
    let query = Statement::written(goal, now)?;
    let mut pending = online_fileservers(snapshot, goal).await?;
    let mut remaining = batch.size;
    let mut offset = 0;
    let mut earlier = HashSet::new();
    for _ in 0..MAX_ROUNDS {
        let fileserver_count = u32::try_from(pending.len()).unwrap_or(u32::MAX);
        let Some(share) = remaining.checked_div(fileserver_count) else { break };
        // The first round runs even if the batch has less than one row per fileserver.
        if share == 0 && offset > 0 {
            break;
        }

        let page = Page { offset, limit: share.max(1) };
        let mut tables = Vec::new();
        for statement in query.shares(batch, &pending, page, S::ENGINE) {
            tables.push(snapshot.read(goal, &statement, usize::MAX).await?);
        }
        let mut found: Vec<Row<'_>> = tables.iter().flat_map(Table::rows).collect();
        if share == 0 {
            // The batch is smaller than the number of fileservers.
            found.sort_by(|left, right| compare(batch, *left, *right));
            found.truncate(remaining as usize);
        }

        let mut counts: BTreeMap<Option<i64>, u32> = BTreeMap::new();
        let mut subjects = Vec::with_capacity(found.len());
        for row in found {
            let fileserver = row.integer("fileserver_id");
            let subject = (row.integer("repository_id"), fileserver);
            *counts.entry(fileserver).or_default() += 1;
            // Rows that tie in the batch order may appear on two pages.
            if earlier.contains(&subject) {
                continue;
            }
            if rows.is_full() {
                return Ok(true);
            }
            subjects.push(subject);
            remaining = remaining.saturating_sub(1);
            rows.push_row(row.cells()).await?;
        }

        earlier.extend(subjects);
        // Only a fileserver that filled its page can have more rows.
        pending.retain(|id| counts.get(&Some(id.0)) == Some(&page.limit));
        offset += page.limit;
    }
    Ok(false)
}

async fn online_fileservers<S: Snapshot>(
    snapshot: &mut S,
    goal: &Goal,
) -> Result<Vec<FileserverId>, S::Error> {
    let statement = Statement::internal(
        r"SELECT id
            FROM fileservers
           WHERE health = 'online'
           ORDER BY id",
        Vec::new(),
    );
    let table = snapshot.read(goal, &statement, MAX_FLEET_ROWS).await?;
    Ok(table.rows().filter_map(|row| row.integer("id")).map(FileserverId).collect())
}

/// Compares two rows by the numeric columns of the batch order.
fn compare(batch: &Batch, left: Row<'_>, right: Row<'_>) -> Ordering {
    let by_column = |SortKey { column, descending }: &SortKey| {
        let order = left.get(column).as_f64().partial_cmp(&right.get(column).as_f64());
        order.map_or(Ordering::Equal, |order| if *descending { order.reverse() } else { order })
    };
    batch.order.iter().map(by_column).fold(Ordering::Equal, Ordering::then)
}
