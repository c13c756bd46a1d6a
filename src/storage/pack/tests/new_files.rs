//! Which files of a push count as new.

use super::*;
use crate::{FileFilter, find_new_files};

const FILTER: FileFilter<()> = FileFilter {
    sizes: 1..=100,
    parse: |content| content.starts_with(b"line 0").then_some(()),
    unless: b"exempt",
};

#[test]
fn only_files_that_the_push_adds_to_its_tip_are_found() {
    for hash in HASHES {
        let client = Repository::new(hash);
        let server = Repository::new(hash);
        let first = client.commit("main", &(file("old", 1) + &file("gone", 1)));
        let base = client.commit("main", &format!("from {first}\nD gone\n"));
        server.receive(&client, &base, &[]);
        let found = |tip: &str, known: &[&str]| {
            let pack = server.accept(tip, &[&base], &client.thin_pack(tip, known));
            let mut pushed = ObjectStore::empty(hash);
            pushed.add_new_pack(&pack.unwrap().unwrap()).unwrap();
            let files = find_new_files(&pushed, &server.store(), &[tip.to_owned()], &FILTER);
            let paths: Vec<_> =
                files.iter().map(|(path, ())| str::from_utf8(path).unwrap()).collect();
            paths.join(" ")
        };
        let commit = |parent: &str, changes: &str| {
            client.commit("main", &format!("from {parent}\n{changes}"))
        };

        let added = commit(&base, &(file("a/b/new", 1) + &file("large", 50)));
        let later = commit(&added, "R old renamed\n");
        assert_eq!(found(&later, &[&base]), "a/b/new");
        assert_eq!(found(&added, &[]), "a/b/new", "the pack has the old file again");
        assert_eq!(found(&commit(&added, "D a\n"), &[&base]), "", "only an older commit has it");
        assert_eq!(found(&commit(&base, &file("gone", 1)), &[&base]), "gone");
        assert_eq!(found(&commit(&added, &file("exempt", 1)), &[&base]), "");
        let tag = format!("object {added}\ntype commit\ntag v\ntagger a <a@b> 1 +0000\n\nv\n");
        assert_eq!(found(&client.git("mktag", &tag), &[&base]), "a/b/new");
    }
}
