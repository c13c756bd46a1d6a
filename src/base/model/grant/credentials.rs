//! The identity of a fleet component, and the file that holds its secret key.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ed25519_dalek::SigningKey;
use serde::{Deserialize, Serialize};

use super::Role;
use crate::checksum::ChecksumKey;
use crate::key::PublicKey;

/// The public identity of a fleet component. Contains no secrets.
#[derive(
    Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema, sqlx_macros::FromRow,
)]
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
    pub fn keys(&self) -> Vec<PublicKey> {
        std::iter::once(self.public_key).chain(self.next_public_key).collect()
    }
}

/// A component's credentials file: its identity, its secret key and the components it trusts.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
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
    pub checksum_key: Option<ChecksumKey>,
}

impl Credentials {
    /// Returns the signing key, or `None` if it is malformed.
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
