//! Compares the output of plumbing commands with git's, byte by byte.

use std::collections::BTreeSet;

use super::histories::{generate, import, random};
use super::{HASHES, Repository, file};
use crate::HashKind;
use crate::plumbing::{COMMIT_FORMAT, Command, run};

/// Returns whether the command was answered.
fn compare(repository: &Repository, command: &Command) -> bool {
    let Ok(output) = run(&mut repository.store(), command) else { return false };
    let mut input = String::new();
    let arguments = match command {
        Command::Info(ids) => {
            input = format!("info {}\n", ids.join("\ninfo "));
            "cat-file --batch-command".to_owned()
        }
        Command::Contents(id) => {
            input = format!("contents {id}\n");
            "cat-file --batch-command".to_owned()
        }
        Command::ListTree { id, is_recursive: false } => format!("ls-tree -z -l {id}"),
        Command::ListTree { id, is_recursive: true } => format!("ls-tree -z -l -r -t {id}"),
        Command::ListCommits { base, head, skip, count } => format!(
            "rev-list --no-commit-header --date=raw --encoding=UTF-8 --format={COMMIT_FORMAT} \
             --skip={skip} --max-count={count} {}{head}",
            base.as_ref().map_or_else(String::new, |base| format!("{base}.."))
        ),
        Command::CountCommits { head, limit } => {
            format!("rev-list --count --max-count={limit} {head}")
        }
        Command::CountSides { base, head } => {
            format!("rev-list --left-right --count {base}...{head}")
        }
        Command::MergeBase { base, head } => format!("merge-base {base} {head}"),
    };
    let expected = repository.git_bytes(&arguments, input.as_bytes());
    assert_eq!(
        output.escape_ascii().to_string(),
        expected.escape_ascii().to_string(),
        "{arguments}"
    );
    true
}

#[test]
fn walks_match_git() {
    for seed in [0, 2, 3, 6] {
        let mut below = random(seed);
        let repository = Repository::new(HashKind::Sha1);
        let ids = import(&repository, &generate(seed, &mut below));
        let mut merge_bases = 0;
        for _ in 0..25 {
            let [base, head] = [(); 2].map(|()| ids[below(ids.len())].clone());
            let [skip, count] = [below(5), below(60)];
            let list = |base| Command::ListCommits { base, head: head.clone(), skip, count };
            assert!(compare(&repository, &list(None)));
            let sides = Command::CountSides { base: base.clone(), head: head.clone() };
            let [behind, ahead] =
                [&base, &head].map(|id| repository.git(&format!("rev-list {id}"), ""));
            let [behind, ahead] = [&behind, &ahead].map(|ids| ids.lines().collect::<BTreeSet<_>>());
            let counts = format!("{}\t{}\n", (&behind - &ahead).len(), (&ahead - &behind).len());
            assert_eq!(run(&mut repository.store(), &sides).unwrap(), counts.as_bytes());
            // Wrong dates can mislead git.
            if seed % 3 != 2 {
                assert!(
                    compare(&repository, &list(Some(base.clone()))) && compare(&repository, &sides)
                );
            }
            merge_bases += usize::from(compare(&repository, &Command::MergeBase { base, head }));
        }
        assert!(merge_bases > 5 || seed % 3 == 2, "seed {seed}: {merge_bases}");
    }
}

#[test]
fn counts_match_git_with_and_without_bitmaps() {
    for seed in [0, 2] {
        let mut below = random(seed);
        let repository = Repository::new(HashKind::Sha1);
        let commits = generate(seed, &mut below);
        // The second import adds commits outside the pack that has the bitmaps.
        for (count, maintenance) in [(250, "repack -adq"), (250, "repack -adbq"), (300, "version")]
        {
            let ids = import(&repository, &commits[..count]);
            let heads: Vec<_> = ids.into_iter().rev().step_by(37).collect();
            for head in &heads {
                repository.git(&format!("update-ref refs/heads/at-{head} {head}"), "");
            }
            repository.git(maintenance, "");
            for head in heads {
                for limit in [below(200), 1_000] {
                    let command = Command::CountCommits { head: head.clone(), limit };
                    assert!(compare(&repository, &command));
                }
            }
        }
    }
}

#[test]
fn a_long_run_of_backdated_commits_does_not_change_a_comparison() {
    let mut commits = vec![(900, vec![]), (1_000, vec![0])];
    commits.extend((1..=12).map(|parent| (100 + parent, vec![parent])));
    commits.extend([(2_000, vec![13]), (1_500, vec![1]), (2_100, vec![14, 15])]);
    let repository = Repository::new(HashKind::Sha1);
    let ids = import(&repository, &commits);
    let command = Command::CountSides { base: ids[14].clone(), head: ids[16].clone() };
    assert_eq!(run(&mut repository.store(), &command).unwrap(), b"0\t2\n");
}

#[test]
fn objects_and_trees_match_git() {
    for hash in HASHES {
        let repository = Repository::new(hash);
        let first = repository.commit("main", &file("a/b/long", 500));
        let changes = format!(
            "from {first}\n{}{}M 755 inline \"a b\\n\"\ndata 0\nM 120000 inline link\ndata 1\na\n\
             M 160000 {first} module\n",
            file("a/b/long", 501),
            file("a.txt", 1)
        );
        repository.commit("main", &changes);
        for _ in 0..2 {
            let ids = repository.git("rev-list --objects --no-object-names main", "");
            let ids: Vec<_> = ids.lines().map(str::to_owned).collect();
            assert!(compare(&repository, &Command::Info(ids.clone())));
            assert!(ids.into_iter().all(|id| compare(&repository, &Command::Contents(id))));
            for is_recursive in [false, true] {
                let id = repository.git("rev-parse main^{tree}", "");
                assert!(compare(&repository, &Command::ListTree { id, is_recursive }));
            }
            repository.git("repack -adfq", "");
        }
        assert!(!compare(&repository, &Command::Contents("1".repeat(first.len()))));
    }
}

#[test]
fn commits_are_printed_as_git_does_or_not_at_all() {
    let repository = Repository::new(HashKind::Sha1);
    let tree = repository.git("mktree", "");
    let plain = "a <a@b> 1 +0530";
    for (author, rest, is_printed) in [
        (plain, "\n", true),
        (plain, "\n\n\nsubject \r\n\n\nbody é", true),
        (plain, "gpgsig a\n \n b\n\nencoding x\n", true),
        ("  a b \t <> 0 -1200", "\nm", true),
        (" <a@b> 1 +0000", "\nm", true),
        (plain, "encoding ISO-8859-1\n\né", false),
        ("a <a@b>", "\nm", false),
        (plain, "\na\0b", false),
    ] {
        let commit = format!("tree {tree}\nauthor {author}\ncommitter {plain}\n{rest}");
        let head = repository.git("hash-object -t commit -w --literally --stdin", &commit);
        let command = Command::ListCommits { base: None, head, skip: 0, count: 1 };
        assert_eq!(compare(&repository, &command), is_printed, "{commit}");
    }
}
