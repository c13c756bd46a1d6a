//! What the database stores of a user's SSH key.

/// A public key of a supported type and strength.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshPublicKey {
    /// Key type, such as `ssh-ed25519`.
    pub algorithm: String,
    /// `SHA256:` and a digest, as printed by `ssh-keygen -l`.
    pub fingerprint: String,
    /// The comment, shortened and without control characters.
    pub comment: String,
}
