//! Decides which SSH public keys are acceptable, given in the format of OpenSSH's `.pub` files.

use ssh_key::public::{KeyData, RsaPublicKey};
use ssh_key::{HashAlg, PublicKey};
use trued_model::ssh_key::SshPublicKey;

/// Minimum size of an RSA modulus, in bits.
pub const MIN_RSA_BITS: u32 = 2_048;
/// Maximum length of a public key file, in bytes.
pub const MAX_FILE_LEN: usize = 16_384;
/// Number of characters of a comment that are kept.
const MAX_COMMENT_LEN: usize = 200;

/// Why a text is not an acceptable public key. Never quotes the text, which may be secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SshKeyError {
    #[error("this is a private key; use the public key, whose file name ends in .pub")]
    PrivateKey,
    #[error("this is a certificate; add the key of its CA to ssh.user_ca_file instead")]
    Certificate,
    #[error(
        "DSA keys and RSA keys under {MIN_RSA_BITS} bits are too weak; create a new key with \
         `ssh-keygen -t ed25519`"
    )]
    Weak,
    #[error(
        "expected one Ed25519, ECDSA or RSA public key on one line, such as \
         `ssh-ed25519 AAAA... comment`"
    )]
    Malformed,
}

/// Parses one public key of a supported type and strength.
pub fn parse(text: &str) -> Result<SshPublicKey, SshKeyError> {
    if text.contains("PRIVATE KEY") || text.starts_with("PuTTY-User-Key-File") {
        return Err(SshKeyError::PrivateKey);
    }
    if text.len() > MAX_FILE_LEN || text.trim().contains('\n') {
        return Err(SshKeyError::Malformed);
    }

    // Any white space may separate the words of a pasted key.
    let mut words = text.split_whitespace();
    let algorithm = words.next().unwrap_or_default();
    if algorithm.ends_with("-cert-v01@openssh.com") {
        return Err(SshKeyError::Certificate);
    }
    if algorithm == "ssh-dss" {
        return Err(SshKeyError::Weak);
    }

    let data = words.next().unwrap_or_default();
    let key = PublicKey::from_openssh(&format!("{algorithm} {data}"))
        .map_err(|_| SshKeyError::Malformed)?;
    match key.key_data() {
        KeyData::Rsa(rsa) if modulus_bits(rsa) < MIN_RSA_BITS => return Err(SshKeyError::Weak),
        KeyData::Rsa(_)
        | KeyData::Ecdsa(_)
        | KeyData::Ed25519(_)
        | KeyData::SkEcdsaSha2NistP256(_)
        | KeyData::SkEd25519(_) => {}
        _ => return Err(SshKeyError::Malformed),
    }

    let comment = words.collect::<Vec<_>>().join(" ");
    Ok(SshPublicKey {
        algorithm: algorithm.to_owned(),
        fingerprint: key.fingerprint(HashAlg::Sha256).to_string(),
        comment: comment.chars().filter(|ch| !ch.is_control()).take(MAX_COMMENT_LEN).collect(),
    })
}

/// Returns the exact size, which `key_size` rounds up to whole bytes.
fn modulus_bits(key: &RsaPublicKey) -> u32 {
    key.key_size() - key.n().as_bytes().first().map_or(0, |byte| byte.leading_zeros())
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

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
        let key = parse(&format!("{KEY} ann's \x1blaptop\r\n")).unwrap();
        assert_eq!(key.fingerprint, "SHA256:gJG4bxt93UoP7SFvaKKaMCxByU6nFByFIep/RXCe1jQ");
        assert_eq!(key.algorithm, "ssh-ed25519");
        assert_eq!(key.comment, "ann's laptop");
    }

    #[test]
    fn rejects_anything_but_one_strong_public_key() {
        let rsa = |modulus: &[u8]| encode("ssh-rsa", &[&[1, 0, 1], modulus]);
        assert!(parse(&rsa(&[&[0_u8][..], &[0x80; 256]].concat())).is_ok());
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
            assert_eq!(parse(&text), Err(error), "{text}");
        }
    }
}
