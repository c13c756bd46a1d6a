//! Random secrets for tokens and session cookies.

use crate::error::AdminError;
use trued_model::token::{SECRET_BYTES, TokenKind};
use trued_runtime::random;

/// Returns a session cookie, which has the format of an API token.
pub fn generate() -> Result<String, AdminError> {
    Ok(TokenKind::Api.encode(&random_bytes()?))
}

/// Returns the random part of a new secret.
pub(crate) fn random_bytes() -> Result<[u8; SECRET_BYTES], AdminError> {
    random::secret().map_err(|error| AdminError::failed(format!("{error:#}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_unique_and_malformed_ones_have_no_hash() {
        let hash = |text: &str| TokenKind::Api.hash(text);
        let first = generate().unwrap();
        let other = generate().unwrap();
        assert!(first != other && hash(&first).is_some() && hash(&first) != hash(&other));
        for malformed in ["", "trued_", "trued_abc", &first[1..], &format!("{first}a")] {
            assert_eq!(hash(malformed), None, "{malformed}");
        }
    }
}
