//! Ed25519 public keys, and JSON values signed with the matching secret key.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ed25519_dalek::{Signature, Signer as _, SigningKey, VerifyingKey};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// An Ed25519 public key, written as 32 bytes in base64. It identifies a component in TLS
/// handshakes and verifies its signatures.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(try_from = "String", into = "String")]
#[schema(value_type = String)]
pub struct PublicKey(pub [u8; 32]);

crate::column_type!(PublicKey as Vec<u8> {
    encode: |key| key.0.to_vec(),
    decode: |bytes| Ok(Self::try_from(bytes.as_slice())?),
});

/// A value is not a public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the public key must be a 32-byte Ed25519 key in base64")]
pub struct InvalidPublicKey;

impl PublicKey {
    /// Returns the key for verifying signatures, or `None` if the bytes are not a curve point.
    pub fn verifying_key(&self) -> Option<VerifyingKey> {
        VerifyingKey::from_bytes(&self.0).ok()
    }
}

impl From<&SigningKey> for PublicKey {
    fn from(key: &SigningKey) -> Self {
        Self(key.verifying_key().to_bytes())
    }
}

impl TryFrom<&[u8]> for PublicKey {
    type Error = InvalidPublicKey;

    fn try_from(bytes: &[u8]) -> Result<Self, InvalidPublicKey> {
        bytes.try_into().map(Self).map_err(|_| InvalidPublicKey)
    }
}

impl TryFrom<String> for PublicKey {
    type Error = InvalidPublicKey;

    fn try_from(text: String) -> Result<Self, InvalidPublicKey> {
        STANDARD.decode(text).map_err(|_| InvalidPublicKey)?.as_slice().try_into()
    }
}

impl From<PublicKey> for String {
    fn from(key: PublicKey) -> Self {
        STANDARD.encode(key.0)
    }
}

impl std::fmt::Display for PublicKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&String::from(*self))
    }
}

impl std::fmt::Debug for PublicKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PublicKey({self})")
    }
}

/// Why a signed value was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SignatureError {
    /// The text is not of the form `payload.signature`, or the payload has the wrong shape.
    #[error("malformed signed value")]
    Malformed,
    /// The component is unknown or was revoked.
    #[error("unknown component {0}")]
    UnknownComponent(String),
    /// The signature matches none of the component's keys.
    #[error("the signature does not match the named component")]
    BadSignature,
}

/// Returns the JSON form of `value` and its signature in URL-safe base64, joined by a dot.
///
/// The same key signs TLS handshakes. The two uses cannot be confused, because TLS 1.3 signs text
/// that starts with spaces, and base64 contains none.
pub(crate) fn sign(value: &impl Serialize, key: &SigningKey) -> String {
    let payload = URL_SAFE_NO_PAD.encode(serde_json::to_vec(value).unwrap_or_default());
    let signature = URL_SAFE_NO_PAD.encode(key.sign(payload.as_bytes()).to_bytes());
    format!("{payload}.{signature}")
}

/// Parses the output of [`sign`]. `signer` names the component that the value claims as its signer,
/// and `lookup_keys` returns that component's keys, or none if it is unknown.
pub(crate) fn verify<T: DeserializeOwned>(
    text: &str,
    signer: impl FnOnce(&T) -> &str,
    lookup_keys: impl FnOnce(&str) -> Vec<PublicKey>,
) -> Result<T, SignatureError> {
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).map_err(|_| SignatureError::Malformed);
    let (payload, signature) = text.split_once('.').ok_or(SignatureError::Malformed)?;
    let value: T =
        serde_json::from_slice(&decode(payload)?).map_err(|_| SignatureError::Malformed)?;
    let signature =
        Signature::from_slice(&decode(signature)?).map_err(|_| SignatureError::Malformed)?;

    // The payload is parsed before it is verified, because it names the signer.
    let component = signer(&value);
    let keys = lookup_keys(component);
    if keys.is_empty() {
        return Err(SignatureError::UnknownComponent(component.to_owned()));
    }

    let mut verifying_keys = keys.iter().filter_map(PublicKey::verifying_key);
    if verifying_keys.any(|key| key.verify_strict(payload.as_bytes(), &signature).is_ok()) {
        Ok(value)
    } else {
        Err(SignatureError::BadSignature)
    }
}
