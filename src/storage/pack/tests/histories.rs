//! Generated histories.

use std::fmt::Write as _;

use super::Repository;

/// Returns a source of numbers below its argument.
pub(super) fn random(mut state: usize) -> impl FnMut(usize) -> usize {
    move |limit| {
        state = (state * 1_103_515_245 + 12_345) % (1 << 31);
        (state >> 8) % limit
    }
}

/// Returns commits for [`import`]. By the seed, their dates rise, are equal, or are random.
pub(super) fn generate(
    seed: usize,
    below: &mut impl FnMut(usize) -> usize,
) -> Vec<(usize, Vec<usize>)> {
    let commit = |position: usize| {
        let time = [position / 3, 1, below(1_000)][seed % 3];
        let count = if position == 0 || below(50) == 0 { 0 } else { 1 + below(4) / 3 };
        (time, (0..count).map(|_| position - 1 - below(position.min(12))).collect())
    };
    (0..300).map(commit).collect()
}

/// Imports commits, given by their time and the positions of their parents. Returns their IDs.
pub(super) fn import(repository: &Repository, commits: &[(usize, Vec<usize>)]) -> Vec<String> {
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
