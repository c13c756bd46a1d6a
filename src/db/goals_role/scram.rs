//! Computes PostgreSQL SCRAM verifiers (RFC 5802), so that passwords never appear in statements
//! that the server may log.

use trued_model::hmac::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use sha2::{Digest as _, Sha256};

/// PostgreSQL's default iteration count. The password is random, so more would add no security.
const ROUNDS: u32 = 4_096;

/// Derives a password from fresh random bytes.
pub fn password(secret: &[u8; 32]) -> String {
    URL_SAFE_NO_PAD.encode(hmac(secret, b"password"))
}

/// Returns `SCRAM-SHA-256$4096:salt$stored:server`. The salt is also derived from `secret`.
pub fn verifier(password: &str, secret: &[u8; 32]) -> String {
    let salted = hmac(secret, b"salt");
    let (salt, _) = salted.split_at(16);
    let key = pbkdf2(password.as_bytes(), salt, ROUNDS);
    let stored: [u8; 32] = Sha256::digest(hmac(&key, b"Client Key")).into();
    let server = hmac(&key, b"Server Key");
    let [salt, stored, server] =
        [salt, stored.as_slice(), server.as_slice()].map(|bytes| STANDARD.encode(bytes));
    format!("SCRAM-SHA-256${ROUNDS}:{salt}${stored}:{server}")
}

/// PBKDF2 with one block.
fn pbkdf2(password: &[u8], salt: &[u8], rounds: u32) -> [u8; 32] {
    let mut last = hmac(password, &[salt, &[0, 0, 0, 1]].concat());
    let mut derived = last;
    for _ in 1..rounds {
        last = hmac(password, &last);
        derived.iter_mut().zip(last).for_each(|(derived, last)| *derived ^= last);
    }
    derived
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::hmac::hex;

    /// Uses a published PBKDF2 test vector.
    #[test]
    fn pbkdf2_matches_test_vector() {
        let key = pbkdf2(b"password", b"salt", 4_096);
        assert_eq!(hex(&key), "c5e478d59288c841aa530db6845c4c8d962893a001ce4e11a4963873aa98134a");
    }
}
