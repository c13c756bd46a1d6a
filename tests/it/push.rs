//! Pushes through a router: replication, the default branch, renames and fileserver failures.

use crate::router::{again, client, clone_url, done, on_engines, said};
use crate::support::process::signal;
use crate::support::source::{git, references, small, try_references};
use crate::support::up::{Copy, Up};
use crate::support::{secs, until};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A clone with a commit of its own, on a branch of that name.
pub fn work(place: &Path, url: &str, name: &str) -> PathBuf {
    done(place, &["clone", "-q", url, name]);
    let here = place.join(name);
    done(&here, &["checkout", "-q", "-b", name]);
    commit(&here, name);
    here
}

fn commit(here: &Path, what: &str) -> String {
    std::fs::write(here.join(what.replace('/', "-")), what).expect("written");
    git(here, &["add", "."]);
    git(here, &["commit", "-q", "-m", what]);
    git(here, &["rev-parse", "HEAD"])
}

/// Waits until so many copies are live, in sync and alike, and says what references they have: one that voted late is left
/// behind by a push, and gets what it missed a moment later.
pub fn equal(copies: impl Fn() -> Vec<Copy>, at_least: usize) -> String {
    let mut all = String::new();
    until("the copies are equal", secs(60), || {
        all = equal_copies(&copies(), at_least)?;
        Ok(())
    });
    all
}

/// What copies that are live and in sync have alike, if there are so many now.
pub fn equal_copies(copies: &[Copy], at_least: usize) -> Result<String, String> {
    let good: Vec<&Copy> = copies.iter().filter(|copy| copy.state == "live" && copy.in_sync).collect();
    if good.len() < at_least {
        return Err(format!("{} of {at_least} are good", good.len()));
    }
    let read = |copy: &&Copy| try_references(&copy.path).ok_or_else(|| format!("not readable: {copy:?}"));
    let all: Vec<String> = good.iter().map(read).collect::<Result<_, _>>()?;
    if all.windows(2).all(|two| two[0] == two[1]) { Ok(all[0].clone()) } else { Err(format!("{all:#?}")) }
}

/// The process of a fileserver's agent.
fn agent(up: i32, name: &str) -> i32 {
    let found = Command::new("pgrep")
        .args(["-P", &up.to_string(), "-f", &format!("{name}(\\.json)?( |$)")])
        .output()
        .expect("pgrep runs");
    let found = String::from_utf8_lossy(&found.stdout).into_owned();
    found.lines().next().and_then(|line| line.parse().ok()).expect("an agent")
}

#[test]
fn pushes_reach_every_replica_on_each_database_engine() {
    on_engines("router_pushes", |up| {
        let source = small(&up.sources(), "thing", 5);
        up.done(&["repo", "import", source.to_str().expect("text")]);
        let place = up.directory.path().join("clients");
        std::fs::create_dir(&place).expect("a directory");
        let url = clone_url(up, "thing");
        let here = work(&place, &url, "one");

        let text = done(&here, &["push", "origin", "one"]);
        assert!(text.contains("one -> one"), "{text}");
        assert!(equal(|| up.copies("thing"), 3).contains("refs/heads/one"));
        let many: Vec<String> = (0..1_000).map(|n| format!("HEAD:refs/heads/many/{n}")).collect();
        let fetch = ["fetch", "-q", "."].into_iter().chain(many.iter().map(String::as_str));
        git(&here, &fetch.collect::<Vec<_>>());
        let many = again(|| client(&here, &["push", "-q", "origin", "refs/heads/many/*:refs/heads/many/*"]));
        assert!(many.status.success(), "{}", said(&many));
        assert_eq!(equal(|| up.copies("thing"), 3).matches("refs/heads/many/").count(), 1_000);
        let long = up.sources().join("long");
        std::fs::create_dir(&long).expect("a directory");
        git(&long, &["init", "-q", "--object-format=sha256", "-b", "main"]);
        git(&long, &["commit", "-q", "--allow-empty", "-m", "one"]);
        up.done(&["repo", "import", long.to_str().expect("text")]);
        let two = work(&place, &clone_url(up, "long"), "two");
        done(&two, &["push", "-q", "origin", "two"]);
        let tip = git(&two, &["rev-parse", "two"]);
        assert_eq!(tip.len(), 64, "a long hash");
        assert!(equal(|| up.copies("long"), 3).contains(&format!("{tip} refs/heads/two")));

        let again = place.join("again");
        done(&place, &["clone", "-q", "--mirror", &url, "again"]);
        // A clone has what a symbolic reference leads to, and not that it is one.
        let plain = |all: &str| -> Vec<String> {
            all.lines().map(|line| line.split(' ').take(2).collect::<Vec<_>>().join(" ")).collect()
        };
        let (cloned, there) = (plain(&references(&again)), plain(&equal(|| up.copies("thing"), 3)));
        assert!(up.metrics().contains("trued_pushes_total{outcome=\"committed\"}"), "they are counted");
        assert!(cloned == there, "a clone has the same {} references, not {}", there.len(), cloned.len());
    });
}

#[test]
fn head_follows_the_first_branch_unless_an_operator_chose_one() {
    on_engines("default_branch", |up| {
        let source = small(&up.sources(), "source", 1);
        for chosen in [None, Some("main"), Some("release")] {
            let name = chosen.unwrap_or("automatic");
            up.done(&["repo", "create", name]);
            if let Some(branch) = chosen {
                up.done(&["repo", "set-head", name, branch]);
            }
            let expected = format!("HEAD refs/heads/{}\n", chosen.unwrap_or("master"));
            for refspec in ["main:master", "main:main"] {
                done(&source, &["push", &clone_url(up, name), refspec]);
                let refs = equal(|| up.copies(name), 3);
                assert!(refs.starts_with(&expected), "{name} after {refspec}: {refs}");
            }
        }
    });
}

#[test]
fn git_follows_a_rename_for_pushes_and_fetches() {
    let up = Up::start(&["--fileservers", "3"]);
    let source = small(&up.sources(), "source", 1);
    up.done(&["repo", "create", "team/old"]);
    let url = clone_url(&up, "team/old");
    up.done(&["repo", "rename", "team/old", "other/group/new"]);
    for verb in ["push", "fetch"] {
        let output = done(&source, &[verb, &url, "main"]);
        assert!(output.contains("redirecting to") && output.contains("/other/group/new"), "{output}");
    }
    assert!(equal(|| up.copies("other/group/new"), 3).contains(&git(&source, &["rev-parse", "main"])));
}

// A dead fileserver is nothing that a pusher notices; when it is back, it gets what it missed. Two dead are told.
#[test]
fn a_push_needs_a_majority_and_what_was_away_gets_what_it_missed() {
    let mut up = Up::start(&["--fileservers", "3", "--no-respawn", "--grace", "1h"]);
    let source = small(&up.sources(), "thing", 3);
    up.done(&["repo", "import", source.to_str().expect("text")]);
    let place = up.directory.path().join("clients");
    std::fs::create_dir(&place).expect("a directory");
    let url = clone_url(&up, "thing");
    let here = work(&place, &url, "one");
    let pid = up.process().pid();

    let (first, second) = (agent(pid, "fs-1"), agent(pid, "fs-2"));
    signal(first, "STOP");
    let tip = {
        done(&here, &["push", "-q", "origin", "one"]);
        git(&here, &["rev-parse", "one"])
    };
    signal(second, "STOP");
    commit(&here, "more");
    let refused = client(&here, &["push", "origin", "one"]);
    let words = said(&refused);
    assert!(!refused.status.success() && words.contains("try again"), "one of three is no majority: {words}");
    let read = done(&place, &["ls-remote", "-q", &url, "refs/heads/one"]);
    assert!(read.starts_with(&tip), "reads go on, and nothing is half done: {read}");
    signal(first, "CONT");
    signal(second, "CONT");
    until("all copies have what was acknowledged, and nothing else", secs(60), || {
        let all = equal_copies(&up.copies("thing"), 3)?;
        if all.contains(&format!("{tip} refs/heads/one")) { Ok(()) } else { Err(all) }
    });
    until("the refused push goes through now", secs(30), || {
        let output = client(&here, &["push", "origin", "one"]);
        if output.status.success() { Ok(()) } else { Err(said(&output)) }
    });
    up.met(90);
    let tip = git(&here, &["rev-parse", "one"]);
    assert!(equal(|| up.copies("thing"), 3).contains(&format!("{tip} refs/heads/one")));
}

// Fileservers die while four clients push, each to branches of its own: whatever was acknowledged is everywhere in the end.
#[test]
fn what_was_acknowledged_while_fileservers_died_is_on_every_copy_in_the_end() {
    let mut up = Up::start(&["--fileservers", "4"]);
    let source = small(&up.sources(), "thing", 3);
    up.done(&["repo", "import", source.to_str().expect("text")]);
    let place = up.directory.path().join("clients");
    std::fs::create_dir(&place).expect("a directory");
    let url = clone_url(&up, "thing");
    let clients: Vec<PathBuf> = (0..4).map(|n| work(&place, &url, &format!("c{n}"))).collect();
    let (pushes, kills) = (12, 6);
    let acknowledged: Vec<(String, String)> = std::thread::scope(|scope| {
        let pushing: Vec<_> = clients
            .iter()
            .enumerate()
            .map(|(n, here)| {
                scope.spawn(move || {
                    let push = |k: usize| {
                        let (tip, branch) =
                            (commit(here, &format!("{n}-{k}")), format!("refs/heads/c{n}/{k}"));
                        let output = client(here, &["push", "-q", "origin", &format!("HEAD:{branch}")]);
                        output.status.success().then_some((branch, tip))
                    };
                    (0..pushes).filter_map(push).collect::<Vec<_>>()
                })
            })
            .collect();
        let pid = up.process().pid();
        for k in 0..kills {
            let name = format!("fs-{}", 1 + k % 4);
            let victim = agent(pid, &name);
            signal(victim, "KILL");
            until("it is started again", secs(30), || {
                let found = Command::new("pgrep")
                    .args(["-P", &pid.to_string(), "-f", &format!("{name}(\\.json)?( |$)")])
                    .output()
                    .expect("pgrep runs");
                let found = String::from_utf8_lossy(&found.stdout).trim().to_owned();
                if found.is_empty() || found == victim.to_string() { Err(found) } else { Ok(()) }
            });
        }
        pushing.into_iter().flat_map(|one| one.join().expect("a client")).collect()
    });
    println!("{} of {} pushes were acknowledged", acknowledged.len(), 4 * pushes);
    // How many go through is chance: each is killed as soon as the one before has a process, with what it missed.
    assert!(!acknowledged.is_empty(), "none went through");
    up.met(120);
    let all = equal(|| up.copies("thing"), 3);
    for (branch, tip) in acknowledged {
        assert!(all.contains(&format!("{tip} {branch}")), "{branch} was acknowledged and is lost: {all}");
    }
}
