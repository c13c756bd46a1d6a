//! Random secrets for API tokens and session cookies. Only their hashes are stored.

use super::error::AdminError;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rand::TryRng as _;
use rand::rngs::SysRng;
use sha2::{Digest as _, Sha256};

/// Prefix that makes a leaked secret recognizable in a log or repository.
const PREFIX: &str = "trued_";

/// Generates a secret.
///
/// # Errors
/// Fails if the operating system provides no randomness.
pub fn generate() -> Result<String, AdminError> {
    Ok(format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random_bytes()?)))
}

/// Returns the random part of a new secret.
pub(crate) fn random_bytes() -> Result<[u8; 32], AdminError> {
    let mut bytes = [0; 32];
    let rng_error = |error| {
        AdminError::failed(format!("cannot get random bytes from the operating system: {error}"))
    };
    SysRng.try_fill_bytes(&mut bytes).map_err(rng_error)?;
    Ok(bytes)
}

/// Returns the SHA-256 hash of a secret, or `None` if it is malformed and needs no lookup.
#[must_use]
pub fn hash(secret: &str) -> Option<[u8; 32]> {
    let rest = secret.strip_prefix(PREFIX)?;
    let bytes = URL_SAFE_NO_PAD.decode(rest).ok()?;
    (bytes.len() == 32).then(|| Sha256::digest(secret).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_unique_and_malformed_ones_have_no_hash() {
        let (first, other) = (generate().unwrap(), generate().unwrap());
        assert!(first != other && hash(&first).is_some() && hash(&first) != hash(&other));
        for malformed in ["", "trued_", "trued_abc", &first[1..], &format!("{first}a")] {
            assert_eq!(hash(malformed), None, "{malformed}");
        }
    }
}
