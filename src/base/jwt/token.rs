//! The parts of a token, before its signature is verified.

use crate::TokenError;
use crate::claims::Claims;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, AlgorithmFamily};
use serde_json::{Map, Value};

/// Maximum length of a token, in bytes.
const MAX_TOKEN_LEN: usize = 16 << 10;
/// Header fields with which a token would choose its own key, or demand an extension.
const FORBIDDEN_FIELDS: [&str; 4] = ["crit", "jku", "jwk", "x5u"];

pub(crate) struct Token<'a> {
    pub(crate) text: &'a str,
    /// The header and claims, as they were signed.
    pub(crate) message: &'a str,
    /// In base64url.
    pub(crate) signature: &'a str,
    header: Map<String, Value>,
    pub(crate) claims: Claims,
}

impl<'a> Token<'a> {
    /// Accepts anything whose issuer can be read, so that a defective token of a configured issuer
    /// is refused instead of being taken for a password.
    pub(crate) fn parse(text: &'a str) -> Option<Self> {
        let (header, rest) = text.split_once('.')?;
        let (claims, signature) = rest.split_once('.').unwrap_or((rest, ""));
        Some(Self {
            text,
            message: text.get(..header.len() + 1 + claims.len())?,
            signature,
            header: decode_object(header)?,
            claims: Claims(decode_object(claims)?),
        })
    }

    /// Checks the size and the header, and returns the algorithm that the token names.
    pub(crate) fn check_form(&self) -> Result<Algorithm, TokenError> {
        if self.text.len() > MAX_TOKEN_LEN {
            return Err(TokenError::Invalid("the token is larger than 16 KiB"));
        }
        if FORBIDDEN_FIELDS.iter().any(|field| self.header.contains_key(*field)) {
            return Err(TokenError::Invalid("the header contains crit, jku, jwk or x5u"));
        }
        let name = self.header.get("alg").and_then(Value::as_str);
        name.and_then(|name| name.parse::<Algorithm>().ok())
            .filter(|algorithm| !AlgorithmFamily::Hmac.algorithms().contains(algorithm))
            .ok_or(TokenError::Invalid("the algorithm is not supported"))
    }

    pub(crate) fn key_id(&self) -> Option<&str> {
        self.header.get("kid")?.as_str()
    }
}

fn decode_object(part: &str) -> Option<Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(part.trim_end_matches('=')).ok()?).ok()
}
