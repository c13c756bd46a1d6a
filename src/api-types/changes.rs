//! Request and response types of mutating endpoints.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use trued_model::fleet::{Intent, ObjectFormat};
use trued_model::grant::{Endpoint, Role, SignedReceipt};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::labels::Labels;
use utoipa::ToSchema;

/// Request to add a fileserver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddFileserverRequest {
    /// Fileserver name.
    pub name: String,
    /// The fileserver's rack.
    pub rack: String,
    /// URL of the fileserver's agent.
    pub url: String,
    /// The agent's public key. The CLI generates the key pair; the private key is never sent.
    pub public_key: PublicKey,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to add a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddComponentRequest {
    /// Component name, also used as its ID.
    pub name: String,
    /// The component's role.
    pub role: Role,
    /// The component's public key.
    pub public_key: PublicKey,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to revoke a component.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokeComponentRequest {
    /// Reason for the audit log. Required.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to register a component's next key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateKeyRequest {
    /// The new public key. The CLI generates the key pair; the private key is never sent.
    pub public_key: PublicKey,
    /// Revoke the old key now instead of when the component first uses the new one.
    #[serde(default)]
    pub revoke_old: bool,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Everything a new component needs to start, except its private key.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct FleetMembership {
    /// Fleet ID.
    pub fleet: String,
    /// All components.
    pub components: Vec<trued_model::grant::Component>,
    /// The checksum key. Returned only for agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum_key: Option<trued_model::checksum::ChecksumKey>,
}

/// Request to change a fileserver's intent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetIntentRequest {
    /// The new intent.
    pub intent: Intent,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to change the URL of a fileserver's agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetUrlRequest {
    /// URL of the fileserver's agent.
    pub url: String,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to change a fileserver's placement weight.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetWeightRequest {
    /// The new weight in percent, 0 to 1000. 100 is normal, and 0 means no new replicas.
    pub weight: u32,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to change the labels of fileservers or repositories. Other labels are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LabelRequest {
    /// Names or IDs, at most 1000. Either all objects are changed or none.
    pub names: Vec<String>,
    /// Labels to add or overwrite.
    #[serde(default)]
    pub set: Labels,
    /// Keys to remove, if present.
    #[serde(default)]
    pub remove: BTreeSet<String>,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The replication factor of new repositories that do not request one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DefaultReplicationFactor {
    /// Replication factor.
    pub replication_factor: u32,
}

/// Request to change a repository's replication factor, or the default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetReplicationFactorRequest {
    /// The new replication factor.
    pub replication_factor: u32,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Requests a scrub of every replica of a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ScrubRequest {
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to release a goal's circuit breakers, or a single one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ApproveRequest {
    /// Goal name.
    #[serde(default)]
    pub goal: Option<String>,
    /// Full name of the circuit breaker.
    #[serde(default)]
    pub breaker: Option<String>,
    /// Reason for the audit log. Required.
    pub reason: String,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Result of a change or a dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ChangeResponse {
    /// Human-readable description of the result.
    pub message: String,
    /// Whether anything was changed.
    pub changed: bool,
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
    pub bytes: i64,
    /// The key that the uploading client presents to agents. The grants are valid only with it.
    pub client_key: PublicKey,
    /// Fileservers that ran out of space during the upload and must be replaced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub full: Vec<String>,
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
