//! A patch gives the tree that its author meant, or is refused.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use trued_testkit::rng::TestRng;

use super::*;

const PATHS: [&str; 6] = ["x", "src/y", "a/z", "sp ace", "d/é", "b/q r"];
/// Content that looks like the syntax of a patch.
const AWKWARD: [&str; 8] =
    ["", "-- a/x", "++ b/x", "- ", "@@ -1 +1 @@", "```", "cr\r", "diff --git a/x b/x"];

/// Returns the new tree, or the reason for a refusal.
async fn apply(replica: &Replica, base: &str, patch: &str) -> Result<String, String> {
    let ObjectQuery::Merge { commit, .. } = replica.merge_query(base, base) else { panic!() };
    let parent = Some(replica.name(base));
    match replica.try_read(ObjectQuery::Apply { parent, patch: patch.into(), commit }).await {
        Ok((Answer::Applied { commit, .. }, _)) => Ok(commit.tree),
        Ok((other, _)) => panic!("{other:?}"),
        Err(error) => Err(format!("{error:?}")),
    }
}

fn pick<'a>(rng: &mut TestRng, choices: &[&'a str]) -> &'a str {
    choices[rng.index(choices.len())]
}

fn lines(rng: &mut TestRng, count: usize) -> String {
    let line = |_| match rng.index(3) {
        0 => format!("{}\n", pick(rng, &AWKWARD)),
        _ => format!("line {}\n", rng.index(1 << 30)),
    };
    (0..count).map(line).collect()
}

fn change(rng: &mut TestRng, files: &mut BTreeMap<&str, String>) {
    let path = pick(rng, &PATHS);
    match (files.remove(path), rng.index(5)) {
        (None, size) => {
            let text = lines(rng, [0, 1, 3, 12, 40][size]) + pick(rng, &["", "", "end", "\0"]);
            files.insert(path, text);
        }
        (Some(_), 0) => {}
        (Some(text), 1) => drop(files.insert(pick(rng, &PATHS), text)),
        (Some(text), removed) => {
            let old: Vec<_> = text.split_inclusive('\n').collect();
            let (before, after) = old.split_at(rng.index(old.len() + 1));
            let after = after.get(removed - 2..).unwrap_or_default();
            files.insert(path, before.concat() + &lines(rng, 2) + &after.concat());
        }
    }
}

/// Writes four commits to the branch.
fn write_series(replica: &Replica, rng: &mut TestRng, branch: &str) {
    let mut files = BTreeMap::new();
    let mut input = String::new();
    for changes in [6, 2, 3, 2] {
        (0..changes).for_each(|_| change(rng, &mut files));
        let _ = writeln!(input, "commit refs/heads/{branch}\ncommitter A <a@b> 1 +0000");
        input += "data 11\nm\n\n- a\n+ b\ndeleteall\n";
        for (path, text) in &files {
            let _ = writeln!(input, "M 644 inline {path}\ndata {}\n{text}", text.len());
        }
    }
    replica.feed(&["fast-import", "--quiet"], input.as_bytes());
}

/// Adds `error` to both counts of each hunk.
fn miscount(patch: &str, error: isize) -> String {
    let range = |word: &str| match word.split_once(',') {
        Some((start, count)) => match count.parse::<usize>() {
            Ok(count) => format!("{start},{}", count.saturating_add_signed(error)),
            Err(_) => word.to_owned(),
        },
        None => word.to_owned(),
    };
    let line = |line: &str| {
        let words = line.split(' ').map(range);
        if line.starts_with("@@ -") { words.collect::<Vec<_>>().join(" ") } else { line.into() }
    };
    patch.split_inclusive('\n').map(line).collect()
}

#[tokio::test]
async fn generated_patches_give_the_intended_tree_or_are_refused() {
    let replica = Replica::new(ObjectFormat::Sha1);
    for seed in 0..36 {
        let rng = &mut TestRng::new(seed);
        let head = format!("series-{seed}");
        write_series(&replica, rng, &head);
        let options = [
            "--binary",
            pick(rng, &["-M", "-C", "--no-renames"]),
            pick(rng, &["-U0", "-U1", "-U3", "-U3"]),
            pick(rng, &["--no-prefix", "--src-prefix=a/"]),
        ];
        let run = |command: &[&str], range: &str| {
            String::from_utf8(replica.run(&[command, &options, &[range]].concat(), b"")).unwrap()
        };
        let diff = |from: u8, to: u8| run(&["diff"], &format!("{head}~{from}..{head}~{to}"));
        let patch = match seed % 3 {
            0 => diff(3, 0),
            1 => diff(3, 2) + &diff(2, 1) + &diff(1, 0),
            _ => run(&["format-patch", "--stdout"], &format!("{head}~3..{head}")),
        };

        let tree = replica.id(&format!("{head}:"));
        for (sent, is_certain) in [
            (patch.clone(), true),
            (format!("Here it is:\n```diff\n{patch}```\nDone.\n"), true),
            (miscount(&patch, -1), false),
            (miscount(&patch, 1), false),
            (patch.replace("\n \n", "\n\n").trim_end_matches('\n').to_owned(), false),
        ] {
            match apply(&replica, &format!("{head}~3"), &sent).await {
                Ok(result) => assert_eq!(result, tree, "seed {seed}:\n{sent}"),
                Err(reason) => {
                    let may_fail = !is_certain || options.contains(&"-U0") || patch.is_empty();
                    assert!(may_fail, "seed {seed}: {reason}\n{sent}");
                    assert!(reason.contains("cannot apply the patch"), "seed {seed}: {reason}");
                }
            }
        }
    }
}

#[tokio::test]
async fn every_line_of_a_patch_is_applied_or_named() {
    let replica = Replica::new(ObjectFormat::Sha1);
    let new = "--- /dev/null\n+++ b/new\n";
    let five = "+1\n+2\n+3\n+4\n+5\n";
    let counted = apply(&replica, "main", &format!("{new}@@ -0,0 +1,5 @@\n{five}")).await.unwrap();
    let short = format!("{new}@@ -0,0 +1,3 @@\n{five}\n");
    assert_eq!(apply(&replica, "main", &short).await.unwrap(), counted);

    let deletion = "--- a/new\n+++ /dev/null\n@@ -1,5 +0,0 @@\n-1\n-2\n-3\n-4\n-5\n";
    let undone = apply(&replica, "main", &(short + deletion)).await;
    assert_eq!(undone.unwrap(), replica.id("main:"));

    let edit = "--- a/dir/new\n+++ b/dir/new\n";
    for (patch, line) in [
        (format!("{new}@@ -0,0 +1,6 @@\n{five}"), 3),
        (format!("{new}@@ -0,0 +1,1 @@\n+1\n2\n+3\n"), 5),
        (format!("{new}@@ -0,0 +1,1 @@\n+1"), 4),
        (format!("{new}@@\n{five}"), 3),
        (format!("{new}@@ -0,0 +1 @@\r\n+1\r\n"), 3),
        (format!("{edit}@@ -2,0 +3 @@\n+between\n"), 3),
        (format!("@@ -1 +1 @@\n-a\n+b\n{new}@@ -0,0 +1 @@\n+1\n"), 1),
        (format!("{new}@@ -0,0 +1 @@\n+1\nOnly in b: other\n"), 5),
        ("diff --git a/n b/n\nnew file mode 100644\nindex 0000000..1234567\n".to_owned(), 1),
    ] {
        let reason = apply(&replica, "main", &patch).await.unwrap_err();
        assert!(reason.contains(&format!("patch: line {line} ")), "{reason}\n{patch}");
    }
}
