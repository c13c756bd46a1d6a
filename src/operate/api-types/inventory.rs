//! API types for comparing the disks with the database.

use crate::operation::operations;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

operations! {
    enum InventoryOperation;

    VerifyInventory {
        id: "inventory_verify",
        summary: "Compare the disks with the database",
        method: Post,
        path: "/inventory/verify",
        role: Operator,
        request: Json<VerifyInventoryRequest>,
        response: InventoryVerifyReport,
    }
}

/// Request to compare disks with the database.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VerifyInventoryRequest {
    /// Fileservers to scan. If empty, all that are neither retired nor lost.
    pub fileservers: Vec<String>,
}

/// Result of the comparison.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct InventoryVerifyReport {
    /// Fileservers that were scanned.
    pub fileservers: Vec<String>,
    /// Number of replicas compared.
    pub compared: u64,
    /// Total number of differences.
    pub different: u64,
    /// The first differences, up to the listing limit.
    pub differences: Vec<InventoryDifference>,
}

/// A replica whose state on disk differs from the database.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct InventoryDifference {
    /// Fileserver name.
    pub fileserver: String,
    /// Repository ID.
    pub repository: i64,
    /// Repository name, or empty if it is unknown.
    pub name: String,
    /// One of `missing`, `untracked`, `checksum`, `corrupt`, `identity` or `database-behind`.
    pub kind: String,
    /// The state in the database and the state on disk.
    pub detail: String,
}
