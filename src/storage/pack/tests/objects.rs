//! The rules for single objects and deltas.

use std::rc::Rc;

use crate::HashKind::Sha1;
use crate::decode::{Decoder, Object};
use crate::fsck::{self, SpecialFile};
use crate::object::{Commit, parse_tree};

fn is_plain_tree(entries: &[&[u8]]) -> bool {
    let tree: Vec<_> = entries.iter().map(|entry| [entry, &[0][..], &[1; 20]].concat()).collect();
    parse_tree(&tree.concat(), Sha1).and_then(|entries| fsck::check_tree(&entries)).is_ok()
}

#[test]
fn trees_have_plain_names_and_modes_in_order() {
    assert!(is_plain_tree(&[
        b"40000 .github",
        b"100644 a.b",
        b"40000 a",
        b"120000 b~",
        b"100755 \xff"
    ]));
    assert!(!is_plain_tree(&[b"40000 a", b"100644 a.b"]));
    assert!(!is_plain_tree(&[b"100644 a", b"100644 a.b", b"40000 a"]));
    for entry in [
        &b"040000 a"[..],
        b"100664 a",
        b"100644 ",
        b"40000 ..",
        b"100644 a/b",
        b"100644 a\\.git",
        b"40000 .GIT",
        b"40000 .git. :stream",
        b"40000 .g\xe2\x80\x8cit",
        b"40000 .git\xffx",
        b"40000 git~1",
        b"120000 ~1000000",
        b"120000 .gitignore",
        b"120000 .MAILMAP ",
        b"40000 .gitattributes",
        b"160000 .gitmodules",
    ] {
        assert!(!is_plain_tree(&[entry]), "{}", entry.escape_ascii());
    }
}

#[test]
fn commits_have_plain_identities_and_headers() {
    let is_plain = |rest: &str| {
        let text = format!("tree {}\nauthor a <a@b> 0 -0130\ncommitter {rest}", "1".repeat(40));
        Commit::parse(text.as_bytes(), Sha1).and_then(|commit| fsck::check_commit(&commit)).is_ok()
    };
    assert!(is_plain("Zoë <> 1 +0000\nencoding latin1\ngpgsig one\n \n two\n\nmessage"));
    for identity in
        ["<a> 1 +0000", "a<a> 1 +0000", "a> <a> 1 +0000", "a <a> 01 +0000", "a <a> 1 +000"]
    {
        assert!(!is_plain(&format!("{identity}\n\n")), "{identity}");
    }
    assert!(is_plain("a <a> 9999999999 +0000\n\n"));
    assert!(!is_plain(&format!("a <a> {} +0000\n\n", 1_u64 << 34)));
    for rest in ["", "\nNUL\0", " continued\n\n", "author a <a> 1 +0000\n\n", "key value"] {
        assert!(!is_plain(&format!("a <a> 1 +0000\n{rest}")), "{rest}");
    }
}

#[test]
fn special_files_have_plain_content() {
    SpecialFile::Attributes.check(&[b'a'; 2047]).unwrap();
    SpecialFile::Attributes.check(&[b'a'; 2048]).unwrap_err();

    let is_plain = |line: &str| {
        let text = format!("# Libraries\n[submodule \"lib/a\"]\n\tpath = lib/a\n\t{line}\n");
        SpecialFile::Modules.check(text.as_bytes()).is_ok()
    };
    for url in ["https://example.com/a.git", "../../a", "git@example.com:a/b", "ssh://h:22/a"] {
        assert!(is_plain(&format!("url = {url}")), "{url}");
    }
    for url in
        ["-u", "../:a", "..//a", "./%0a", "https:///a", "http://h:x/", "http://h/..", "http::a"]
    {
        assert!(!is_plain(&format!("URL = {url}")), "{url}");
    }
    for line in ["update = !sh", "path = -a", "path = \"-a\"", "[submodule \"../a\"]", "[broken"] {
        assert!(!is_plain(line), "{line}");
    }
}

#[test]
fn deltas_are_exact_and_within_the_budget() {
    let base = Object { kind: gix_object::Kind::Blob, data: Rc::new(b"base".to_vec()) };
    let apply = |delta: &[u8]| Decoder::new(100).apply(&base, delta).map(|object| object.data);
    assert_eq!(*apply(&[4, 3, 0x91, 1, 2, 1, b'k']).unwrap(), b"ask");
    for delta in [
        &[4, 0][..],
        &[5, 1, 1, b'a'],
        &[4, 2, 1, b'a'],
        &[4, 1, 2, b'a', b'b'],
        &[4, 2, 2, b'a'],
        &[4, 1, 1, b'a', 0],
        &[4, 2, 0x91, 3, 2],
        &[4, 2, 0x91, 0],
    ] {
        apply(delta).unwrap_err();
    }
    let repeated = [vec![4, 104], [0x90, 4].repeat(26)].concat();
    assert!(matches!(apply(&repeated), Err(crate::Declined::Limit(_))));
}
