//! Tests of restoring stored goal versions when the file on disk is invalid.

use super::*;

#[tokio::test]
async fn restart_with_invalid_file_restores_stored_version() {
    let env = env().await;
    let bad = VALID.replace("id AS", "ident AS");
    for name in ["one", "two", "three"] {
        env.put(&format!("{name}.sql"), &bad.replace("goal: one", &format!("goal: {name}")));
    }
    env.put("four.sql", &VALID.replace("goal: one", "goal: four"));
    let mut library = env.load().await;
    assert!(library.needs_restore());
    assert_eq!(library.inactive(), ["one", "three", "two"]);
    let stored = [("one", VALID), ("two", "nonsense"), ("gone", VALID)];
    let stored = stored.map(|(name, text)| (name.to_owned(), text.to_owned()));
    library.restore(&BTreeMap::from(stored)).await;
    assert!(!library.needs_restore());
    assert_eq!(
        library.inactive(),
        ["three", "two"],
        "one has no stored version and the other's is invalid"
    );
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "One.");
    assert!(error(&library, "one").contains("one.sql:6:8: no such column: ident"));
    assert!(!library.reload().await.unwrap(), "the file is unchanged");
    env.put("one.sql", &VALID.replace("One.", "Mended."));
    assert!(library.reload().await.unwrap());
    assert_eq!(library.get("one").unwrap().error, None);
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "Mended.");
}

#[tokio::test]
async fn restart_with_only_other_engines_variant_restores_stored_version() {
    let env = env().await;
    env.put("one.postgres.sql", VALID);
    let mut library = env.load().await;
    library.restore(&BTreeMap::from([("one".to_owned(), VALID.to_owned())])).await;
    assert_eq!(library.running().count(), 1);
    assert!(error(&library, "one").contains("this file is for postgres"));
}

#[tokio::test]
async fn restore_is_repeated_after_database_outage() {
    let env = env().await;
    env.put("one.sql", "nonsense");
    let mut library = env.load().await;
    let stored = BTreeMap::from([("one".to_owned(), VALID.to_owned())]);
    let db = env.dir.path().join("db");
    let moved = env.dir.path().join("away");
    std::fs::rename(&db, &moved).unwrap();
    library.restore(&stored).await;
    assert!(library.needs_restore() && library.get("one").unwrap().running.is_none());
    std::fs::rename(&moved, &db).unwrap();
    library.restore(&stored).await;
    assert!(!library.needs_restore() && library.get("one").unwrap().running.is_some());
}

/// An unmounted directory looks empty, and startup declares the goals that it finds.
#[tokio::test]
async fn restart_with_missing_file_applies_grace_period() {
    let env = env().await;
    let mut library = env.load().await;
    let known = [status("x")];
    assert_eq!(library.goals_without_file(&known), ["one"]);
    library.restore(&BTreeMap::from([("one".to_owned(), VALID.to_owned())])).await;
    library.sync_states(&known);
    assert!(!library.reload().await.unwrap());
    assert_eq!(library.running().count(), 1);
    assert!(error(&library, "one").contains(
        "one.sql:1:1: the file is missing (58P01); the goal will be removed after 10 minutes"
    ));
    library.removal_grace = Duration::ZERO;
    assert!(library.reload().await.unwrap());
    assert!(library.get("one").is_none());
}
