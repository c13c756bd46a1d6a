//! Regression and property tests of the push rules.

mod batching;
mod validation;
mod voting;

use super::*;
use crate::checksum::RefTarget;
use crate::object_format::ObjectFormat;

pub(super) fn key() -> ChecksumKey {
    ChecksumKey { id: 1, secret: [7; 32] }
}

pub(super) fn name(text: &str) -> RefName {
    RefName(text.as_bytes().to_vec())
}

/// Returns an object ID that repeats one hexadecimal digit.
pub(super) fn object(digit: char) -> RefTarget {
    RefTarget::Object(digit.to_string().repeat(40))
}

/// Parses `<name> <old> <new>`. Names default to `refs/heads/`, and each value is one digit or `-`
/// for none.
pub(super) fn command(text: &str) -> RefCommand {
    let mut fields = text.split(' ');
    let mut next = || fields.next().unwrap();
    let value = |word: &str| match word.split_once(':') {
        Some((_, to)) => Some(RefTarget::Symbolic(format!("refs/heads/{to}"))),
        None => word.chars().next().filter(|digit| *digit != '-').map(object),
    };
    let short = next();
    let long = if short.starts_with("refs/") || short == "HEAD" {
        short.into()
    } else {
        format!("refs/heads/{short}")
    };
    let old = value(next());
    let new = value(next());
    RefCommand { name: name(&long), old, new }
}

/// Builds a listing with `HEAD` at `main` from lines of the form `name digit` or `name ref:other`.
pub(super) fn listing(lines: &[&str]) -> RefListing {
    let text = lines.iter().fold("HEAD ref:refs/heads/main\n".to_owned(), |text, line| {
        let (name, to) = line.split_once(' ').unwrap();
        let to = match to.strip_prefix("ref:") {
            Some(to) => format!("ref:refs/heads/{to}"),
            None => to.repeat(40),
        };
        format!("{text}{to} refs/heads/{name}\n")
    });
    RefListing::parse(text.as_bytes(), ObjectFormat::Sha1).unwrap()
}

#[test]
fn deletions_precede_conflicting_creations() {
    let commands = ["a 1 -", "a/b - 2", "c/d 1 -", "c - 3", "e - 1", "a-b - 4"].map(command);
    let order = split_transactions(&commands);
    let names =
        |list: &[RefCommand]| list.iter().map(|entry| entry.name.to_string()).collect::<Vec<_>>();
    assert_eq!(
        names(&order.first),
        ["refs/heads/a", "refs/heads/c/d", "refs/heads/e", "refs/heads/a-b"]
    );
    assert_eq!(names(&order.second), ["refs/heads/a/b", "refs/heads/c"]);
    assert!(split_transactions(&commands[1..2]).second.is_empty());
}

#[test]
fn cannot_resume_checksum_with_different_key() {
    let before = listing(&[]).checksum(&key(), ObjectFormat::Sha1);
    assert!(checksum_after(&ChecksumKey { id: 2, secret: [7; 32] }, &before, &[]).is_none());
}

#[test]
fn incremental_head_update_matches_full_checksum() {
    let mut refs = listing(&["main 1", "other 2"]);
    let before = refs.checksum(&key(), ObjectFormat::Sha1);
    let commands = [command("HEAD ref:main ref:other")];
    refs.apply(&commands);
    assert_eq!(refs.head, RefTarget::Symbolic("refs/heads/other".into()));
    assert_eq!(
        checksum_after(&key(), &before, &commands),
        Some(refs.checksum(&key(), ObjectFormat::Sha1))
    );
}

#[test]
fn rejects_truncated_or_malformed_listing() {
    let oid = "1".repeat(40);
    for bad in [
        "HEAD ref:refs/heads/main".to_owned(),
        format!("{oid} refs/heads/main\n"),
        format!("HEAD {oid}\n{oid} refs/heads/../x\n"),
        format!("HEAD {oid}\n{oid} refs/heads/a\n{oid} refs/heads/a\n"),
        format!("HEAD {oid}\n{} refs/heads/a\n", "0".repeat(40)),
        format!("HEAD {oid}\n1111 refs/heads/a\n"),
        "\n".to_owned(),
    ] {
        assert!(RefListing::parse(bad.as_bytes(), ObjectFormat::Sha1).is_err(), "{bad:?}");
    }
}
