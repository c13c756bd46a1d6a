//! Which files of a push count as new.

use super::*;
use crate::{FileFilter, TipChange, TipChanges, find_new_files};

const FILTER: FileFilter<()> = FileFilter {
    sizes: 1..=100,
    parse: |content| content.starts_with(b"line 0").then_some(()),
    unless: b"exempt",
};

fn found(repository: &Repository, old: Option<&str>, new: &str, head: Option<&str>) -> String {
    let changes = TipChanges {
        updates: vec![TipChange { old: old.map(str::to_owned), new: new.to_owned() }],
        head: head.map(str::to_owned),
        others: Vec::new(),
    };
    paths(repository, &changes)
}

fn paths(repository: &Repository, changes: &TipChanges) -> String {
    let files = find_new_files(&repository.store(), changes, &FILTER);
    let paths: Vec<_> = files.iter().map(|(path, ())| str::from_utf8(path).unwrap()).collect();
    paths.join(" ")
}

#[test]
fn only_files_that_the_push_adds_to_its_tip_are_found() {
    for hash in HASHES {
        let repository = Repository::new(hash);
        let commit = |parent: &str, changes: &str| {
            repository.commit("main", &format!("from {parent}\n{changes}"))
        };
        let first = repository.commit("main", &(file("d/old", 1) + &file("gone", 1)));
        let base = commit(&first, "D gone\n");
        let update = |new: &str| found(&repository, Some(&base), new, Some(&base));
        let create = |new: &str, head: &str| found(&repository, None, new, Some(head));

        let added = commit(&base, &(file("a/b/new", 1) + &file("large", 50)));
        assert_eq!(update(&commit(&added, "R d/old renamed\n")), "a/b/new");
        assert_eq!(update(&commit(&added, "D a\n")), "", "only an older commit has it");
        assert_eq!(update(&commit(&base, &file("gone", 1))), "gone");
        assert_eq!(update(&first), "gone", "the ref moves back");
        let tag = format!("object {added}\ntype commit\ntag v\ntagger a <a@b> 1 +0000\n\nv\n");
        assert_eq!(create(&repository.git("mktag", &tag), &base), "a/b/new");
        assert_eq!(create(&first, &base), "gone");
        assert_eq!(found(&repository, None, &base, None), "d/old", "the first push");
        assert_eq!(found(&repository, Some(&base), &added, Some(&added)), "", "catches up");

        let exempt = commit(&added, &file("exempt", 1));
        assert_eq!(update(&exempt), "");
        assert_eq!(create(&first, &exempt), "", "the default branch exempts older commits");
    }
}

#[test]
fn each_ref_is_compared_with_the_tip_that_it_continues() {
    let repository = Repository::new(HashKind::Sha1);
    let main = repository.commit("main", "");
    let side = repository.commit("side", &format!("from {main}\n{}", file("a", 1)));
    let renamed = repository.commit("side", &format!("from {side}\nR a b\n"));
    let found = |olds: &[Option<&String>]| {
        let updates =
            olds.iter().map(|old| TipChange { old: old.cloned(), new: renamed.clone() }).collect();
        let changes = TipChanges { updates, head: Some(main.clone()), others: vec![side.clone()] };
        paths(&repository, &changes)
    };
    assert_eq!(found(&[Some(&side)]), "");
    assert_eq!(found(&[None]), "", "a new ref continues the tip that it starts from");
    assert_eq!(found(&[Some(&side), Some(&main)]), "b");
}

#[test]
fn repeated_subtrees_are_read_once() {
    let repository = Repository::new(HashKind::Sha1);
    let commit = repository.commit("main", &file("file", 1));
    let mut tree = repository.git(&format!("rev-parse {commit}^{{tree}}"), "");
    for _ in 0..40 {
        tree = repository.git("mktree", &format!("40000 tree {tree}\ta\n40000 tree {tree}\tb\n"));
    }
    let text = format!("tree {tree}\nauthor a <a@b> 1 +0000\ncommitter a <a@b> 1 +0000\n\n");
    let tip = repository.git("hash-object -w -t commit --stdin", &text);
    assert_eq!(found(&repository, None, &tip, None), "a/".repeat(40) + "file");
}
