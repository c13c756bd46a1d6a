//! Tests of the rule that decides which pushes share a batch.

use super::*;

/// Offers pushes of comma-separated commands to one batch, and returns which of them fit.
fn offer(pushes: &[&str]) -> Vec<bool> {
    let current = listing(&["main 1", "a 1", "d/x 1", "link ref:a"]);
    let mut batch = PushBatch::default();
    let mut expected = Vec::new();
    let add = |push: &&str| {
        let requested: Vec<_> = push.split(", ").map(command).collect();
        let by_server = push.contains("ref:");
        let rules = CommandRules { atomic: false, by_server, format: ObjectFormat::Sha1 };
        let updates = decide(&requested, &current, rules).commands;
        assert!(!updates.is_empty(), "{push}");
        let fits = batch.try_add(&requested, &updates, &current);
        if fits {
            expected.extend(updates);
        }
        assert_eq!(batch.updates(), expected);
        fits
    };
    pushes.iter().map(add).collect()
}

#[test]
fn unrelated_pushes_share_a_batch() {
    let pushes = ["main 1 2", "link 1 2", "a-b - 2", "ab - 2", "d/x 1 -", "d/y - 2"];
    assert_eq!(offer(&pushes), [true; 6]);
}

#[test]
fn dependent_pushes_do_not_share_a_batch_in_either_order() {
    for (one, other) in [
        ("a 1 2", "a 1 3"),
        ("a 1 2", "link 1 3"),
        ("b - 2", "b/c/d - 3"),
        // A no-op or a rejected command still reads its ref.
        ("a 1 2", "a 1 1, b - 3"),
        ("a 1 2", "a 2 3, b - 3"),
        ("d/x 1 -", "d - 3, b - 3"),
        // `HEAD` and symbolic refs can affect any name.
        ("b - 2", "HEAD ref:main ref:a"),
        ("b - 2", "link ref:a -"),
        ("b - 2", "c - ref:main"),
    ] {
        assert_eq!(offer(&[one, other]), [true, false], "{one}; {other}");
        assert_eq!(offer(&[other, one]), [true, false], "{other}; {one}");
    }
}

#[test]
fn deferred_push_reserves_no_refs() {
    assert_eq!(offer(&["a 1 2", "a 1 3, b - 3", "b - 4"]), [true, false, true]);
}
