//! Public keys, each of which decides the algorithms that it verifies.

use crate::basis::KeyName;
use crate::token::Token;
use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jsonwebtoken::crypto::{self, rust_crypto::DEFAULT_PROVIDER};
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde_json::Value;

pub(crate) struct PublicKey {
    /// The `kid` of a key from a JWKS.
    id: Option<String>,
    key: DecodingKey,
    algorithms: Vec<Algorithm>,
    /// In bytes.
    signature_len: usize,
    fingerprint: [u8; 32],
}

impl PublicKey {
    pub(crate) fn from_pem(text: &str) -> anyhow::Result<Self> {
        ensure!(!text.contains("PRIVATE KEY"), "this is a private key; list its public key");
        ensure!(
            text.matches("-----BEGIN").count() == 1 && text.contains("PUBLIC KEY-----"),
            "expected exactly one public key in PEM format"
        );
        let pem = text.as_bytes();
        if let Ok(key) = DecodingKey::from_ec_pem(pem).or_else(|_| DecodingKey::from_ed_pem(pem)) {
            return Self::from_point(key);
        }
        let key = DecodingKey::from_rsa_pem(pem).context("expected an RSA, EC or Ed25519 key")?;
        let components = DEFAULT_PROVIDER.key_utils.rsa_pub_components_from_public_key;
        let (modulus, exponent) = components(key.try_get_as_bytes()?)?;
        Self::from_rsa(&modulus, &exponent)
    }

    /// Returns `None` unless this element of a JWKS is a supported key for signatures.
    pub(crate) fn from_jwk(jwk: &Value) -> Option<Self> {
        let field = |name: &str| jwk.get(name).and_then(Value::as_str);
        let bytes = |name: &str| URL_SAFE_NO_PAD.decode(field(name)?.trim_end_matches('=')).ok();
        if field("use").is_some_and(|purpose| purpose != "sig") {
            return None;
        }
        let parsed = match (field("kty")?, field("crv")) {
            ("RSA", _) => Self::from_rsa(&bytes("n")?, &bytes("e")?),
            ("EC", Some("P-256" | "P-384")) => {
                // SEC 1 marks an uncompressed point with 4.
                let point = [vec![4], bytes("x")?, bytes("y")?].concat();
                Self::from_point(DecodingKey::from_ec_der(&point))
            }
            ("OKP", Some("Ed25519")) => Self::from_point(DecodingKey::from_ed_der(&bytes("x")?)),
            _ => return None,
        };
        let mut key = parsed.ok()?;
        key.id = field("kid").map(str::to_owned);
        if let Some(name) = field("alg") {
            let only: Algorithm = name.parse().ok()?;
            key.algorithms.retain(|algorithm| *algorithm == only);
        }
        Some(key)
    }

    fn from_point(key: DecodingKey) -> anyhow::Result<Self> {
        let point = key.try_get_as_bytes()?;
        let (algorithm, signature_len) = match (key.family(), point.len()) {
            (AlgorithmFamily::Ec, 65) => (Algorithm::ES256, 64),
            (AlgorithmFamily::Ec, 97) => (Algorithm::ES384, 96),
            (AlgorithmFamily::Ed, 32) => (Algorithm::EdDSA, 64),
            _ => bail!("the curve must be P-256, P-384 or Ed25519"),
        };
        // This fails only if the point is not on the curve.
        crypto::verify("", b"", &key, algorithm).context("the curve is not supported")?;
        let fingerprint = blake3::hash(point).into();
        Ok(Self { id: None, key, algorithms: vec![algorithm], signature_len, fingerprint })
    }

    fn from_rsa(modulus: &[u8], exponent: &[u8]) -> anyhow::Result<Self> {
        let modulus = &modulus[modulus.iter().take_while(|byte| **byte == 0).count()..];
        let is_strong = modulus.len() > 256 || (modulus.len() == 256 && modulus[0] >= 0x80);
        ensure!(is_strong && modulus.len() <= 1_024, "an RSA key must have 2048 to 8192 bits");
        ensure!((1..=8).contains(&exponent.len()), "the RSA exponent is invalid");
        Ok(Self {
            id: None,
            key: DecodingKey::from_rsa_raw_components(modulus, exponent),
            algorithms: AlgorithmFamily::Rsa.algorithms().to_vec(),
            signature_len: modulus.len(),
            fingerprint: blake3::keyed_hash(blake3::hash(exponent).as_bytes(), modulus).into(),
        })
    }

    /// Returns whether a token with this `kid` may have been signed with this key.
    pub(crate) fn answers_to(&self, id: Option<&str>) -> bool {
        self.id.as_deref().zip(id).is_none_or(|(own, wanted)| own == wanted)
    }

    pub(crate) fn name(&self) -> KeyName {
        let fingerprint = blake3::Hash::from(self.fingerprint).to_string();
        KeyName { id: self.id.clone(), fingerprint }
    }

    pub(crate) fn supports(&self, algorithm: Algorithm) -> bool {
        self.algorithms.contains(&algorithm)
    }

    /// Identifies the pair of this key and a token, without revealing the token.
    pub(crate) fn digest(&self, token: &Token<'_>) -> [u8; 32] {
        blake3::keyed_hash(&self.fingerprint, token.text.as_bytes()).into()
    }

    pub(crate) fn has_signed(&self, token: &Token<'_>, algorithm: Algorithm) -> bool {
        self.supports(algorithm)
            && token.signature.len() == (self.signature_len * 4).div_ceil(3)
            && crypto::verify(token.signature, token.message.as_bytes(), &self.key, algorithm)
                .unwrap_or(false)
    }
}
