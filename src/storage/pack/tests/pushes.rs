//! Pushes, as git sends them.

use super::{HASHES, Repository, file, push};
use crate::HashKind::Sha1;
use crate::decode::checksum;
use crate::{Declined, accept, peel};

/// Returns a client and a server that both have the returned commit.
fn client_and_server(hash: crate::HashKind) -> (Repository, Repository, String) {
    let client = Repository::new(hash);
    let server = Repository::new(hash);
    let files = ["a/b/c/file", "a/b/other", "d/file", ".gitattributes"].map(|path| file(path, 100));
    let first = client.commit("main", &files.concat());
    server.receive(&client, &first, &[]);
    (client, server, first)
}

#[test]
fn accepts_ordinary_history() {
    for hash in HASHES {
        let (client, server, first) = client_and_server(hash);
        let side = client.commit("side", &format!("from {first}\n{}", file("side", 1)));
        let mut tip = first.clone();
        for changes in [
            file("a/b/c/file", 101),
            "R a/b moved/deeper\nC d copy\n".to_owned(),
            file("a/b/c/file", 100),
            [".github/ci", ".gitignore", ".mailmap", "naïve~", "empty"]
                .map(|p| file(p, 0))
                .concat(),
            format!(
                "M 120000 inline link\ndata 1\nd\nM 160000 {} module\n",
                "1".repeat(first.len())
            ),
            format!("merge {side}\n{}", file("side", 1)),
            String::new(),
            "deleteall\n".to_owned(),
        ] {
            let new = client.commit("main", &format!("from {tip}\n{changes}"));
            server.receive(&client, &new, &[&tip]);
            tip = new;
        }
        let forced = client.commit("main", &format!("from {first}\n{}", file("d/file", 102)));
        let pack = server.receive(&client, &forced, &[&tip]);
        assert!(pack.objects > 4, "the bases of the thin pack are appended");

        assert_eq!(server.accept(&side, &[&tip], b"").unwrap(), None);
        assert_eq!(server.accept(&side, &[&tip], &client.thin_pack(&side, &[&tip])).unwrap(), None);
        server.git(&format!("fsck --strict --full {tip} {forced}"), "");
    }
}

#[test]
fn accepts_and_peels_tags() {
    for hash in HASHES {
        let (client, server, commit) = client_and_server(hash);
        let tag = |object: &str, kind: &str| {
            let text = format!("object {object}\ntype {kind}\ntag v\ntagger a <a@b> 1 +0000\n\n");
            client.git("hash-object -t tag -w --stdin", &text)
        };
        let nested = tag(&tag(&commit, "commit"), "tag");
        let ids = [nested.clone(), commit.clone()];
        assert!(matches!(peel(&mut server.store(), &ids), Err(Declined::Missing(_))));
        server.receive(&client, &nested, &[&commit]);
        // The client's objects are loose, and the server's are packed.
        for repository in [&client, &server] {
            assert_eq!(peel(&mut repository.store(), &ids).unwrap(), [Some(commit.clone()), None]);
        }

        let mut branch = push(&nested, &[&nested]);
        accept(&mut server.store(), &branch, b"").unwrap();
        branch.updates[0].is_branch = true;
        accept(&mut server.store(), &branch, b"").unwrap_err();
        let wrong = tag(&commit, "tree");
        let pack = client.git_bytes("pack-objects -q --stdout", format!("{wrong}\n").as_bytes());
        let error = server.accept(&wrong, &[&commit], &pack).unwrap_err();
        assert!(error.to_string().contains("wrong type"), "{error}");
    }
}

#[test]
fn finds_objects_in_a_large_pack_and_declines_once_it_is_truncated() {
    let repository = Repository::new(Sha1);
    let blobs: Vec<_> = (0..40_000).map(|n| format!("blob\ndata <<END\n{n}\nEND\n")).collect();
    repository.git("-c core.compression=0 fast-import --quiet --depth=0", &blobs.concat());
    let ids = repository.git("cat-file --batch-all-objects --batch-check=%(objectname)", "");
    let ids: Vec<_> = ids.lines().step_by(7).map(str::to_owned).collect();
    assert_eq!(peel(&mut repository.store(), &ids).unwrap(), vec![None; ids.len()]);
    for absent in ["0", "7", "f"] {
        let result = peel(&mut repository.store(), &[absent.repeat(40)]);
        assert!(matches!(result, Err(Declined::Missing(_))));
    }

    let entry = std::fs::read_dir(repository.path().join("objects/pack")).unwrap().next().unwrap();
    let path = entry.unwrap().path().with_extension("pack");
    let pack = std::fs::read(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    std::fs::write(&path, &pack[..pack.len() - 1]).unwrap();
    peel(&mut repository.store(), &ids[..1]).unwrap_err();
}

#[test]
fn declines_if_a_stored_object_that_no_tip_reaches_is_incomplete() {
    let (client, _, first) = client_and_server(Sha1);
    let second = client.commit("main", &format!("from {first}\n{}", file("new/deep/file", 1)));
    let third = client.commit("main", &format!("from {second}\n{}", file("third", 1)));
    let pack = client.thin_pack(&third, &[&second]);
    let objects =
        client.git(&format!("rev-list --objects --no-object-names {second} ^{first}"), "");
    for missing in objects.lines().chain(["nothing"]) {
        let server = Repository::new(Sha1);
        server.receive(&client, &first, &[]);
        let others = format!("{objects}\n").replace(&format!("{missing}\n"), "");
        let stored = client.git_bytes("pack-objects -q --stdout", others.as_bytes());
        server.git_bytes("index-pack --stdin", &stored);
        assert_eq!(server.accept(&third, &[&first], &pack).is_ok(), missing == "nothing");
        assert_eq!(server.accept(&second, &[&first], b"").is_ok(), missing == "nothing");
    }
}

#[test]
fn declines_if_a_link_or_a_pushed_object_is_damaged_in_the_store() {
    let repository = Repository::new(Sha1);
    let first = repository.commit("main", &file("old", 1));
    let second = repository.commit("main", &format!("from {first}\n{}", file("new", 1)));
    let pack = repository.thin_pack(&second, &[&first]);
    for name in ["main:old", "main:new"] {
        repository.accept(&second, &[&first], &pack).unwrap();
        let id = repository.git(&format!("rev-parse {name}"), "");
        let path = repository.path().join("objects").join(&id[..2]).join(&id[2..]);
        let aside = repository.path().join("aside");
        std::fs::rename(&path, &aside).unwrap();
        assert_eq!(repository.accept(&second, &[&first], &pack).is_ok(), name == "main:new");
        std::fs::write(&path, "").unwrap();
        repository.accept(&second, &[&first], &pack).unwrap_err();
        std::fs::rename(&aside, &path).unwrap();
    }
}

#[test]
fn declines_damaged_packs_unreferenced_objects_and_excessive_sizes() {
    let (client, server, first) = client_and_server(Sha1);
    let new = client.commit("main", &format!("from {first}\n{}", file("d/file", 101)));
    let pack = client.thin_pack(&new, &[&first]);
    let content = &pack[..pack.len() - 20];
    let seal = |content: &[u8]| [content, checksum(content, Sha1).unwrap().as_slice()].concat();
    for length in 1..content.len() {
        server.accept(&new, &[&first], &seal(&content[..length])).unwrap_err();
    }
    for damaged in [seal(&[content, &[0]].concat()), [&pack[..], &[0]].concat(), seal(&pack)] {
        server.accept(&new, &[&first], &damaged).unwrap_err();
    }
    server.accept(&first, &[&first], &pack).unwrap_err();

    let size: u64 = client.git("cat-file -s main:d/file", "").parse().unwrap();
    let is_accepted = |max_object_size, max_inflated_size| {
        let push = crate::Push { max_object_size, max_inflated_size, ..push(&new, &[&first]) };
        accept(&mut server.store(), &push, &pack).is_ok()
    };
    assert!(is_accepted(size, 3 * size));
    assert!(!is_accepted(size - 1, 0));
    // The stored base counts as well as the result.
    assert!(!is_accepted(0, 2 * size));
}

#[test]
fn declines_trees_that_become_too_deep_when_they_are_moved() {
    let client = Repository::new(Sha1);
    let server = Repository::new(Sha1);
    let deep = "d/".repeat(200);
    let first = client.commit("main", &file(&format!("{deep}file"), 1));
    server.receive(&client, &first, &[]);
    let stored = client.git("rev-parse main:d", "");
    let child = |changes: &str| {
        let new = client.commit("main", &format!("from {first}\n{changes}"));
        server.accept(&new, &[&first], &client.thin_pack(&new, &[&first]))
    };
    child(&format!("M 040000 {stored} a/b/c\n")).unwrap();

    let far = "e/".repeat(100);
    let moved = format!("M 040000 {stored} {far}moved\n");
    // The walk finds the shallow copy of a new tree first in one of the two orders.
    let copied =
        |near: &str| file(&format!("{near}/{deep}new"), 1) + &format!("C {near} {far}copied\n");
    for changes in [moved, copied("a"), copied("z")] {
        assert!(matches!(child(&changes), Err(Declined::Limit("tree depth"))), "{changes}");
    }
}

#[test]
fn reads_other_tips_only_if_a_parent_is_not_a_tip() {
    let (client, server, first) = client_and_server(Sha1);
    let second = client.commit("main", &format!("from {first}\n{}", file("second", 1)));
    server.receive(&client, &second, &[&first]);
    let missing = "1".repeat(40);
    let is_accepted = |parent: &str, tips: &[&str], others: &[&str]| {
        let new = client.commit("new", &format!("from {parent}\n{}", file("new", 1)));
        let other_tips = others.iter().copied().map(str::to_owned).collect();
        let push = crate::Push { other_tips, ..push(&new, tips) };
        accept(&mut server.store(), &push, &client.thin_pack(&new, &[parent])).is_ok()
    };
    assert!(is_accepted(&second, &[&second], &[&missing]));
    assert!(is_accepted(&second, &[], &[&missing, &second]));
    assert!(is_accepted(&first, &[], &[&second]));
    assert!(!is_accepted(&first, &[], &[&missing, &second]));
    assert!(!is_accepted(&second, &[&second, &missing], &[]));
}

#[test]
fn cached_index_hides_no_loss_of_its_files() {
    let losses: [fn(&std::path::Path) -> std::io::Result<()>; 3] = [
        |path| std::fs::remove_file(path),
        |path| std::fs::write(path, ""),
        |path| std::fs::write(path, vec![0; std::fs::read(path)?.len()]),
    ];
    for (extension, lose) in
        ["pack", "idx"].into_iter().flat_map(|it| losses.map(|lose| (it, lose)))
    {
        let [client, server] = [(); 2].map(|()| Repository::new(crate::HashKind::Sha1));
        let first = client.commit("main", &file("file", 1));
        let stored = server.receive(&client, &first, &[]);
        let second = client.commit("main", &format!("from {first}\n{}", file("other", 1)));
        let pack = client.thin_pack(&second, &[&first]);
        let mut indexes = crate::IndexCache::default();
        let mut is_accepted = || {
            let store =
                crate::ObjectStore::open(&server.path().join("objects"), server.hash, &mut indexes);
            crate::accept(&mut store.unwrap(), &super::push(&second, &[]), &pack).is_ok()
        };
        assert!(is_accepted());
        lose(&server.pack_file(&stored.name, extension)).unwrap();
        assert!(!is_accepted(), "{extension}");
    }
}
