//! API types for pull mirrors.

use crate::operation::{mutation, operations};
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

    /// Also takes a forge's webhook, which may be signed with the mirror's `webhook_secret` instead
    /// of having a token. For a prefix, its body names the repository.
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

mutation! {
    /// Request to make an existing repository a mirror, or to mirror a prefix.
    pub struct AddMirrorRequest {
        /// Repository name, or `OWNER/*` or `*` to mirror each name below on its first read.
        pub name: String,
        /// HTTP, HTTPS or SSH URL of the upstream, without credentials.
        pub url: String,
        /// Patterns of the refs to mirror; empty means branches and tags.
        #[serde(default)]
        pub refs: Vec<String>,
        /// Time between pulls; null means five minutes.
        #[serde(default)]
        pub interval_ms: Option<Millis>,
        /// How old the last pull may be before a read waits for another; null means no limit.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub max_staleness_ms: Option<Millis>,
        /// Whether pulls obey the branch rules against rewriting and deletion.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub protected: Option<bool>,
        /// Credentials for the upstream.
        #[serde(default)]
        pub credentials: MirrorCredentials,
        /// Accept a repository that has refs. Pulls overwrite and delete them. For a prefix, accept
        /// that anonymous clients can read what its credentials reach.
        #[serde(default)]
        pub overwrite: bool,
    }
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
    /// Whether anonymous clients could read the private repositories of a prefix.
    #[serde(default)]
    pub exposes_private: bool,
}

mutation! {
    /// Request to change a mirror. Omitted settings are kept.
    #[derive(Default)]
    pub struct SetMirrorRequest {
        /// New URL of the upstream. On another server, it needs `credentials` again.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub url: Option<String>,
        /// Patterns of the refs to mirror.
        #[serde(default)]
        pub refs: Vec<String>,
        /// Time between pulls.
        #[serde(default)]
        pub interval_ms: Option<Millis>,
        /// How old the last pull may be before a read waits for another; null means no change.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub max_staleness_ms: Option<Millis>,
        /// Whether pulls obey the branch rules against rewriting and deletion.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub protected: Option<bool>,
        /// Remove the limit on staleness.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub unlimited_staleness: bool,
        /// Let the next pull follow what branch rules refuse, and trust a replaced upstream.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub accept: bool,
        /// Credentials that replace all stored ones.
        #[serde(default)]
        pub credentials: Option<MirrorCredentials>,
    }
}

mutation! {
    /// Request to stop mirroring and make the repository writable.
    pub struct RemoveMirrorRequest {
        /// For a prefix, also stop all its mirrors, so that they accept pushes.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub writable: bool,
    }
}

/// A page of mirrors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorList {
    /// Mirrors, sorted by repository ID.
    pub mirrors: Vec<MirrorDetails>,
    /// The mirrored prefixes, such as `acme/*`. Only the first page has them.
    #[serde(default)]
    pub prefixes: Vec<MirrorDetails>,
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
    /// How old the last pull may be before a read waits for another; null for no limit.
    #[serde(default)]
    pub max_staleness_ms: Option<Millis>,
    /// Whether pulls obey the branch rules against rewriting and deletion.
    #[serde(default)]
    pub protected: bool,
    /// What the mirror has not followed, or why the upstream's tokens cannot read it.
    #[serde(default)]
    pub held: Option<String>,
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
    /// The secret of a forge's webhook, with which it can only request pulls. Lists omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub webhook_secret: Option<String>,
}
