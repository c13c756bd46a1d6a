//! Receipts, with which an importer proves to the API that agents store its replicas.

use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use crate::checksum::Checksum;
use crate::id::RepositoryId;
use crate::key::{self, PublicKey, SignatureError};
use crate::{ByteSize, Timestamp};

/// An agent's signed statement that it stores a replica. Verified by the API.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    pub fleet: String,
    pub fileserver: String,
    pub repository: RepositoryId,
    pub checksum: Checksum,
    /// Bytes on disk.
    pub bytes: ByteSize,
    pub at: Timestamp,
}

/// A signed [`Receipt`], encoded like a grant header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(transparent)]
pub struct SignedReceipt(pub String);

impl Receipt {
    pub fn sign(&self, key: &SigningKey) -> SignedReceipt {
        SignedReceipt(key::sign(self, key))
    }
}

impl SignedReceipt {
    /// Parses the receipt and verifies its signature with the named fileserver's keys.
    pub fn verify(
        &self,
        lookup_keys: impl FnOnce(&str) -> Vec<PublicKey>,
    ) -> Result<Receipt, SignatureError> {
        key::verify(&self.0, |receipt: &Receipt| &receipt.fileserver, lookup_keys)
    }
}
