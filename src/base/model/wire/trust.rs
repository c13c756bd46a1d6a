//! The list of components that an agent trusts, and its signed replacement.

use serde::{Deserialize, Serialize};

use crate::grant::Component;
use crate::key::{self, PublicKey, SignatureError};

/// The components that agents trust.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrustedComponents {
    /// All components that have not been revoked, sorted by ID.
    pub components: Vec<Component>,
}

impl TrustedComponents {
    /// Returns a digest for comparing two lists.
    pub fn digest(&self) -> String {
        let json = serde_json::to_vec(self).unwrap_or_default();
        blake3::hash(&json).to_hex().to_string()
    }
}

/// A controller's replacement of one agent's trusted components.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyList {
    /// ID of the controller that signs the list.
    pub controller: String,
    /// Name of the fileserver that the list is for.
    pub fileserver: String,
    /// One more than the version that the agent reported before the controller read the list from
    /// the database. The agent rejects any other version, so a delayed or replayed list cannot undo
    /// a revocation. Each agent counts separately, starting at 0 with its credentials file.
    pub version: u64,
    pub trusted: TrustedComponents,
}

/// A signed [`KeyList`], encoded like a grant header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SignedKeyList(pub String);

impl KeyList {
    pub fn sign(&self, key: &ed25519_dalek::SigningKey) -> SignedKeyList {
        SignedKeyList(key::sign(self, key))
    }
}

impl SignedKeyList {
    /// Parses the list and verifies its signature with the named controller's keys.
    pub fn verify(
        &self,
        lookup_keys: impl FnOnce(&str) -> Vec<PublicKey>,
    ) -> Result<KeyList, SignatureError> {
        key::verify(&self.0, |list: &KeyList| &list.controller, lookup_keys)
    }
}
