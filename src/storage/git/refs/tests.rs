//! Tests of the text format and of reading refs from files.

use super::*;
use std::fs;

const ONE: &str = "1111111111111111111111111111111111111111";

fn parse(text: &str) -> Result<RefSnapshot, RefListError> {
    RefSnapshot::parse(text.as_bytes(), ObjectFormat::Sha1)
}

#[test]
fn text_format_is_sorted_and_round_trips() {
    let text =
        format!("HEAD ref:refs/heads/main\n{ONE} refs/heads/b\nref:refs/heads/b refs/heads/a\n");
    let refs = parse(&text).unwrap();
    let sorted =
        format!("HEAD ref:refs/heads/main\nref:refs/heads/b refs/heads/a\n{ONE} refs/heads/b\n");
    assert_eq!(refs.to_text(), sorted.as_bytes());
    assert_eq!(parse(&sorted).unwrap(), refs);
    assert_eq!(refs.tips(), [ONE]);
}

#[test]
fn rejects_invalid_ref_lists() {
    let zero = "0".repeat(40);
    let bad = [
        String::new(),
        "HEAD ref:refs/heads/main".to_owned(),
        format!("{ONE} refs/heads/a\n"),
        "HEAD ref:../config\n".to_owned(),
        "HEAD ref:FETCH_HEAD\n".to_owned(),
        format!("HEAD {ONE}0\n"),
        format!("HEAD {ONE}\n{ONE} ../x\n"),
        format!("HEAD {ONE}\n{ONE} refs/heads/../../config\n"),
        format!("HEAD {ONE}\n{zero} refs/heads/a\n"),
        format!("HEAD {ONE}\n{ONE} refs/heads/a\n{ONE} refs/heads/a\n"),
        format!("HEAD {ONE}\n{ONE} refs/heads/a\n{ONE} refs/heads/a-b\n{ONE} refs/heads/a/b\n"),
        format!("HEAD {ONE}\nref:/etc/passwd refs/heads/a\n"),
        format!("HEAD {ONE}\n{ONE}\n"),
    ];
    for text in bad {
        assert!(parse(&text).is_err(), "{text:?}");
    }
}

fn repository() -> tempfile::TempDir {
    let temp = tempfile::tempdir().unwrap();
    fs::create_dir_all(temp.path().join("refs/heads")).unwrap();
    fs::write(temp.path().join("HEAD"), "ref: refs/heads/main\n").unwrap();
    temp
}

fn read(temp: &tempfile::TempDir) -> Result<RefSnapshot, trued_model::wire::RpcError> {
    RefSnapshot::read(temp.path(), ObjectFormat::Sha1)
}

#[test]
fn loose_ref_overrides_packed_and_locks_are_ignored() {
    let temp = repository();
    let two = "2".repeat(40);
    fs::write(
        temp.path().join("packed-refs"),
        format!(
            "# pack-refs with: peeled fully-peeled sorted \n{ONE} refs/heads/a\n^{two}\n\
             {ONE} refs/heads/b\n"
        ),
    )
    .unwrap();
    fs::write(temp.path().join("refs/heads/b"), format!("{two}\n")).unwrap();
    fs::write(temp.path().join("refs/heads/c.lock"), "").unwrap();
    let found = read(&temp).unwrap();
    let expected = format!("HEAD ref:refs/heads/main\n{ONE} refs/heads/a\n{two} refs/heads/b\n");
    assert_eq!(String::from_utf8(found.to_text()).unwrap(), expected);
}

#[test]
fn malformed_packed_refs_are_corrupt() {
    let temp = repository();
    let bad = [
        format!("{ONE} refs/heads/a\n{ONE} refs/heads"),
        format!("# pack-refs with: peeled sorted \n{ONE} refs/heads/b\n{ONE} refs/heads/a\n"),
        format!("{ONE} refs/heads/a\n{ONE} refs/heads/a\n"),
        format!("{ONE}  refs/heads/a\n"),
        format!("^{ONE}\n"),
        format!("{} refs/heads/a\n", "0".repeat(40)),
        format!("{ONE} refs/heads/a\n\n"),
        "\0\0\0\0".to_owned(),
    ];
    for text in bad {
        fs::write(temp.path().join("packed-refs"), &text).unwrap();
        let error = read(&temp).unwrap_err();
        assert_eq!(error.code, trued_model::wire::RpcErrorCode::Corrupt, "{text:?}");
    }
}

#[test]
fn accepts_unsorted_packed_refs_without_sorted_header() {
    let temp = repository();
    for header in ["", "# pack-refs with: peeled fully-peeled \n"] {
        let text = format!("{header}{ONE} refs/heads/b\n{ONE} refs/heads/a\n");
        fs::write(temp.path().join("packed-refs"), text).unwrap();
        let expected =
            format!("HEAD ref:refs/heads/main\n{ONE} refs/heads/a\n{ONE} refs/heads/b\n");
        assert_eq!(read(&temp).unwrap().to_text(), expected.as_bytes());
    }
}
