//! API types for importing and populating repositories.

use crate::operation::operations;
use crate::{ChangeResponse, RepositoryDetails};
use serde::{Deserialize, Serialize};
use trued_model::ByteSize;
use trued_model::fleet::ObjectFormat;
use trued_model::grant::{Endpoint, SignedReceipt};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::labels::Labels;
use utoipa::ToSchema;

operations! {
    enum ImportOperation;

    PlanImport {
        id: "imports_plan",
        summary: "Plan an import and get its grants",
        method: Post,
        path: "/imports",
        role: Operator,
        request: Json<PlanImportRequest>,
        response: ImportPlan,
    }

    FinishImport(id: i64) {
        id: "imports_finish",
        summary: "Finish an import once a quorum of replicas exists",
        method: Post,
        path: "/imports/{id}/finish",
        role: Operator,
        request: Json<FinishImportRequest>,
        response: RepositoryDetails,
    }

    AbandonImport(id: i64) {
        id: "imports_abandon",
        summary: "Abandon an unfinished import",
        method: Post,
        path: "/imports/{id}/abandon",
        role: Operator,
        response: ChangeResponse,
    }

    PopulateRepository(name: String) {
        id: "populate_populate",
        summary: "Populate an empty repository",
        method: Post,
        path: "/repositories/{name}/populate",
        role: Operator,
        request: Upload<PopulateQuery>,
        response: ChangeResponse,
    }

    CompareRefs(name: String) {
        id: "compare_compare",
        summary: "Compare a repository with a ref list",
        method: Post,
        path: "/repositories/{name}/compare",
        role: Viewer,
        request: Upload<CompareQuery>,
        response: CompareResponse,
    }
}

/// Request to plan an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanImportRequest {
    /// Repository name.
    pub name: String,
    /// Git object format.
    pub object_format: ObjectFormat,
    /// Replication factor. Defaults to the fleet's default replication factor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replication_factor: Option<u32>,
    /// Estimated size of one replica.
    pub bytes: ByteSize,
    /// Labels that the repository starts with. Placement rules see them.
    #[serde(default, skip_serializing_if = "Labels::is_empty")]
    pub labels: Labels,
    /// The key that the uploading client presents to agents. The grants are valid only with it.
    pub client_key: PublicKey,
    /// Fileservers that ran out of space during the upload and must be replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub full: Vec<String>,
    /// Whether the content comes from a backup, which no storage limit refuses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restore: bool,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Placement and grants for an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportPlan {
    /// ID that the repository will have; 0 in a dry run.
    pub id: RepositoryId,
    /// Repository name.
    pub name: String,
    /// Replication factor.
    pub replication_factor: u32,
    /// Minimum number of replicas needed to create the repository.
    pub quorum: u32,
    /// Upload targets, each with its grant.
    pub replicas: Vec<ImportTarget>,
}

/// One upload target of an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ImportTarget {
    /// The destination fileserver.
    pub to: Endpoint,
    /// The fileserver's rack.
    pub rack: String,
    /// Grant header value to send to the agent.
    pub grant: String,
}

/// Request to finish an import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FinishImportRequest {
    /// Receipts signed by the agents.
    pub receipts: Vec<SignedReceipt>,
    /// Reason for the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Query parameters that describe the request body.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PopulateQuery {
    /// Git object format of the ref list and the pack.
    pub object_format: ObjectFormat,
    /// Length in bytes of the ref list at the start of the body. A pack follows it.
    pub refs: usize,
    /// Whether the content comes from a backup, which no storage limit refuses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restore: bool,
    /// Reason for the audit log.
    pub reason: Option<String>,
}

/// Query parameters of a comparison.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CompareQuery {
    /// Git object format of the ref list.
    pub object_format: ObjectFormat,
}

/// Result of comparing a ref list with a repository.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CompareResponse {
    /// Whether the repository exists.
    pub exists: bool,
    /// Whether the repository has exactly these refs.
    pub same: bool,
    /// Whether the repository differs because it has no refs, and so can be populated.
    #[serde(default)]
    pub is_empty: bool,
    /// The repository's Git object format.
    #[serde(default)]
    pub object_format: Option<ObjectFormat>,
}
