//! Refuses an operator's request that would grow the subject of a storage limit's finding.

use crate::error::AdminError;
use crate::state::Admin;
use trued_db::policy::storage_limits;
use trued_model::id::RepositoryId;
use trued_model::storage_limit::GrowthRefusal;

/// Fails if the owner of `name` may not get another repository.
pub(super) async fn check_new_name(admin: &Admin, name: &str) -> Result<(), AdminError> {
    refuse(storage_limits::of_new_name(&admin.db, name).await?)
}

/// Fails if the repository may not grow.
pub(super) async fn check_repository(admin: &Admin, id: RepositoryId) -> Result<(), AdminError> {
    refuse(storage_limits::of_repository(&admin.db, id).await?)
}

fn refuse(refusal: Option<GrowthRefusal>) -> Result<(), AdminError> {
    let Some(refusal) = refusal else { return Ok(()) };
    Err(AdminError::refused(refusal.to_string())
        .hint("free space, or raise or pause the limit; docs/how-to/limit-storage.md"))
}
