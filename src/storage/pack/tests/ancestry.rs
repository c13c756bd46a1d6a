//! Whether ref updates are fast-forwards.

use std::collections::HashSet;
use std::fmt::Write as _;

use super::Repository;
use crate::{CommitPair, HashKind, are_ancestors};

/// Imports commits, given by their time and the positions of their parents. Returns their IDs.
fn import(repository: &Repository, commits: &[(usize, Vec<usize>)]) -> Vec<String> {
    let mut input = String::new();
    for (mark, (time, parents)) in (1..).zip(commits) {
        if parents.is_empty() {
            input.push_str("reset refs/heads/main\n");
        }
        let header = format!("mark :{mark}\ncommitter a <a@b> {time} +0000");
        writeln!(input, "commit refs/heads/main\n{header}\ndata <<END\n{mark}\nEND").unwrap();
        for (index, parent) in parents.iter().enumerate() {
            let keyword = if index == 0 { "from" } else { "merge" };
            writeln!(input, "{keyword} :{}", parent + 1).unwrap();
        }
        writeln!(input, "\nget-mark :{mark}").unwrap();
    }
    repository.git("fast-import --quiet --force", &input).lines().map(str::to_owned).collect()
}

fn pair(old: &str, new: &str) -> CommitPair {
    CommitPair { old: old.to_owned(), new: new.to_owned() }
}

#[test]
fn answers_match_git_whatever_the_dates() {
    for seed in 0..6_usize {
        let mut state = seed;
        let mut below = |limit: usize| {
            state = (state * 1_103_515_245 + 12_345) % (1 << 31);
            (state >> 8) % limit
        };
        let mut commits = Vec::new();
        for position in 0..300_usize {
            let time = [position, 1, below(1_000)][seed % 3];
            let count = if position == 0 || below(50) == 0 { 0 } else { 1 + below(4) / 3 };
            let parents = (0..count).map(|_| position - 1 - below(position.min(12))).collect();
            commits.push((time, parents));
        }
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
