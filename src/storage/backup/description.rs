//! Where a store keeps a fleet's description. The text carries its own signature.

use trued_model::ByteSize;
use trued_model::wire::MAX_DESCRIPTION_BYTES;
use trued_object_store::{Store, StoreError};

use crate::BackupError;

pub fn key(fleet: &str) -> String {
    format!("backups/{fleet}/description")
}

/// Returns the stored text without authenticating it.
pub async fn read(store: &Store, fleet: &str) -> Result<Option<String>, BackupError> {
    match store.read(&key(fleet), ByteSize::new(MAX_DESCRIPTION_BYTES as u64)).await {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(StoreError::NotFound(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub async fn write(store: &Store, fleet: &str, text: String) -> Result<(), BackupError> {
    Ok(store.put(&key(fleet), text.into()).await?)
}
