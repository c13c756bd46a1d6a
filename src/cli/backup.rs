//! `trued backup`. Listing and restoring read the backup store directly, so they need nothing from
//! the fleet that wrote it.

mod list;
mod restore;

use trued_api_types::{BackupRequest, ChangeResponse};
use trued_backup::{BackupError, ListedPoint, RepositoryBackup};
use trued_model::Timestamp;
use trued_object_store::Store;

use super::args::{BackupCommand, BackupSourceArgs, BackupSubcommand, GlobalArgs};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::{output, settings};

/// Runs `trued backup`.
///
/// # Errors
/// Fails if the store or the API is unreachable, or the arguments select no backup.
pub async fn run(global: &GlobalArgs, args: BackupCommand) -> anyhow::Result<Exit> {
    match args.verb {
        BackupSubcommand::Now { name, full, change } => {
            let request = BackupRequest { full, reason: change.reason, dry_run: change.dry_run };
            let response: ChangeResponse =
                ApiClient::new(global)?.post(&["repositories", &name, "backup"], &request).await?;
            output::print_value(global.output, &response, || response.message.clone())?;
            Ok(Exit::Done)
        }
        BackupSubcommand::List { name: Some(name), source, .. } => {
            list::points(global, &Source::open(global, &source).await?, &name).await
        }
        BackupSubcommand::List { name: None, source, limit } => {
            list::repositories(global, &Source::open(global, &source).await?, limit).await
        }
        BackupSubcommand::Restore(args) => Box::pin(restore::run(global, &args)).await,
    }
}

/// A backup store and the fleets to read from it.
struct Source {
    store: Store,
    fleets: Vec<String>,
}

impl Source {
    async fn open(global: &GlobalArgs, args: &BackupSourceArgs) -> anyhow::Result<Self> {
        let (_, config) =
            settings::with_flags(global, &[("--from", "backup.url", args.from.clone())])?;
        let store = trued_server::stores::backup_store(&config)?.ok_or_else(|| {
            CliError::usage("no backup store is configured").hint("pass --from or set backup.url")
        })?;
        let mut fleets = trued_backup::fleets(&store).await?;
        if let Some(fleet) = &args.fleet {
            if !fleets.contains(fleet) {
                let message = format!("{} has no backups of fleet {fleet}", store.url());
                return Err(CliError::usage(message).hint(LIST_HINT).into());
            }
            fleets = vec![fleet.clone()];
        }
        Ok(Self { store, fleets })
    }

    /// Returns the repositories that have had `name` and have a point at or before `until`.
    async fn find(&self, name: &str, until: Timestamp) -> Result<Vec<History>, BackupError> {
        let mut found = Vec::new();
        for backup in trued_backup::find(&self.store, name).await? {
            if self.fleets.contains(&backup.fleet) {
                found.extend(History::read(backup, until).await?);
            }
        }
        Ok(found)
    }

    fn not_found(&self, what: &str) -> CliError {
        CliError::usage(format!("{} has no matching backup of {what}", self.store.url()))
            .hint(LIST_HINT)
    }
}

const LIST_HINT: &str = "`trued backup list [NAME]` shows the fleets, repositories and points";

/// A repository's backups up to some time.
struct History {
    backup: RepositoryBackup,
    /// Oldest first.
    points: Vec<ListedPoint>,
    /// The last of `points`.
    newest: ListedPoint,
    /// The name in the newest readable manifest.
    name: Option<String>,
    /// Whether a newer manifest than that one is corrupt.
    corrupt: bool,
    /// Whether the repository is removed now.
    removed: bool,
}

impl History {
    /// Returns `None` if there is no point at or before `until`.
    async fn read(backup: RepositoryBackup, until: Timestamp) -> Result<Option<Self>, BackupError> {
        let mut points = backup.points().await?;
        points.retain(|point| point.id.created_at <= until);
        let Some(&newest) = points.last() else { return Ok(None) };
        let (mut name, mut corrupt) = (None, false);
        for point in points.iter().rev().filter(|point| point.complete) {
            match backup.manifest(point.id).await {
                Ok(manifest) => {
                    name = Some(manifest.info.name);
                    break;
                }
                Err(BackupError::Corrupt { .. }) => corrupt = true,
                Err(error) => return Err(error),
            }
        }
        let removed = backup.is_removed().await?;
        Ok(Some(Self { backup, points, newest, name, corrupt, removed }))
    }
}
