//! API types for quotas and their overrides.

use crate::ChangeResponse;
use crate::operation::operations;
use serde::{Deserialize, Serialize};
use trued_model::traffic::{Dimension, QuotaShares};
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum QuotaOperation;

    ListQuotas {
        id: "quotas_list",
        summary: "List the default quotas and their overrides",
        method: Get,
        path: "/quotas",
        role: Viewer,
        response: QuotaList,
    }

    SetQuota {
        id: "quotas_set",
        summary: "Override a quota temporarily",
        method: Post,
        path: "/quotas/set",
        role: Operator,
        request: Json<SetQuotaRequest>,
        response: ChangeResponse,
    }

    UnsetQuota {
        id: "quotas_unset",
        summary: "Remove a quota override",
        method: Post,
        path: "/quotas/unset",
        role: Operator,
        request: Json<UnsetQuotaRequest>,
        response: ChangeResponse,
    }
}

/// The default quotas and the current overrides.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotaList {
    /// Current database time.
    pub now: Timestamp,
    /// The shares that apply without an override.
    pub defaults: QuotaShares,
    /// All overrides that have not expired.
    pub overrides: Vec<QuotaOverrideDetails>,
}

/// A temporary override of a quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct QuotaOverrideDetails {
    /// Whether `name` is a repository, user or address.
    pub dimension: Dimension,
    /// The repository, user or address. A repository that no longer exists appears as its ID.
    pub name: String,
    /// Share of each fileserver, 0 to 100.
    pub percent: u8,
    /// When the default applies again.
    pub expires_at: Timestamp,
    /// The operator who set the override.
    pub set_by: String,
    /// The operator's reason.
    pub reason: String,
}

/// Request to override a quota for at most 30 days.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetQuotaRequest {
    /// Whether `name` is a repository, user or address.
    pub dimension: Dimension,
    /// A repository's name or ID, a user, or an IP address. An IPv6 address stands for its /64.
    pub name: String,
    /// Share of each fileserver, 0 to 100. 0 allows only idle capacity, and 100 removes the quota.
    pub percent: u8,
    /// Duration of the override.
    pub for_ms: Millis,
    /// Reason for the audit log.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to restore a default quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UnsetQuotaRequest {
    /// Whether `name` is a repository, user or address.
    pub dimension: Dimension,
    /// A repository's name or ID, a user, or an IP address.
    pub name: String,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}
