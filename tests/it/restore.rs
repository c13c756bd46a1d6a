//! A database that went back in time: what the disks know is found, nothing of it is overwritten, a person decides. And
//! disks that went back, which a majority of them does not make right.

use crate::push::{equal, equal_copies, work};
use crate::router::{client, clone_url, done, said};
use crate::support::source::{git, git_passes, references, small};
use crate::support::up::{Copy, Up};
use crate::support::{secs, until, until_or_tell};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The database's files: SQLite keeps what was written last beside it.
const FILES: [&str; 3] = ["trued.db", "trued.db-wal", "trued.db-shm"];

fn stop(up: &mut Up) {
    up.process().signal("TERM");
    up.process().ends(secs(30));
}

/// Puts the files of one place where those of another are.
fn put(from: &Path, to: &Path) {
    for name in FILES {
        let _ = std::fs::remove_file(to.join(name));
        if from.join(name).exists() {
            std::fs::copy(from.join(name), to.join(name)).expect("copied");
        }
    }
}

#[test]
fn a_restored_database_loses_no_push_and_overwrites_nothing() {
    let mut up = Up::start(&["--fileservers", "3"]);
    let sources = up.sources();
    for name in ["lost", "kept"] {
        let source = small(&sources, name, 3);
        up.done(&["repo", "import", source.to_str().expect("text")]);
    }
    let place = up.directory.path().join("clients");
    std::fs::create_dir(&place).expect("a directory");
    let here = work(&place, &clone_url(&up, "lost"), "before");
    done(&here, &["push", "-q", "origin", "before"]);
    up.met(60);

    stop(&mut up);
    let backup = up.directory.path().join("backup");
    std::fs::create_dir(&backup).expect("a directory");
    put(&up.data(), &backup);
    up.again();
    // Its address is another one now, and each push is an epoch that the backup does not know.
    done(&here, &["remote", "set-url", "origin", &clone_url(&up, "lost")]);
    for n in 0..5 {
        git(&here, &["commit", "-q", "--allow-empty", "-m", &format!("after {n}")]);
        done(&here, &["push", "-q", "origin", "before"]);
    }
    let tip = git(&here, &["rev-parse", "HEAD"]);
    let acknowledged = equal(|| up.copies("lost"), 3);
    assert!(acknowledged.contains(&tip), "{acknowledged}");
    stop(&mut up);
    put(&backup, &up.data());
    up.again();

    // Nobody pushes, and nobody asks: the disks are compared.
    until("HISTORY_LOST is raised", secs(60), || {
        let status = up.json(&["status"]);
        let details = status["health"]["details"].as_array().cloned().unwrap_or_default();
        let lost = details.iter().find(|one| one["code"] == "HISTORY_LOST");
        match lost.and_then(|one| one["sentence"].as_str()) {
            Some(sentence) if sentence.contains("lost") && !sentence.contains("kept") => Ok(()),
            _ => Err(format!("{status:#}")),
        }
    });
    let why = up.done(&["why", "lost"]);
    assert!(why.contains("which the database does not know"), "{why}");
    done(&here, &["remote", "set-url", "origin", &clone_url(&up, "lost")]);
    let refused = client(&here, &["push", "-q", "origin", "HEAD:refs/heads/late"]);
    assert!(!refused.status.success() && said(&refused).contains("HISTORY_LOST"), "{}", said(&refused));
    // The other repository goes on.
    let other = work(&place, &clone_url(&up, "kept"), "other");
    done(&other, &["push", "-q", "origin", "other"]);
    let copies = up.copies("lost");
    assert_eq!(copies.len(), 3);
    for copy in &copies {
        assert_eq!(references(&copy.path), acknowledged, "{copy:?}");
    }

    up.done(&["repo", "adopt", "lost", "--from", &copies[0].fileserver, "--reason", "a restore", "--yes"]);
    until_or_tell(
        "it is adopted",
        secs(60),
        || {
            let status = up.json(&["status"]);
            let lost = status["health"]["codes"]
                .as_array()
                .is_some_and(|all| all.iter().any(|one| one == "HISTORY_LOST"));
            if lost { Err(format!("{status:#}")) } else { Ok(()) }
        },
        || format!("{:#}", up.json(&["attempts"])),
    );
    done(&here, &["push", "-q", "origin", "HEAD:refs/heads/late"]);
    up.met(60);
    let all = equal(|| up.copies("lost"), 3);
    assert!(all.contains(&format!("{tip} refs/heads/before")), "{all}");
    assert!(all.contains(&format!("{tip} refs/heads/late")), "{all}");
}

/// The root below which a copy stands.
fn root(copy: &Copy) -> &Path {
    copy.path.ancestors().find(|place| place.join("staging").is_dir()).expect("a root")
}

fn shell(words: &str) {
    let status = Command::new("sh").args(["-c", words]).status();
    assert!(status.expect("sh runs").success(), "{words}");
}

/// Makes a snapshot of the disk that a copy is on. Its agent is stopped.
fn keep(copy: &Copy) {
    shell(&format!("cp -a {0} {0}.snapshot", root(copy).display()));
}

/// Puts the snapshot in the disk's place.
fn put_back(copy: &Copy) {
    shell(&format!("rm -r {0} && mv {0}.snapshot {0}", root(copy).display()));
}

// Reads may go to them until they are looked at; a push finds them at once.
#[test]
fn two_copies_put_back_from_a_snapshot_are_brought_to_the_third_that_has_an_acknowledged_push() {
    let mut up = Up::start(&["--fileservers", "3"]);
    let source = small(&up.sources(), "thing", 3);
    up.done(&["repo", "import", source.to_str().expect("text")]);
    up.met(60);
    let copies = up.copies("thing");
    stop(&mut up);
    copies[..2].iter().for_each(keep);
    up.again();
    let place = up.directory.path().join("clients");
    std::fs::create_dir(&place).expect("a directory");
    let here = work(&place, &clone_url(&up, "thing"), "one");
    done(&here, &["push", "-q", "origin", "one"]);
    let acknowledged = equal(|| up.copies("thing"), 3);
    stop(&mut up);
    copies[..2].iter().for_each(put_back);
    up.again();
    until("all have it again", secs(90), || match equal_copies(&up.copies("thing"), 3)? {
        all if all == acknowledged => Ok(()),
        all => Err(all),
    });
    up.met(60);
}

/// The references that were overwritten in a copy, as its agent keeps them.
fn overwritten(copy: &Copy) -> String {
    let below =
        |place: PathBuf| std::fs::read_dir(place).into_iter().flatten().flatten().map(|entry| entry.path());
    let lists = below(root(copy).join("journal/overwritten")).flat_map(below);
    lists.map(|list| std::fs::read_to_string(list).expect("a list")).collect()
}

// Case 23: an older majority overwrote a newer minority in silence. Here no copy has what was acknowledged last.
#[test]
fn where_every_copy_went_back_a_person_chooses_and_what_the_others_had_is_kept() {
    let mut up = Up::start(&["--fileservers", "3"]);
    let source = small(&up.sources(), "thing", 3);
    up.done(&["repo", "import", source.to_str().expect("text")]);
    let place = up.directory.path().join("clients");
    std::fs::create_dir(&place).expect("a directory");
    let here = work(&place, &clone_url(&up, "thing"), "older");
    // The address is another one after each start.
    let push = |up: &Up, what: &str| {
        done(&here, &["push", "-q", &clone_url(up, "thing"), what]);
        equal(|| up.copies("thing"), 3)
    };
    push(&up, "older");
    up.met(60);
    let (copies, tip) = (up.copies("thing"), git(&here, &["rev-parse", "older"]));
    stop(&mut up);
    copies[..2].iter().for_each(keep);
    up.again();
    push(&up, ":older");
    let newer = push(&up, "main:refs/heads/newer");
    stop(&mut up);
    keep(&copies[2]);
    up.again();
    push(&up, "main:refs/heads/newest");
    stop(&mut up);
    copies.iter().for_each(put_back);
    let read = || copies.iter().map(|copy| references(&copy.path)).collect::<Vec<_>>();
    let before = read();
    assert!(before[0] == before[1] && before[2] == newer, "{before:#?}");
    up.again();

    until("a person is asked", secs(120), || {
        let status = up.json(&["status"]);
        let codes = status["health"]["codes"].as_array().expect("codes");
        if codes.iter().any(|code| code == "NO_COPY") { Ok(()) } else { Err(up.done(&["why", "thing"])) }
    });
    let story = up.done(&["why", "thing"]);
    assert!(story.contains("good copies now: 0 of 3"), "{story}");
    let refused = client(&here, &["push", "-q", &clone_url(&up, "thing"), "main:refs/heads/late"]);
    assert!(!refused.status.success(), "nobody knows what it would be pushed to: {}", said(&refused));
    assert_eq!(read(), before, "no majority overwrites anything");

    let chosen = &copies[2].fileserver;
    up.done(&["repo", "adopt", "thing", "--from", chosen, "--reason", "the newest that is left", "--yes"]);
    until("all have what was chosen", secs(180), || match equal_copies(&up.copies("thing"), 3)? {
        all if all == newer => Ok(()),
        all => Err(all),
    });
    for copy in &copies[..2] {
        let kept = overwritten(copy);
        assert!(kept.contains(&format!("{tip} refs/heads/older")), "{copy:?}: {kept}");
        assert!(git_passes(&copy.path, &["cat-file", "-e", &tip]), "what the list names is there: {copy:?}");
    }
    up.met(60);
}
