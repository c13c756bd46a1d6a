//! An issuer of signed tokens.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use ed25519_dalek::SigningKey;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

pub const ISSUER: &str = "https://platform.example";
/// The audience of the `[[git]]` entry.
pub const AUDIENCE: &str = "trued-git";
/// The name of the public key's file, beside the issuers file.
pub const KEY_FILE: &str = "issuer.pem";

/// What precedes the 32 bytes of an Ed25519 key in DER (RFC 8410).
const PRIVATE_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// Signs tokens with a new Ed25519 key.
pub struct Issuer {
    directory: PathBuf,
    key: EncodingKey,
    public_key: [u8; 32],
}

impl Issuer {
    /// Writes the public key, and an issuers file with one `[[git]]` entry. A second issuer in the
    /// same directory replaces the first.
    pub fn new(directory: impl AsRef<Path>) -> Self {
        let seed: [u8; 32] = trued_runtime::random::secret().expect("random bytes");
        let issuer = Self {
            directory: directory.as_ref().to_path_buf(),
            key: EncodingKey::from_ed_der(&[PRIVATE_PREFIX, seed.as_slice()].concat()),
            public_key: SigningKey::from_bytes(&seed).verifying_key().to_bytes(),
        };
        let encoded = STANDARD.encode([PUBLIC_PREFIX, issuer.public_key.as_slice()].concat());
        let pem = format!("-----BEGIN PUBLIC KEY-----\n{encoded}\n-----END PUBLIC KEY-----\n");
        std::fs::write(issuer.directory.join(KEY_FILE), pem).expect("write the key");
        issuer.configure(&Self::entry("git", AUDIENCE));
        issuer
    }

    /// Returns an entry of the list `git` or `operator` that trusts the key file.
    pub fn entry(list: &str, audience: &str) -> String {
        format!("[[{list}]]\nissuer = '{ISSUER}'\naudience = '{audience}'\nkeys = ['{KEY_FILE}']\n")
    }

    /// Returns the standard claims of a token that is valid for a day.
    pub fn claims(user: &str, audience: &str) -> Value {
        let expiry = trued_runtime::clock::now().as_secs() + 86_400;
        json!({ "iss": ISSUER, "aud": audience, "sub": user, "exp": expiry })
    }

    /// Returns the value for `jwt.issuers_file`.
    pub fn issuers_file(&self) -> PathBuf {
        self.directory.join("issuers.toml")
    }

    /// Replaces the issuers file.
    pub fn configure(&self, text: &str) {
        let new = self.directory.join("issuers.new");
        std::fs::write(&new, text).expect("write the issuers file");
        std::fs::rename(new, self.issuers_file()).expect("replace the issuers file");
    }

    /// Returns a token for Git with this `trued` claim.
    pub fn sign(&self, user: &str, trued_claim: Value) -> String {
        let mut claims = Self::claims(user, AUDIENCE);
        claims["trued"] = trued_claim;
        self.sign_claims(&claims)
    }

    pub fn sign_claims(&self, claims: &Value) -> String {
        let mut header = Header::new(Algorithm::EdDSA);
        header.kid = Some(URL_SAFE_NO_PAD.encode(self.public_key));
        jsonwebtoken::encode(&header, claims, &self.key).expect("sign the token")
    }

    /// Returns the public key as an element of a JWKS.
    pub fn jwk(&self) -> Value {
        let encoded = URL_SAFE_NO_PAD.encode(self.public_key);
        json!({ "kty": "OKP", "crv": "Ed25519", "kid": encoded, "x": encoded })
    }
}
