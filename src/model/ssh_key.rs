//! Parses public keys in the format of OpenSSH's `.pub` files (RFC 4253, section 6.6).

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use sha2::{Digest as _, Sha256};

/// Minimum size of an RSA modulus, in bits.
pub const MIN_RSA_BITS: u32 = 2_048;
/// Maximum length of a public key file, in bytes.
pub const MAX_FILE_LEN: usize = 16_384;
/// Number of characters of a comment that are kept.
const MAX_COMMENT_LEN: usize = 200;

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

/// Why a text is not an acceptable public key. Never quotes the text, which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SshKeyError {
    /// The text is a private key.
    #[error("this is a private key; use the public key, whose file name ends in .pub")]
    PrivateKey,
    /// The text is a certificate.
    #[error("this is a certificate; add the key of its CA to ssh.user_ca_file instead")]
    Certificate,
    /// The key is a DSA key or a short RSA key.
    #[error(
        "DSA keys and RSA keys under {MIN_RSA_BITS} bits are too weak; create a new key with \
         `ssh-keygen -t ed25519`"
    )]
    Weak,
    /// The text is anything else.
    #[error(
        "expected one Ed25519, ECDSA or RSA public key on one line, such as \
         `ssh-ed25519 AAAA... comment`"
    )]
    Malformed,
}

impl std::str::FromStr for SshPublicKey {
    type Err = SshKeyError;

    fn from_str(text: &str) -> Result<Self, SshKeyError> {
        if text.contains("PRIVATE KEY") || text.starts_with("PuTTY-User-Key-File") {
            return Err(SshKeyError::PrivateKey);
        }
        if text.len() > MAX_FILE_LEN || text.trim().contains('\n') {
            return Err(SshKeyError::Malformed);
        }
        let mut words = text.split_whitespace();
        let algorithm = words.next().unwrap_or_default();
        if algorithm.ends_with("-cert-v01@openssh.com") {
            return Err(SshKeyError::Certificate);
        }
        let blob = words.next().and_then(|word| STANDARD.decode(word).ok()).unwrap_or_default();
        check_blob(algorithm, &blob)?;
        let comment = words.collect::<Vec<_>>().join(" ");
        Ok(Self {
            algorithm: algorithm.to_owned(),
            fingerprint: format!("SHA256:{}", STANDARD_NO_PAD.encode(Sha256::digest(&blob))),
            comment: comment.chars().filter(|c| !c.is_control()).take(MAX_COMMENT_LEN).collect(),
        })
    }
}

fn check_blob(algorithm: &str, blob: &[u8]) -> Result<(), SshKeyError> {
    let fields = split_fields(blob).unwrap_or_default();
    let fields = match fields.split_first() {
        Some((name, rest)) if *name == algorithm.as_bytes() => rest,
        _ => return Err(SshKeyError::Malformed),
    };
    match (algorithm, fields) {
        ("ssh-dss", _) => Err(SshKeyError::Weak),
        ("ssh-rsa", [_, modulus]) if bit_length(modulus) < MIN_RSA_BITS => Err(SshKeyError::Weak),
        ("ssh-ed25519", [key]) | ("sk-ssh-ed25519@openssh.com", [key, _]) if key.len() == 32 => {
            Ok(())
        }
        (
            "ssh-rsa" | "ecdsa-sha2-nistp256" | "ecdsa-sha2-nistp384" | "ecdsa-sha2-nistp521",
            [_, _],
        )
        | ("sk-ecdsa-sha2-nistp256@openssh.com", [_, _, _]) => Ok(()),
        _ => Err(SshKeyError::Malformed),
    }
}

/// Splits a sequence of length-prefixed strings.
fn split_fields(mut blob: &[u8]) -> Option<Vec<&[u8]>> {
    let mut fields = Vec::new();
    while !blob.is_empty() {
        let (length, rest) = blob.split_first_chunk::<4>()?;
        let (field, rest) =
            rest.split_at_checked(usize::try_from(u32::from_be_bytes(*length)).ok()?)?;
        fields.push(field);
        blob = rest;
    }
    Some(fields)
}

/// Returns the number of significant bits of a big-endian integer.
fn bit_length(integer: &[u8]) -> u32 {
    integer.iter().fold(0, |bits, byte| if bits == 0 { 8 - byte.leading_zeros() } else { bits + 8 })
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str =
        "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKYSOHp2i2Ey3KqgJJRCu7yNkhJWryk/kn0Hhj5og/xa";

    fn encode(algorithm: &str, fields: &[&[u8]]) -> String {
        let mut blob = Vec::new();
        for field in std::iter::once(algorithm.as_bytes()).chain(fields.iter().copied()) {
            blob.extend(u32::try_from(field.len()).unwrap().to_be_bytes());
            blob.extend(field);
        }
        format!("{algorithm} {}", STANDARD.encode(blob))
    }

    #[test]
    fn fingerprint_matches_ssh_keygen() {
        let key: SshPublicKey = format!("{KEY} ann's \x1blaptop\r\n").parse().unwrap();
        assert_eq!(key.fingerprint, "SHA256:gJG4bxt93UoP7SFvaKKaMCxByU6nFByFIep/RXCe1jQ");
        assert_eq!((&*key.algorithm, &*key.comment), ("ssh-ed25519", "ann's laptop"));
    }

    #[test]
    fn rejects_anything_but_one_strong_public_key() {
        let rsa = |modulus: &[u8]| encode("ssh-rsa", &[&[1, 0, 1], modulus]);
        assert!(rsa(&[&[0_u8][..], &[0x80; 256]].concat()).parse::<SshPublicKey>().is_ok());
        for (text, error) in [
            ("-----BEGIN OPENSSH PRIVATE KEY-----\nAAAA".to_owned(), SshKeyError::PrivateKey),
            (encode("ssh-ed25519-cert-v01@openssh.com", &[]), SshKeyError::Certificate),
            (encode("ssh-dss", &[]), SshKeyError::Weak),
            (rsa(&[0x7f; 256]), SshKeyError::Weak),
            (rsa(&[&[0_u8; 200][..], &[0x80; 128]].concat()), SshKeyError::Weak),
            (encode("ssh-ed25519", &[&[1; 31]]), SshKeyError::Malformed),
            (KEY.replace("ssh-ed25519", "ssh-rsa"), SshKeyError::Malformed),
            (format!("{KEY}\n{KEY}"), SshKeyError::Malformed),
            (format!("from=\"10.0.0.1\" {KEY}"), SshKeyError::Malformed),
            (String::new(), SshKeyError::Malformed),
        ] {
            assert_eq!(text.parse::<SshPublicKey>(), Err(error), "{text}");
        }
    }
}
