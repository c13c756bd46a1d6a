//! Opens the object stores that the configuration names.

use rustix::fs::Access;
use trued_config::Config;
use trued_model::grant::Role;
use trued_object_store::lfs::LfsStore;
use trued_object_store::{Store, StoreError, StoreUrl};

use crate::{ErrorKind, ServerError};

/// Key of the object that [`check_writable`] writes.
const CHECK_KEY: &str = "trued-config-check";

/// Opens `backup.url`. Returns `None` if backups are disabled.
///
/// # Errors
/// Fails if the directory does not exist or the S3 settings are invalid.
pub fn backup_store(config: &Config) -> Result<Option<Store>, ServerError> {
    config.backup.url.as_ref().map(|url| open(config, "backup.url", url)).transpose()
}

/// Opens `lfs.url` for the fleet with this ID. Returns `None` if LFS is disabled.
///
/// # Errors
/// Fails if the directory does not exist or the S3 settings are invalid.
pub fn lfs_store(config: &Config, fleet: &str) -> Result<Option<LfsStore>, ServerError> {
    let store = config.lfs.url.as_ref().map(|url| open(config, "lfs.url", url)).transpose()?;
    Ok(store.map(|store| LfsStore::new(store, fleet)))
}

/// Checks that a store can be opened and, if it is a directory, that this process can write to it.
pub(crate) fn check(config: &Config, key: &str, url: Option<&StoreUrl>) -> Result<(), ServerError> {
    let Some(url) = url else { return Ok(()) };
    open(config, key, url)?;
    let StoreUrl::Directory(path) = url else { return Ok(()) };
    rustix::fs::access(path.as_path(), Access::WRITE_OK | Access::EXEC_OK).map_err(|error| {
        ServerError::invalid(format!("cannot write to {key} {url}: {error}"))
            .hint("check the directory's owner and, under systemd, the unit's ReadWritePaths=")
    })
}

/// Writes and deletes an empty object in each store that one of `roles` uses. Returns the
/// configuration keys of those stores.
///
/// # Errors
/// Fails if a store is unreachable or rejects the requests.
pub async fn check_writable(
    config: &Config,
    roles: &[Role],
) -> Result<Vec<&'static str>, ServerError> {
    let backup = config.backup.url.as_ref().filter(|_| roles.contains(&Role::Worker));
    let lfs = config.lfs.url.as_ref().filter(|_| roles.iter().any(|role| *role != Role::Agent));
    let mut checked = Vec::new();
    for (key, url) in [("backup.url", backup), ("lfs.url", lfs)] {
        let Some(url) = url else { continue };
        let store = open(config, key, url)?;
        let failed = |error: StoreError| {
            ServerError::new(ErrorKind::Unreachable, format!("cannot write to {key}: {error}"))
        };
        store.put(CHECK_KEY, Vec::new().into()).await.map_err(failed)?;
        store.delete(CHECK_KEY).await.map_err(failed)?;
        checked.push(key);
    }
    Ok(checked)
}

fn open(config: &Config, key: &str, url: &StoreUrl) -> Result<Store, ServerError> {
    Store::open(url, &config.trusted_roots)
        .map_err(|error| ServerError::invalid(format!("cannot open {key}: {error:#}")))
}
