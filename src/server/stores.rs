//! Opens the object stores that the configuration names.

use trued_config::Config;
use trued_object_store::lfs::LfsStore;
use trued_object_store::{Store, StoreUrl};

use crate::ServerError;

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

fn open(config: &Config, key: &str, url: &StoreUrl) -> Result<Store, ServerError> {
    Store::open(url, &config.trusted_roots)
        .map_err(|error| ServerError::invalid(format!("cannot open {key}: {error:#}")))
}
