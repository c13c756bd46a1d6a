//! Tampering with signed documents and sealed secrets, and changes of the key.

use serde_json::{Value, json};

use super::*;

const PURPOSE: Purpose = Purpose::Manifest;
const IDENTITY: &str = "fleet/7";

fn keys(byte: u8) -> RecoveryKeys {
    RecoveryKeys::from_secret([byte; 32])
}

fn content() -> Value {
    json!({ "name": "a\",b" })
}

fn open(keys: &RecoveryKeys, document: &str) -> Opened<Value> {
    keys.open(PURPOSE, IDENTITY, document.as_bytes()).unwrap()
}

/// Returns every truncation of `text`, and every way to drop, repeat or flip a bit of one byte.
fn tampered(text: &str) -> Vec<Vec<u8>> {
    let bytes = text.as_bytes();
    let mut all = Vec::new();
    for (at, &byte) in bytes.iter().enumerate() {
        let replaced = |new: &[u8]| [&bytes[..at], new, &bytes[at + 1..]].concat();
        all.extend([bytes[..at].to_vec(), replaced(&[]), replaced(&[byte, byte])]);
        all.extend((0..8).map(|bit| replaced(&[byte ^ (1 << bit)])));
    }
    all
}

/// The expected values come from another implementation. Stored backups depend on them.
#[test]
fn formats_are_stable() {
    let document = concat!(
        r#"{"signature":"df1b415cf4eaf23a:E3ov4818tnbI7f3n9VlEIZlq9D94HneJOwcqF5C2slA=","#,
        r#""name":"a\",b"}"#
    );
    assert_eq!(keys(1).sign(PURPOSE, IDENTITY, &content()).unwrap(), document);
    assert_eq!(open(&keys(1), document).authentic(), Ok(content()));

    let sealed =
        Sealed("df1b415cf4eaf23a:qRwpIJU1vCo0yXLqfCggmJr23XnZy41C2y1LTq0Y04Y1O2bt".to_owned());
    assert_eq!(keys(1).seal(Purpose::SshHostKey, &"secret").unwrap(), sealed);
    assert_eq!(keys(1).unseal(Purpose::SshHostKey, &sealed), Ok("secret".to_owned()));
}

#[test]
fn no_changed_document_is_authentic() {
    let keys = keys(1);
    for changed in tampered(&keys.sign(PURPOSE, IDENTITY, &content()).unwrap()) {
        let opened = keys.open::<Value>(PURPOSE, IDENTITY, &changed);
        assert!(!matches!(opened, Ok(Opened::Authentic { .. })), "{}", changed.escape_ascii());
    }
}

#[test]
fn no_changed_secret_is_unsealed() {
    let keys = keys(1);
    let sealed = keys.seal(Purpose::SshHostKey, &content()).unwrap();
    for changed in tampered(&sealed.0) {
        let changed = Sealed(String::from_utf8_lossy(&changed).into_owned());
        assert!(keys.unseal::<Value>(Purpose::SshHostKey, &changed).is_err(), "{changed:?}");
    }
    assert_eq!(
        keys.unseal::<Value>(Purpose::MirrorCredentials, &sealed),
        Err(UnsealError::Damaged)
    );
}

#[test]
fn document_for_another_purpose_or_identity_is_refused_even_with_consent() {
    for (purpose, identity) in [(Purpose::Marker, IDENTITY), (PURPOSE, "fleet/70"), (PURPOSE, "")] {
        let document = keys(1).sign(purpose, identity, &content()).unwrap();
        assert_eq!(open(&keys(1), &document).accept(true), Err(Unauthentic::Forged));
    }
}

#[test]
fn content_that_cannot_be_checked_needs_consent() {
    let signed = keys(1).sign(PURPOSE, IDENTITY, &content()).unwrap();
    let unknown = Unauthentic::UnknownKey(keys(1).signing_key().unwrap());
    for (document, reason) in [(signed, unknown), (content().to_string(), Unauthentic::Unsigned)] {
        for reader in [keys(2), RecoveryKeys::default()] {
            assert_eq!(open(&reader, &document).authentic(), Err(reason.clone()));
            assert_eq!(open(&reader, &document).accept(true), Ok(content()));
        }
    }
}

#[test]
fn all_keys_read_but_only_the_fleets_key_writes() {
    let document = keys(1).sign(PURPOSE, IDENTITY, &content()).unwrap();
    let sealed = keys(1).seal(Purpose::SshHostKey, &content()).unwrap();
    let file = RecoveryKeys::parse(&(keys(2).to_file() + &keys(1).to_file())).unwrap();
    assert_eq!(file.signing_key(), keys(2).signing_key());

    let process = RecoveryKeys::default();
    for (byte, can_write) in [(1, true), (2, true), (3, false)] {
        let fleet_key = keys(byte).signing_key().unwrap();
        process.replace(&file, Some(&fleet_key));
        assert_eq!(process.signing_key().ok(), can_write.then_some(fleet_key));
        assert_eq!(open(&process, &document).authentic(), Ok(content()));
        assert_eq!(process.unseal(Purpose::SshHostKey, &sealed), Ok(content()));
    }
}

#[test]
fn short_key_is_rejected() {
    let error = RecoveryKeys::parse("# comment\r\n\nc2hvcnQ=\n").unwrap_err();
    assert_eq!(error, InvalidKeyFile { line: 3 });
}

#[test]
fn unaccepted_document_is_not_deserialized() {
    struct Unreachable;
    impl<'de> serde::Deserialize<'de> for Unreachable {
        fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
            panic!("a forged document was parsed")
        }
    }
    let keys = RecoveryKeys::from_secret([1; 32]);
    let content = serde_json::json!({ "a": 1 });
    let moved = keys.sign(Purpose::Marker, "another", &content).unwrap();
    for document in [moved, content.to_string()] {
        let opened =
            keys.open_accepted::<Unreachable>(Purpose::Marker, "x", document.as_bytes(), false);
        assert!(opened.unwrap().is_err());
    }
}
