//! The keys with which routers prove their identity to SSH clients.

use russh::keys::ssh_key::private::{EcdsaKeypair, Ed25519Keypair};
use russh::keys::{HashAlg, PrivateKey, PublicKey, load_secret_key};
use std::path::{Path, PathBuf};

/// A host key file that cannot be used.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot load the SSH host key {}: {reason}; it must be a private key without a passphrase",
    path.display()
)]
pub struct HostKeyError {
    path: PathBuf,
    reason: String,
}

/// A server's private keys. Each client chooses one by its algorithm.
#[derive(Debug, Clone)]
pub struct HostKeys(Vec<PrivateKey>);

impl HostKeys {
    /// Derives an Ed25519 key from a secret, and an ECDSA key for clients that lack Ed25519. The
    /// derivation must never change, because clients pin both keys.
    pub fn from_seed(seed: &[u8; 32]) -> Self {
        Self(vec![Ed25519Keypair::from_seed(seed).into(), derive_ecdsa(seed).into()])
    }

    /// Reads private key files, such as those of OpenSSH's `sshd`.
    pub fn load(paths: &[impl AsRef<Path>]) -> Result<Self, HostKeyError> {
        let keys = paths.iter().map(|path| {
            load_secret_key(path, None).map_err(|error| HostKeyError {
                path: path.as_ref().to_owned(),
                reason: error.to_string(),
            })
        });
        keys.collect::<Result<_, _>>().map(Self)
    }

    /// Returns each public key as `ALGORITHM BASE64`, which follows the host in `known_hosts`.
    pub fn public_keys(&self) -> Vec<String> {
        let without_comment =
            |key: &PrivateKey| PublicKey::from(key.public_key().key_data().clone());
        self.0.iter().filter_map(|key| without_comment(key).to_openssh().ok()).collect()
    }

    /// Returns each key's fingerprint as OpenSSH prints it: `SHA256:BASE64`.
    pub fn fingerprints(&self) -> Vec<String> {
        self.0.iter().map(|key| key.fingerprint(HashAlg::Sha256).to_string()).collect()
    }

    pub(super) fn into_keys(self) -> Vec<PrivateKey> {
        self.0
    }
}

fn derive_ecdsa(seed: &[u8; 32]) -> EcdsaKeypair {
    let mut scalar = *seed;
    loop {
        scalar = blake3::derive_key("trued SSH host key, ECDSA P-256", &scalar);
        // One value in four billion is outside the curve's order.
        if let Ok(secret) = p256::SecretKey::from_slice(&scalar) {
            let public = secret.public_key().into();
            return EcdsaKeypair::NistP256 { public, private: secret.into() };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use russh::keys::ssh_key::LineEnding;

    #[test]
    fn derived_keys_never_change() {
        let ed25519 = "SHA256:fe85JkIjo8VPe+XqXJGH5Mau1EMFdK1OdKvJUFicyA8";
        let ecdsa = "SHA256:6tuv+rdFZi/gvg9M5soOoV4/t1yvDP/rqOYSYu3lH7w";
        assert_eq!(HostKeys::from_seed(&[1; 32]).fingerprints(), [ed25519, ecdsa]);
    }

    #[test]
    fn imports_private_keys_and_rejects_public_keys() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let keys = HostKeys::from_seed(&[1; 32]);
        std::fs::write(&path, keys.0[0].to_openssh(LineEnding::LF).unwrap().as_bytes()).unwrap();
        assert_eq!(HostKeys::load(&[&path]).unwrap().fingerprints(), keys.fingerprints()[..1]);
        std::fs::write(&path, &keys.public_keys()[0]).unwrap();
        let error = HostKeys::load(&[&path]).unwrap_err().to_string();
        assert!(error.contains(path.to_str().unwrap()), "{error}");
    }
}
