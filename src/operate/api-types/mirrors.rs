//! API types for pull mirrors.

use crate::operation::operations;
use crate::{ChangeResponse, PageQuery};
use serde::{Deserialize, Serialize};
use trued_model::mirror::MirrorCredentials;
use trued_model::{Millis, Timestamp};
use utoipa::ToSchema;

operations! {
    enum MirrorOperation;

    ListMirrors {
        id: "mirrors_list",
        summary: "List mirrors with their lag",
        method: Get,
        path: "/mirrors",
        role: Viewer,
        request: Query<PageQuery>,
        response: MirrorList,
    }

    AddMirror {
        id: "mirrors_add",
        summary: "Make a repository a mirror",
        method: Post,
        path: "/mirrors",
        role: Admin,
        request: Json<AddMirrorRequest>,
        response: AddMirrorResponse,
    }

    GetMirror(name: String) {
        id: "mirrors_show",
        summary: "Get a mirror with its lag",
        method: Get,
        path: "/mirrors/{name}",
        role: Viewer,
        response: MirrorDetails,
    }

    SetMirror(name: String) {
        id: "mirrors_set",
        summary: "Change a mirror or its credentials",
        method: Put,
        path: "/mirrors/{name}",
        role: Admin,
        request: Json<SetMirrorRequest>,
        response: ChangeResponse,
    }

    /// For a forge's webhook: the body is ignored, and the stored token needs only the least role.
    SyncMirror(name: String) {
        id: "mirrors_sync",
        summary: "Pull a mirror now",
        method: Post,
        path: "/mirrors/{name}/sync",
        role: Viewer,
        response: ChangeResponse,
    }

    RemoveMirror(name: String) {
        id: "mirrors_remove",
        summary: "Stop mirroring and accept pushes",
        method: Post,
        path: "/mirrors/{name}/remove",
        role: Admin,
        request: Json<RemoveMirrorRequest>,
        response: ChangeResponse,
    }
}

/// Request to make an existing repository a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddMirrorRequest {
    /// Repository name.
    pub name: String,
    /// HTTP, HTTPS or SSH URL of the upstream, without credentials.
    pub url: String,
    /// Patterns of the refs to mirror; empty means branches and tags.
    #[serde(default)]
    pub refs: Vec<String>,
    /// Time between pulls; null means five minutes.
    #[serde(default)]
    pub interval_ms: Option<Millis>,
    /// Credentials for the upstream.
    #[serde(default)]
    pub credentials: MirrorCredentials,
    /// Accept a repository that has refs. Pulls overwrite and delete them.
    #[serde(default)]
    pub overwrite: bool,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result of adding a mirror.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AddMirrorResponse {
    /// Description of the result.
    pub message: String,
    /// Whether anything changed.
    pub changed: bool,
    /// Whether the repository has refs; null in a dry run if it does not exist.
    pub has_refs: Option<bool>,
}

/// Request to change a mirror. Omitted settings are kept.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SetMirrorRequest {
    /// Patterns of the refs to mirror.
    #[serde(default)]
    pub refs: Vec<String>,
    /// Time between pulls.
    #[serde(default)]
    pub interval_ms: Option<Millis>,
    /// Credentials that replace all stored ones.
    #[serde(default)]
    pub credentials: Option<MirrorCredentials>,
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// Request to stop mirroring and make the repository writable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveMirrorRequest {
    /// Reason for the audit log.
    #[serde(default)]
    pub reason: Option<String>,
    /// Validate the request without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// A page of mirrors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorList {
    /// Mirrors, sorted by repository ID.
    pub mirrors: Vec<MirrorDetails>,
    /// Value of `after` for the next page; null on the last page.
    pub next: Option<String>,
}

/// A mirror's settings and state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorDetails {
    /// Repository name.
    pub name: String,
    /// Upstream URL.
    pub url: String,
    /// Patterns of the mirrored refs.
    pub refs: Vec<String>,
    /// Time between pulls.
    pub interval_ms: Millis,
    /// When the next pull is due.
    pub due_at: Timestamp,
    /// Start of the last successful pull; null if there was none.
    pub pulled_at: Option<Timestamp>,
    /// Time since `pulled_at`, or else since the mirror was added.
    pub lag_ms: Millis,
    /// Why the last pull failed, or why a storage limit suspends pulls; otherwise null.
    pub error: Option<String>,
    /// Describes LFS objects that could not be copied; null if there are none.
    pub lfs_warning: Option<String>,
}
