//! The format of Git tokens, shared by the API that issues them and the routers that verify them.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest as _, Sha256};

/// Distinguishes Git tokens from forge credentials and API tokens.
pub const PREFIX: &str = "truedgit_";

/// User name of anonymous Git clients. Tokens may not use it.
pub const ANONYMOUS_USER: &str = "anonymous";

/// Formats random bytes as a token.
pub fn encode(random: &[u8; 32]) -> String {
    format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(random))
}

/// Returns the SHA-256 hash of a token, or `None` if it is malformed and needs no lookup. Tokens
/// are random, so the hash needs no salt.
pub fn hash(token: &str) -> Option<[u8; 32]> {
    let random = URL_SAFE_NO_PAD.decode(token.strip_prefix(PREFIX)?).ok()?;
    (random.len() == 32).then(|| Sha256::digest(token).into())
}
