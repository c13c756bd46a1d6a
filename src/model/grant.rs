//! Grants: signed authorizations for one component's request to one agent.
//!
//! A grant names the fleet, the signing component, the action, the repository, both endpoints of a
//! copy, an epoch and an expiry. An agent knows every component's public key and the actions
//! allowed for each role. It takes peer addresses only from grants, and accepts a grant only from
//! the TLS peer that it was issued to. This module also defines the credentials that hold those
//! keys, and the receipts that agents sign.

use super::Timestamp;
use super::id::RepositoryId;
use crate::key::{self, PublicKey, SignatureError};
use crate::words;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

words!(
    /// The role of a component.
    Role, "role" {
        /// Evaluates goals, dispatches repairs and monitors agents.
        Controller = "controller",
        /// Executes repairs.
        Worker = "worker",
        /// Serves Git clients.
        Router = "router",
        /// Stores replicas on a fileserver.
        Agent = "agent",
    }
);

words!(
    /// The class of operation requested from an agent.
    Action, "action" {
        /// Read status and inventory.
        Observe = "observe",
        /// Update trusted keys and limits.
        Configure = "configure",
        /// Read a repository's refs, objects and files, for a client or as a copy source.
        Read = "read",
        /// Compute checksums and verify replicas.
        Verify = "verify",
        /// Modify a replica: resync, initial copy or quarantine.
        Repair = "repair",
        /// Create a repository from a client's stream.
        Import = "import",
        /// Take part in a push: receive objects, then prepare and finish the ref update.
        Push = "push",
        /// Fence an in-doubt push and catch a replica up with the others.
        RecoverPush = "recover-push",
    }
);

impl Role {
    /// Returns whether this role is allowed to request `action`.
    #[must_use]
    pub const fn allows(self, action: Action) -> bool {
        match self {
            Self::Controller => matches!(
                action,
                Action::Observe
                    | Action::Configure
                    | Action::Verify
                    | Action::Import
                    | Action::Read
                    | Action::Push
                    | Action::RecoverPush
            ),
            Self::Worker => {
                matches!(
                    action,
                    Action::Read
                        | Action::Verify
                        | Action::Repair
                        | Action::Observe
                        | Action::Push
                        | Action::RecoverPush
                )
            }
            Self::Router => {
                matches!(
                    action,
                    Action::Read
                        | Action::Observe
                        | Action::Push
                        | Action::RecoverPush
                        | Action::Import
                )
            }
            Self::Agent => false,
        }
    }
}

/// The address and identity of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Endpoint {
    /// Fileserver name.
    pub name: String,
    /// Base URL of its agent.
    pub url: String,
    /// Keys that the agent may present: one, or two during a rotation.
    pub keys: Vec<PublicKey>,
}

/// A time-limited authorization for a request to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Fleet ID. Agents of other fleets reject the grant.
    pub fleet: String,
    /// ID of the requesting component, which signs the grant.
    pub component: String,
    /// The key of a client that is not a component, such as `trued repo import`, to which the
    /// grant is delegated. Only that client can present the grant.
    pub holder: Option<PublicKey>,
    /// The authorized action.
    pub action: Action,
    /// The repository, or `None` for requests about the fileserver itself.
    pub repository: Option<RepositoryId>,
    /// The fileserver that receives the request or the copied data.
    pub destination: Endpoint,
    /// The fileserver that the destination may read from.
    pub source: Option<Endpoint>,
    /// The repair epoch, or the push epoch for a push. Reads have none.
    pub epoch: Option<i64>,
    /// No new operation may start after this time.
    pub expires_at: Timestamp,
}

/// The HTTP header that carries a grant.
pub const GRANT_HEADER: &str = "trued-grant";

impl Grant {
    /// Returns the header value: payload and signature in URL-safe base64, joined by a dot.
    #[must_use]
    pub fn sign(&self, key: &SigningKey) -> String {
        key::sign(self, key)
    }

    /// Parses a header value and verifies its signature with the named component's keys. The caller
    /// must check peer, fleet, role, repository, epoch and expiry.
    ///
    /// # Errors
    /// Fails if the grant is malformed, the component has no keys or the signature is invalid.
    pub fn verify(
        text: &str,
        lookup_keys: impl FnOnce(&str) -> Vec<PublicKey>,
    ) -> Result<Self, SignatureError> {
        key::verify(text, |grant: &Self| &grant.component, lookup_keys)
    }
}

/// The public identity of a fleet component. Contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Component {
    /// ID, never reused. An agent's ID is its fileserver's name.
    pub id: String,
    /// Component name.
    pub name: String,
    /// Component role.
    pub role: Role,
    /// The current public key.
    pub public_key: PublicKey,
    /// During a rotation, the key that replaces `public_key` when the component first uses it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_public_key: Option<PublicKey>,
}

impl Component {
    /// Returns the keys that identify this component: one, or two during a rotation.
    #[must_use]
    pub fn keys(&self) -> Vec<PublicKey> {
        std::iter::once(self.public_key).chain(self.next_public_key).collect()
    }
}

/// A component's credentials file: its identity, its secret key and the components it trusts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// Fleet ID.
    pub fleet: String,
    /// The component's own identity.
    pub component: Component,
    /// Secret key: 32 bytes in base64.
    pub secret_key: String,
    /// A controller's secret key before its last rotation. It delivers the new key to agents that
    /// were unreachable during the rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_secret_key: Option<String>,
    /// The other components, with their roles and public keys.
    pub components: Vec<Component>,
    /// The fleet's checksum key. Only agents need it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksum_key: Option<super::checksum::ChecksumKey>,
}

impl Credentials {
    /// Returns the signing key, or `None` if it is malformed.
    #[must_use]
    pub fn signing_key(&self) -> Option<SigningKey> {
        let bytes = STANDARD.decode(&self.secret_key).ok()?;
        Some(SigningKey::from_bytes(&bytes.try_into().ok()?))
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "Credentials {{ fleet: {}, component: {:?}, secret_key: … }}",
            self.fleet, self.component
        )
    }
}

/// An agent's signed statement that it stores a replica. Verified by the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Fleet ID.
    pub fleet: String,
    /// Name of the issuing fileserver.
    pub fileserver: String,
    /// Repository ID.
    pub repository: RepositoryId,
    /// The replica's checksum.
    pub checksum: super::checksum::Checksum,
    /// Bytes on disk.
    pub bytes: i64,
    /// Issue time.
    pub at: Timestamp,
}

/// A signed [`Receipt`], encoded like a grant header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(transparent)]
pub struct SignedReceipt(pub String);

impl Receipt {
    /// Signs the receipt.
    #[must_use]
    pub fn sign(&self, key: &SigningKey) -> SignedReceipt {
        SignedReceipt(key::sign(self, key))
    }
}

impl SignedReceipt {
    /// Parses the receipt and verifies its signature with the named fileserver's keys.
    ///
    /// # Errors
    /// Same as [`Grant::verify`].
    pub fn verify(
        &self,
        lookup_keys: impl FnOnce(&str) -> Vec<PublicKey>,
    ) -> Result<Receipt, SignatureError> {
        key::verify(&self.0, |receipt: &Receipt| &receipt.fileserver, lookup_keys)
    }
}
