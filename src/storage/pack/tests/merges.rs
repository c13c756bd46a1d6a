//! Merges of the packs that pushes leave.

use super::{HASHES, Repository, file};
use crate::HashKind::Sha1;
use crate::decode::checksum;
use crate::{merge, merge_new};

#[test]
fn keeps_every_object_once_and_limits_chains_of_deltas() {
    for hash in HASHES {
        let client = Repository::new(hash);
        let server = Repository::new(hash);
        let commits = (0..53).map(|commit| {
            let change = file("file", 200 - commit);
            format!("commit refs/heads/main\ncommitter a <a@b> 1 +0000\ndata 0\n{change}\n")
        });
        client.git("fast-import --quiet --depth=0", &commits.collect::<Vec<_>>().concat());
        let mut tips = Vec::new();
        let mut packs = Vec::new();
        let history = client.git("rev-list --reverse main", "");
        for commit in history.lines() {
            let pack = server.accept(commit, &tips, &client.thin_pack(commit, &tips));
            let pack = pack.unwrap().unwrap();
            std::fs::write(server.pack_file(&pack.name, "pack"), &pack.pack).unwrap();
            std::fs::write(server.pack_file(&pack.name, "idx"), &pack.index).unwrap();
            packs.push(pack);
            tips = vec![commit];
        }

        let objects = server.path().join("objects");
        let names: Vec<_> = packs.iter().map(|pack| pack.name.clone()).collect();
        let merged = merge(&objects, hash, &names).unwrap();
        let packs: Vec<_> = packs.iter().collect();
        assert!(
            merge_new(hash, &packs[..50]).unwrap() == merge(&objects, hash, &names[..50]).unwrap()
        );
        assert!(merge_new(hash, &packs).is_err(), "the agent must not inflate objects");
        assert_eq!(merged.objects, 3 * 53);
        let copy = Repository::new(hash);
        copy.install(&merged);
        copy.git(&format!("fsck --strict --full {}", tips[0]), "");
        let chains = copy.git(&format!("verify-pack -s objects/pack/{}.idx", merged.name), "");
        assert!(chains.lines().last().unwrap().starts_with("chain length = 50:"), "{chains}");

        // In each of these packs, a base follows its delta.
        server.install(&merge(&objects, hash, &names[10..13]).unwrap());

        for extension in ["pack", "idx"] {
            let path = server.pack_file(&names[1], extension);
            let intact = std::fs::read(&path).unwrap();
            let mut damaged = intact.clone();
            damaged[intact.len() - 70] ^= 1;
            std::fs::write(&path, damaged).unwrap();
            let error = merge(&objects, hash, &names).unwrap_err();
            assert!(error.to_string().contains("checksum"), "{error}");
            std::fs::write(&path, intact).unwrap();
        }
    }
}

#[test]
fn writes_an_object_once_that_a_source_has_twice() {
    let repository = Repository::new(Sha1);
    let blob = repository.git("hash-object -w --stdin", "twice");
    let single = repository.git_bytes("pack-objects -q --stdout", format!("{blob}\n").as_bytes());
    let entry = &single[12..single.len() - 20];
    let mut double = [b"PACK\0\0\0\x02\0\0\0\x02", entry, entry].concat();
    double.extend_from_slice(checksum(&double, Sha1).unwrap().as_slice());
    let output = String::from_utf8(repository.git_bytes("index-pack --stdin", &double)).unwrap();
    let name = output.trim().replace('\t', "-");
    assert_eq!(merge(&repository.path().join("objects"), Sha1, &[name]).unwrap().pack, single);
}
