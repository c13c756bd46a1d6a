//! Tests of the walk on packs that git wrote.

use super::{IndexedPack, PeeledTags, check, has_valid_checksum};
use crate::Declined;
use crate::HashKind::{Sha1, Sha256};
use crate::tests::Repository;

struct PackFiles {
    pack: Vec<u8>,
    index: Vec<u8>,
    deltas: usize,
}

impl Repository {
    /// Adds ten commits whose trees are similar enough for deltas, and returns the last.
    fn history(&self) -> String {
        let submodule = "1".repeat(2 * self.hash.id_len());
        let commits = (0..10).map(|commit| {
            let files = (0..if commit == 0 { 20 } else { 1 })
                .map(|file| format!("M 644 inline d/{file}\ndata <<END\n{commit} {file}\nEND\n"));
            let files = files.collect::<Vec<_>>().concat();
            format!(
                "commit refs/heads/main\ncommitter a <a@b> 1 +0000\ndata 0\n\
                 {files}M 160000 {submodule} module\n\n"
            )
        });
        self.git("fast-import --quiet", &commits.collect::<Vec<_>>().concat());
        self.git("rev-parse refs/heads/main", "")
    }

    fn tag(&self, object: &str, kind: &str) -> String {
        let text = format!("object {object}\ntype {kind}\ntag v\ntagger a <a@b> 1 +0000\n\nx\n");
        self.git("hash-object -t tag -w --stdin", &text)
    }

    fn reachable(&self, tip: &str) -> Vec<String> {
        let listed = self.git(&format!("rev-list --objects --no-object-names {tip}"), "");
        listed.lines().map(str::to_owned).collect()
    }

    fn pack(&self, objects: &[String], option: &str) -> PackFiles {
        let arguments = format!("pack-objects -q --no-reuse-delta {option} out");
        let name = self.git(&arguments, &format!("{}\n", objects.join("\n")));
        let [pack, index] = ["pack", "idx"].map(|extension| {
            std::fs::read(self.path().join(format!("out-{name}.{extension}"))).unwrap()
        });
        // The line of a delta ends with its depth and its base.
        let entries = self.git(&format!("verify-pack -v out-{name}.idx"), "");
        let deltas = entries.lines().filter(|line| line.split_whitespace().count() == 7).count();
        PackFiles { pack, index, deltas }
    }

    fn check(&self, packs: &[&PackFiles], tip: &str) -> Result<PeeledTags, Declined> {
        let packs: Vec<_> = packs.iter().copied().map(PackFiles::borrowed).collect();
        check(&packs, &[tip.to_owned()], self.hash, 1 << 20)
    }
}

impl PackFiles {
    fn borrowed(&self) -> IndexedPack<'_> {
        IndexedPack { pack: &self.pack, index: &self.index }
    }
}

#[test]
fn follows_both_kinds_of_delta_peels_nested_tags_and_skips_submodules() {
    for hash in [Sha1, Sha256] {
        let repository = Repository::new(hash);
        let commit = repository.history();
        let tag = repository.tag(&repository.tag(&commit, "commit"), "tag");
        for option in ["--delta-base-offset", "--no-delta-base-offset"] {
            let pack = repository.pack(&repository.reachable(&tag), option);
            assert!(pack.deltas >= 9, "{} deltas", pack.deltas);
            assert!(has_valid_checksum(&pack.pack, hash));
            assert!(has_valid_checksum(&pack.index, hash));
            let peeled = repository.check(&[&pack], &tag).unwrap();
            assert_eq!(peeled, PeeledTags::from([(tag.clone(), commit.clone())]));
            assert_eq!(repository.check(&[&pack], &commit).unwrap(), PeeledTags::new());
        }
    }
}

#[test]
fn finds_a_missing_object_of_each_type_unless_another_pack_has_it() {
    let repository = Repository::new(Sha1);
    let inner = repository.tag(&repository.history(), "commit");
    let tip = repository.tag(&inner, "tag");
    let all = repository.reachable(&tip);
    for name in [inner.as_str(), "main~9", "main~9:d", "main~9:d/0"] {
        let missing = repository.git(&format!("rev-parse {name}"), "");
        let (one, others): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|id| *id == missing);
        let [one, others] = [one, others].map(|objects| repository.pack(&objects, "-q"));
        let error = repository.check(&[&others], &tip).unwrap_err();
        assert!(matches!(&error, Declined::Missing(id) if *id == missing), "{name}: {error}");
        repository.check(&[&others, &one], &tip).unwrap();
    }
}

#[test]
fn does_not_confirm_a_wrong_type_a_foreign_index_or_too_much_data() {
    let repository = Repository::new(Sha1);
    let commit = repository.history();
    let mut objects = repository.reachable(&commit);
    let smaller = repository.pack(&objects, "-q");
    let tips = [commit];
    let error = check(&[smaller.borrowed()], &tips, Sha1, 2 << 10).unwrap_err();
    assert!(matches!(error, Declined::Limit(_)), "{error}");

    let tag = repository.tag(&tips[0], "blob");
    objects.push(tag.clone());
    let pack = repository.pack(&objects, "--window=0");
    let error = repository.check(&[&pack], &tag).unwrap_err();
    assert!(error.to_string().contains("wrong type"), "{error}");

    let mixed = PackFiles { index: smaller.index, ..pack };
    let error = repository.check(&[&mixed], &tips[0]).unwrap_err();
    assert!(error.to_string().contains("another pack"), "{error}");
}

#[test]
fn reads_a_blob_that_a_tip_or_tag_names() {
    let repository = Repository::new(Sha1);
    let blob = repository.git("hash-object -w --stdin", "the content of a blob");
    let tag = repository.tag(&blob, "blob");
    let tags = repository.pack(std::slice::from_ref(&tag), "-q");
    let mut blobs = repository.pack(std::slice::from_ref(&blob), "-q");
    for is_intact in [true, false] {
        for tip in [&blob, &tag] {
            assert_eq!(repository.check(&[&tags, &blobs], tip).is_ok(), is_intact);
        }
        // This byte is in the blob's compressed data.
        blobs.pack[20] ^= 0x40;
    }
}

#[test]
fn damage_anywhere_fails_the_checksum_and_never_panics() {
    let repository = Repository::new(Sha1);
    let commit = repository.history();
    let mut files = repository.pack(&repository.reachable(&commit), "--delta-base-offset");
    for offset in (0..files.pack.len()).step_by(37) {
        files.pack[offset] ^= 0x40;
        assert!(!has_valid_checksum(&files.pack, Sha1));
        // A damaged blob is not decoded, so either result is right.
        let _ = repository.check(&[&files], &commit);
        files.pack[offset] ^= 0x40;
    }
    assert!(!has_valid_checksum(b"short", Sha1));
}

#[test]
fn finds_the_prefix_of_whole_blobs_and_of_deltas() {
    for hash in [Sha1, Sha256] {
        let repository = Repository::new(hash);
        let common = (0..200).map(|line| line.to_string()).collect::<Vec<_>>().join("\n");
        let blobs = ["first", "second"]
            .map(|start| repository.git("hash-object -w --stdin", &format!("{start}\n{common}")));
        let mut objects = repository.reachable(&repository.history());
        assert_eq!(repository.pack(&blobs, "--delta-base-offset").deltas, 1);
        objects.extend(blobs);
        let pack = repository.pack(&objects, "--delta-base-offset").pack;

        let search = |prefix: &str, limit| {
            super::has_blob_with_prefix(&pack, prefix.as_bytes(), hash, limit)
        };
        for (prefix, expected) in [("first", true), ("second", true), ("tree ", false)] {
            assert_eq!(search(prefix, 1 << 20).unwrap(), expected, "{prefix}");
        }
        assert!(matches!(search("none", 100), Err(Declined::Limit(_))));
    }
}
