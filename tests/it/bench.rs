//! `trued bench`, each command over a fleet so small that figures mean nothing: what is shown is that they measure.

use crate::commands::assert_documented;
use crate::support::process::trued;
use serde_json::Value;

/// What a command answers programs, over this database; `_` stands for a space within a word.
fn bench(database: &str, words: &str) -> Value {
    let output = trued()
        .arg("bench")
        .args(words.split(' ').map(|word| word.replace('_', " ")))
        .args(["--database-url", database, "-o", "json"])
        .output()
        .expect("runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "trued bench {words}: {said}");
    let answer = serde_json::from_slice(&output.stdout).expect(words);
    assert_documented(&format!("bench {}", words.split(' ').next().expect("a command")), &answer);
    answer
}

/// A number somewhere in an answer.
fn number(answer: &Value, path: &str) -> f64 {
    answer.pointer(path).and_then(Value::as_f64).unwrap_or_else(|| panic!("no number {path} in {answer:#}"))
}

fn whole(answer: &Value, path: &str) -> Option<i64> {
    answer.pointer(path).and_then(Value::as_i64)
}

#[test]
fn each_measurement_answers_with_its_figures() {
    let directory = tempfile::tempdir().expect("a directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    let fleet = bench(&database, "fleet --repositories 300 --fileservers 6 --racks 3 --stale 1%");
    assert_eq!(whole(&fleet, "/replicas"), Some(900));
    let goals = bench(&database, "goals --rounds 1");
    assert_eq!(goals["goals"].as_array().map(Vec::len), Some(trued::goal::shipped::FILES.len()));
    for goal in goals["goals"].as_array().expect("a list") {
        assert!(number(goal, "/median_ms") > 0.0 && goal["name"].is_string());
        assert!(number(goal, "/rows") >= 0.0 && number(goal, "/cpu_ms") >= 0.0);
    }
    let growth = bench(&database, "growth --repositories 900,300 --rounds 1");
    let sizes = [0, 1].map(|size| whole(&growth, &format!("/sizes/{size}/repositories")));
    assert_eq!(sizes, [Some(300), Some(900)]);
    assert_eq!(growth["growth"].as_array().map(Vec::len), Some(trued::goal::shipped::FILES.len() + 3));
    assert!(number(&growth, "/growth/0/ms/1") > 0.0 && growth["growth"][0]["slope"].is_number());
    let kept = format!("sqlite:{}", directory.path().join("kept.db").display());
    let growth = bench(&kept, "growth --repositories 300,200 --rounds 1 --keep");
    assert_eq!(whole(&growth, "/sizes/1/repositories"), Some(300));
    assert!(number(&bench(&kept, "goals --rounds 1"), "/total/median_ms") > 0.0, "the largest one is there");
    let again = bench(&kept, "growth --repositories 300 --rounds 1 --keep");
    assert_eq!(whole(&again, "/sizes/0/repositories"), Some(300), "and is not made anew");
    let own = bench(&kept, "goals --rounds 1 goals/writes-settle.sql");
    assert_eq!(own["goals"].as_array().map(Vec::len), Some(1));
    let merges = bench(&database, "merge --rows 200");
    let written = [0, 1, 3].map(|row| whole(&merges, &format!("/merges/{row}/written")));
    assert_eq!(written, [Some(200), Some(0), Some(200)]);
    let rounds = bench(&database, "dispatch --open 20,200 --due 20 --rounds 3");
    assert!(number(&rounds, "/dispatch/0/started") > 0.0 && number(&rounds, "/dispatch/1/median_ms") > 0.0);
    let claims = bench(&database, "claims --open 1200 --ended 1000 --turns 1");
    assert!(number(&claims, "/claims/2/claim_ms") > 0.0);
    let costs = bench(&database, "answers --open 60 --rounds 1");
    for one in costs["commands"].as_array().expect("a list") {
        // Findings are open, and no goal was evaluated.
        assert!(matches!(whole(one, "/status"), Some(0 | 3 | 7)), "{one}");
        assert!(number(one, "/median_ms") > 0.0 && number(one, "/bytes") > 0.0, "{one}");
    }
    assert!(costs["commands"].as_array().is_some_and(|all| all.len() > 20));
    let answers = costs["answers"].as_array().expect("a list");
    assert!(answers.len() > 50 && answers.iter().any(|one| one["path"] == "/metrics"));
    for one in answers {
        assert_eq!(whole(one, "/status"), Some(200), "{one}");
        assert!(number(one, "/slowest_ms") >= number(one, "/median_ms") && number(one, "/bytes") > 0.0);
    }
    let pushes = bench(&database, "push-cost --repositories 1000 --turns 1 --adds 1MiB");
    assert!(number(&pushes, "/pushes/0/push_ms") > 0.0 && number(&pushes, "/pushes/0/bytes") > 0.0);
    let attempts = bench(&database, "attempts --open 200 --for 5s");
    assert!(number(&attempts, "/attempts/0/per_second") > 0.0);
}

/// A fileserver of a sample falls silent, and all that it held is made good by the real parts.
#[test]
fn a_loss_is_told_from_its_beginning_to_its_end() {
    let directory = tempfile::tempdir().expect("a directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    bench(&database, "fleet --repositories 60 --fileservers 6 --racks 6 --stale 0%");
    let words = "agents --lifted --grace 1s --latency 1ms --schedule */2_*_*_*_*_* --for 100s";
    let story = bench(&database, words);
    assert!(number(&story, "/done_s") > 0.0, "{story:#}");
    assert!(number(&story, "/attempts") >= number(&story, "/evaluations/0/opened"));
    assert!(whole(&story, "/of_goals/replicas-suffice") >= whole(&story, "/attempts"), "{story:#}");
    assert!(number(&story, "/parts/controller") > 0.0, "{story:#}");
    assert!(number(&story, "/each/cpu_ms") < number(&story, "/whole/cpu_ms"), "{story:#}");
}

/// Without a worker nothing is repaired: what was spent meanwhile is not the cost of one repair.
#[test]
fn a_loss_without_repairs_tells_no_cost_of_each() {
    let directory = tempfile::tempdir().expect("a directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    bench(&database, "fleet --repositories 60 --fileservers 6 --racks 6 --stale 0%");
    let story = bench(&database, "agents --concurrency 0 --grace 1s --schedule */2_*_*_*_*_* --for 3s");
    assert_eq!(whole(&story, "/attempts"), Some(0), "{story:#}");
    assert!(story["each"].is_null() && number(&story, "/whole/cpu_ms") > 0.0, "{story:#}");
}

/// All fileservers of a rack fall silent, and return.
#[test]
fn a_rack_that_returns_leaves_nothing_open() {
    let directory = tempfile::tempdir().expect("a directory");
    let database = format!("sqlite:{}", directory.path().join("sample.db").display());
    bench(&database, "fleet --repositories 60 --fileservers 12 --racks 6 --stale 0%");
    let words = "agents --lose-racks 1 --back-after 30s --grace 1s --schedule */2_*_*_*_*_* --for 100s";
    let story = bench(&database, words);
    assert!(number(&story, "/done_s") > 0.0, "{story:#}");
    let brakes = story["brakes"].as_array().expect("a list");
    assert!(brakes.iter().any(|brake| brake == "rack:rack-1"), "{story:#}");
}
