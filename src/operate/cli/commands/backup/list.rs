//! `trued backup list`.

use super::{History, Source};
use crate::args::GlobalArgs;
use crate::failure::Exit;
use crate::output;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use trued_backup::{BackupError, ListedPoint, PointId, RepositoryBackup};
use trued_model::id::RepositoryId;
use trued_model::{ByteSize, Timestamp};

/// Number of repositories that are read from the store at the same time.
const CONCURRENT_READS: usize = 16;

/// One backup point.
#[derive(Serialize)]
struct Row {
    fleet: String,
    repository_id: RepositoryId,
    /// The name at that point, or `None` if the manifest is unreadable.
    name: Option<String>,
    removed: bool,
    point: PointId,
    created_at: Timestamp,
    /// Stored bytes, without LFS objects.
    bytes: ByteSize,
    state: PointState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum PointState {
    Full,
    Incremental,
    Incomplete,
    Corrupt,
}

impl PointState {
    /// Returns the state of a point whose manifest, if it has one, is readable.
    fn of_intact(point: ListedPoint) -> Self {
        if !point.complete {
            Self::Incomplete
        } else if point.id.chain == point.id.created_at {
            Self::Full
        } else {
            Self::Incremental
        }
    }

    /// A point that is still being written has no manifest, which is not corruption.
    const fn of_unreadable(point: ListedPoint) -> Self {
        if point.complete { Self::Corrupt } else { Self::Incomplete }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Incremental => "incremental",
            Self::Incomplete => "incomplete",
            Self::Corrupt => "corrupt",
        }
    }
}

impl Row {
    fn new(history: &History, point: ListedPoint, name: Option<String>, state: PointState) -> Self {
        Self {
            fleet: history.backup.fleet.clone(),
            repository_id: history.backup.id,
            name,
            removed: history.removed,
            point: point.id,
            created_at: point.id.created_at,
            bytes: point.bytes,
            state,
        }
    }
}

/// Prints the newest point of each repository.
pub(super) async fn repositories(
    global: &GlobalArgs,
    source: &Source,
    limit: usize,
) -> anyhow::Result<Exit> {
    let mut rows = Vec::new();
    let mut total = 0;
    for fleet in &source.fleets {
        let ids = trued_backup::repositories(&source.store, fleet).await?;
        let remaining = limit.saturating_sub(total);
        total += ids.len();

        let read = |id| {
            History::read(RepositoryBackup::new(source.store.clone(), fleet, id), Timestamp::MAX)
        };
        let mut histories = stream::iter(ids).take(remaining).map(read).buffered(CONCURRENT_READS);
        while let Some(history) = histories.try_next().await? {
            let Some(history) = history else { continue };
            let newest = history.newest;
            let state = if history.corrupt {
                PointState::of_unreadable(newest)
            } else {
                PointState::of_intact(newest)
            };
            rows.push(Row::new(&history, newest, history.name.clone(), state));
        }
    }

    if total > limit {
        eprintln!("showing {limit} of {total} repositories; raise --limit to see more");
    }
    print(global, &rows)
}

/// Prints all points of the repositories that have had `name`.
pub(super) async fn points(
    global: &GlobalArgs,
    source: &Source,
    name: &str,
) -> anyhow::Result<Exit> {
    let mut rows = Vec::new();
    for history in source.find(name, Timestamp::MAX).await? {
        for &point in &history.points {
            let (name_at_point, state) = match history.backup.manifest(point.id).await {
                Ok(manifest) => (Some(manifest.info.name), PointState::of_intact(point)),
                Err(BackupError::Corrupt { .. }) => (None, PointState::of_unreadable(point)),
                Err(error) => return Err(error.into()),
            };
            rows.push(Row::new(&history, point, name_at_point, state));
        }
    }
    if rows.is_empty() {
        return Err(source.not_found(name).into());
    }
    print(global, &rows)
}

fn print(global: &GlobalArgs, rows: &[Row]) -> anyhow::Result<Exit> {
    let now = trued_runtime::clock::now();
    let cells = |row: &Row| {
        vec![
            row.fleet.clone(),
            row.repository_id.to_string(),
            row.name.clone().unwrap_or_else(|| "-".to_owned()),
            output::yes_no(row.removed).to_owned(),
            row.point.to_string(),
            output::format_timestamp(row.created_at, now),
            output::format_rounded_size(row.bytes),
            row.state.as_str().to_owned(),
        ]
    };
    output::print_value(global.output, &serde_json::json!({ "points": rows }), || {
        if rows.is_empty() {
            return "no backups".to_owned();
        }
        let columns = ["FLEET", "ID", "NAME", "REMOVED", "POINT", "TIME", "SIZE", "STATE"];
        output::table(&columns, rows.iter().map(cells))
    })?;

    let has_corruption = rows.iter().any(|row| row.state == PointState::Corrupt);
    Ok(if has_corruption { Exit::Failed } else { Exit::Done })
}
