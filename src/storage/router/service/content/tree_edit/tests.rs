//! Compares the commits that the router builds with those of git's index.

use std::path::Path;

use super::super::validate::sort_edits;
use super::*;
use trued_model::Timestamp;
use trued_model::wire::content::{GitBytes, Identity};
use trued_testkit::git::{git, git_with_input};

pub(crate) fn new_commit() -> NewCommit {
    let author = Identity {
        name: "A".to_owned(),
        email: "a@example.com".to_owned(),
        time: Timestamp::from_secs(1_700_000_000),
        offset_minutes: -90,
    };
    NewCommit { committer: author.clone(), author, message: "edit".to_owned() }
}

fn write(path: &[u8], content: &'static str, mode: Option<FileMode>) -> FileEdit {
    let action = EditAction::Write { content: content.into(), mode };
    FileEdit { path: GitBytes(path.to_vec()), action, expected: ExpectedFile::Any }
}

fn delete(path: &str) -> FileEdit {
    FileEdit { path: path.into(), action: EditAction::Delete, expected: ExpectedFile::Any }
}

fn build(
    directories: &Directories,
    mut edits: Vec<FileEdit>,
    parent: Option<String>,
) -> Result<BuiltCommit, ContentError> {
    sort_edits(&mut edits)?;
    build_commit(directories, &edits, &Copies::new(), new_commit(), parent)
}

/// Stores the pack, and checks the tree against the index after the same changes.
fn store_and_compare(repository: &Path, built: &BuiltCommit, changes: &[(&str, &[u8], &str)]) {
    git_with_input(repository, &["index-pack", "--strict", "--stdin"], &built.pack);
    for (mode, path, content) in changes {
        let id = git_with_input(repository, &["hash-object", "--stdin"], content.as_bytes());
        let line = [mode.as_bytes(), b" ", id.trim_ascii(), b"\t", *path, b"\0"].concat();
        git_with_input(repository, &["update-index", "-z", "--index-info"], &line);
    }
    let tree = git(repository, &["rev-parse", &format!("{}^{{tree}}", built.commit.id)]);
    assert_eq!(tree, built.commit.tree);
    assert_eq!(tree, git(repository, &["write-tree"]));
}

#[test]
fn builds_the_same_trees_as_git() {
    for &format in ObjectFormat::ALL {
        let directory = tempfile::tempdir().unwrap();
        let repository = directory.path();
        git(repository, &["init", "-q", &format!("--object-format={format}")]);
        let files: [(&str, &[u8], &str); 7] = [
            ("100644", b"a/b/c", "same"),
            ("100644", b"a.b", "same"),
            ("100644", b"a0", ""),
            ("100755", b"a/run", "1"),
            ("120000", b"link", "a0"),
            ("100644", b"\xff\n/-x", "2"),
            ("100644", b"a-", "3"),
        ];
        let edits =
            files.map(|(mode, path, text)| write(path, text, FileMode::parse(mode.as_bytes())));
        let root = build(&Directories::empty(format), edits.into(), None).unwrap();
        store_and_compare(repository, &root, &files);
        assert_eq!(root.files.len(), files.len());

        let tree = |path: &str| {
            let name = format!("{}:{path}", root.commit.id);
            let content = git_with_input(repository, &["cat-file", "tree", &name], b"");
            (path.as_bytes().to_vec(), Bytes::from(content))
        };
        let directories = Directories { format, trees: ["", "a", "a/b"].map(tree).into() };
        let edits = vec![delete("a/b/c"), write(b"a/run", "4", None), write(b"n/e/w", "5", None)];
        let next = build(&directories, edits, Some(root.commit.id.clone())).unwrap();
        let changes: [(&str, &[u8], &str); 3] =
            [("0", b"a/b/c", ""), ("100755", b"a/run", "4"), ("100644", b"n/e/w", "5")];
        store_and_compare(repository, &next, &changes);
        assert_eq!(
            git(repository, &["rev-parse", &format!("{}^", next.commit.id)]),
            root.commit.id
        );
    }
}

#[test]
fn files_and_directories_replace_each_other_and_links_stay_valid() {
    let directory = tempfile::tempdir().unwrap();
    let repository = directory.path();
    git(repository, &["init", "-q", "--object-format=sha1"]);
    let format = ObjectFormat::Sha1;
    let files: [(&str, &[u8], &str); 4] = [
        ("100755", b"a", "1"),
        ("100644", b"b/x", "2"),
        ("100644", b"b/y", "3"),
        ("120000", b"link", "a"),
    ];
    let edits = files.map(|(mode, path, text)| write(path, text, FileMode::parse(mode.as_bytes())));
    let root = build(&Directories::empty(format), edits.into(), None).unwrap();
    store_and_compare(repository, &root, &files);
    let tree = |path: &str| {
        let name = format!("{}:{path}", root.commit.id);
        let content = git_with_input(repository, &["cat-file", "tree", &name], b"");
        (path.as_bytes().to_vec(), Bytes::from(content))
    };
    let directories = Directories { format, trees: ["", "b"].map(tree).into() };

    for edits in [
        vec![delete("b/x"), write(b"b", "4", None)],
        vec![write(b"a", "4", None), write(b"a/x", "4", None)],
        vec![write(b"link", "a document", None)],
        vec![write(b"link", "", Some(FileMode::Symlink))],
        vec![write(b"new", "a\0", Some(FileMode::Symlink))],
    ] {
        assert!(matches!(build(&directories, edits, None), Err(ContentError::Invalid(_))));
    }

    let edits = vec![
        write(b"a/x", "4", None),
        write(b"a.b", "5", None),
        delete("a"),
        write(b"b", "6", None),
        delete("b/x"),
        delete("b/y"),
    ];
    let next = build(&directories, edits, None).unwrap();
    let changes: [(&str, &[u8], &str); 6] = [
        ("0", b"a", ""),
        ("0", b"b/x", ""),
        ("0", b"b/y", ""),
        ("100644", b"a/x", "4"),
        ("100644", b"a.b", "5"),
        ("100644", b"b", "6"),
    ];
    store_and_compare(repository, &next, &changes);
}

/// A root with a directory whose tree is not given, a file and a submodule, in historical modes.
fn old_root() -> Vec<u8> {
    let entry = |header: &str| [header.as_bytes(), b"\0", &[0xab; 20]].concat();
    ["040000 dir", "100664 file", "160000 module", "000100644 padded", "644 short"]
        .map(entry)
        .concat()
}

#[test]
fn keeps_other_entries_byte_for_byte() {
    let root = old_root();
    assert_eq!(encode_tree(parse_tree(&root, ObjectFormat::Sha1).unwrap()), root);
    assert!(parse_tree(&root[..root.len() - 1], ObjectFormat::Sha1).is_none());
    assert!(parse_tree(&root.repeat(2), ObjectFormat::Sha1).is_none());
}

#[test]
fn refuses_edits_that_do_not_fit_the_tree() {
    let trees = HashMap::from([(Vec::new(), Bytes::from(old_root()))]);
    let directories = Directories { format: ObjectFormat::Sha1, trees };
    let outcome = |edit: FileEdit| match build(&directories, vec![edit], None) {
        Ok(_) => "built",
        Err(ContentError::Invalid(_)) => "invalid",
        Err(ContentError::Conflict(_)) => "conflict",
        Err(ContentError::NotFound(_)) => "not found",
        Err(_) => "failed",
    };
    let expecting = |path: &[u8], expected| FileEdit { expected, ..write(path, "", None) };
    let blob = |byte: &str| ExpectedFile::Blob(byte.repeat(20));
    for (edit, wanted) in [
        (expecting(b"file", blob("AB")), "built"),
        (expecting(b"file", blob("cd")), "conflict"),
        (expecting(b"new", blob("ab")), "conflict"),
        (expecting(b"new", ExpectedFile::Absent), "built"),
        (expecting(b"file", ExpectedFile::Absent), "invalid"),
        (write(b"dir", "", None), "invalid"),
        (write(b"file/a", "", None), "invalid"),
        (write(b"module", "", None), "invalid"),
        (write(b"module/a", "", None), "invalid"),
        (write(b"dir/a", "", None), "failed"),
        (delete("dir"), "built"),
        (FileEdit { expected: blob("ab"), ..delete("dir") }, "invalid"),
        (delete("module"), "built"),
        (delete("new/a"), "not found"),
        (delete("file/a"), "not found"),
    ] {
        assert_eq!(outcome(edit.clone()), wanted, "{edit:?}");
    }
}
