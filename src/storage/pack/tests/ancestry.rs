//! Whether ref updates are fast-forwards.

use std::collections::HashSet;

use super::Repository;
use super::histories::{generate, import, random};
use crate::{CommitPair, HashKind, are_ancestors};

fn pair(old: &str, new: &str) -> CommitPair {
    CommitPair { old: old.to_owned(), new: new.to_owned() }
}

#[test]
fn answers_match_git_whatever_the_dates() {
    for seed in 0..6_usize {
        let mut below = random(seed);
        let commits = generate(seed, &mut below);
        let repository = Repository::new(HashKind::Sha1);
        let ids = import(&repository, &commits);

        let mut pairs = Vec::new();
        let mut expected = Vec::new();
        for new in (0..8).map(|_| &ids[below(ids.len())]).collect::<Vec<_>>() {
            let history = repository.git(&format!("rev-list {new}"), "");
            let history: HashSet<_> = history.lines().collect();
            for old in (0..20).map(|_| &ids[below(ids.len())]).chain([new]) {
                pairs.push(pair(old, new));
                expected.push(Some(history.contains(old.as_str())));
            }
        }
        let store = repository.store();
        assert_eq!(are_ancestors(&store, &pairs), expected, "seed {seed}");
        let alone = pairs.chunks(1).flat_map(|pair| are_ancestors(&store, pair));
        assert_eq!(alone.collect::<Vec<_>>(), expected, "seed {seed}");
    }
}

#[test]
fn hundreds_of_long_moves_share_one_walk() {
    let repository = Repository::new(HashKind::Sha1);
    let line = (0..20_000_usize).map(|position| (1, Vec::from_iter(position.checked_sub(1))));
    let ids = import(&repository, &line.collect::<Vec<_>>());
    let mut pairs: Vec<_> =
        (0..400).map(|branch| pair(&ids[branch], &ids[19_999 - branch])).collect();
    pairs.push(pair(&ids[19_999], &ids[0]));
    pairs.push(pair(&"1".repeat(40), &ids[0]));

    let answers = are_ancestors(&repository.store(), &pairs);
    assert_eq!(answers[..400], [Some(true); 400]);
    assert_eq!(answers[400..], [Some(false), None]);
}
