//! Random secrets for API tokens and session cookies. Only their hashes are stored.

use crate::error::AdminError;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};
use trued_runtime::random;

/// Prefix that makes a leaked secret recognizable in a log or repository.
const PREFIX: &str = "trued_";
/// Length of the random part of a secret.
const RANDOM_BYTES: usize = 32;

pub fn generate() -> Result<String, AdminError> {
    Ok(encode(&random_bytes()?))
}

pub(crate) fn encode(random: &[u8; RANDOM_BYTES]) -> String {
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random))
}

/// Returns what is stored in place of a token of any kind. Tokens are random, so the hash needs no
/// salt.
pub(crate) fn digest(token: &str) -> [u8; 32] {
    Sha256::digest(token).into()
}

/// Returns the random part of a new secret.
pub(crate) fn random_bytes() -> Result<[u8; RANDOM_BYTES], AdminError> {
    random::secret().map_err(|error| AdminError::failed(format!("{error:#}")))
}

/// Returns the SHA-256 hash of a secret, or `None` if it is malformed and needs no lookup.
pub fn hash(secret: &str) -> Option<[u8; 32]> {
    let rest = secret.strip_prefix(PREFIX)?;
    let bytes = URL_SAFE_NO_PAD.decode(rest).ok()?;
    (bytes.len() == RANDOM_BYTES).then(|| digest(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_unique_and_malformed_ones_have_no_hash() {
        let first = generate().unwrap();
        let other = generate().unwrap();
        assert!(first != other && hash(&first).is_some() && hash(&first) != hash(&other));
        for malformed in ["", "trued_", "trued_abc", &first[1..], &format!("{first}a")] {
            assert_eq!(hash(malformed), None, "{malformed}");
        }
    }
}
