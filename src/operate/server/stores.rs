//! Opens the object stores that the configuration names. They need not be available.

use trued_config::Config;
use trued_db::Database;
use trued_db::storage::lfs::choice;
use trued_model::grant::Role;
use trued_object_store::{Store, StoreError, StoreUrl};

use crate::{ErrorKind, ServerError};

/// Key of the object that [`check_writable`] writes.
const CHECK_KEY: &str = "trued-config-check";

/// Opens `backup.url`. Returns `None` if backups are disabled.
pub fn backup_store(config: &Config) -> Result<Option<Store>, ServerError> {
    config.backup.url.as_ref().map(|url| open(config, "backup.url", url)).transpose()
}

/// Opens `lfs.url`. Returns `None` if it is not set.
pub fn lfs_store(config: &Config) -> Result<Option<Store>, ServerError> {
    config.lfs.url.as_ref().map(|url| open(config, "lfs.url", url)).transpose()
}

/// Whether the fleet needs the store at `lfs.url`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExternalLfs {
    Needed,
    Unused,
}

/// Checks that components with these roles would agree with the fleet's choice of an LFS store.
pub async fn check_lfs_choice(
    db: &Database,
    config: &Config,
    roles: &[Role],
) -> anyhow::Result<ExternalLfs> {
    let url = config.lfs.url.as_ref().map(ToString::to_string);
    let chosen = choice::read(db).await?;
    let Err(problem) = chosen.check(url.as_deref()) else {
        let is_needed = chosen.external().is_some();
        return Ok(if is_needed { ExternalLfs::Needed } else { ExternalLfs::Unused });
    };
    let may_choose = roles.contains(&Role::Controller) || !choice::is_published(db).await?;
    if url.is_some() && may_choose && choice::accepts_external(db, &chosen).await? {
        return Ok(ExternalLfs::Needed);
    }
    Err(ServerError::invalid(problem).hint("components start, but refuse Git LFS").into())
}

/// Writes and deletes an object in each store that one of `roles` uses. Returns a sentence about
/// each of those stores.
pub async fn check_writable(
    config: &Config,
    roles: &[Role],
    external_lfs: ExternalLfs,
) -> Result<Vec<String>, ServerError> {
    let backup = config.backup.url.as_ref().filter(|_| roles.contains(&Role::Worker));
    let mut lfs = config.lfs.url.as_ref().filter(|_| roles.iter().any(|role| *role != Role::Agent));

    let mut checked = Vec::new();
    if lfs.take_if(|_| external_lfs == ExternalLfs::Unused).is_some() {
        checked.push("the fleet has left the store at lfs.url, which can be unset".to_owned());
    }
    for (key, url) in [("backup.url", backup), ("lfs.url", lfs)] {
        let Some(url) = url else { continue };
        let store = open(config, key, url)?;
        let failed = |error: StoreError| {
            ServerError::new(ErrorKind::Unreachable, format!("cannot write to {key}: {error}"))
                .hint("components start without it, but the feature that uses it fails")
        };
        store.probe_writes(CHECK_KEY).await.map_err(failed)?;
        checked.push(match store.delete(CHECK_KEY).await {
            Err(problem) => format!("{key} accepts writes, but no deletions: {problem}"),
            Ok(()) => format!("{key} accepts writes"),
        });
    }
    Ok(checked)
}

fn open(config: &Config, key: &str, url: &StoreUrl) -> Result<Store, ServerError> {
    Store::open(url, &config.outbound.roots)
        .map_err(|error| ServerError::invalid(format!("cannot open {key}: {error:#}")))
}
