//! What ran before a start goes on where the text on disk is no good.

use super::*;

#[tokio::test]
async fn a_start_that_finds_a_bad_file_goes_on_with_what_ran_before_it() {
    let place = place().await;
    let bad = GOOD.replace("id AS", "ident AS");
    for name in ["one", "two", "three"] {
        place.put(&format!("{name}.sql"), &bad.replace("goal: one", &format!("goal: {name}")));
    }
    place.put("four.sql", &GOOD.replace("goal: one", "goal: four"));
    let mut library = place.load().await;
    assert!(library.is_new());
    assert_eq!(library.idle(), ["one", "three", "two"]);
    let kept = [("one", GOOD), ("two", "nonsense"), ("gone", GOOD)];
    let kept = kept.map(|(name, text)| (name.to_owned(), text.to_owned()));
    library.resume(&BTreeMap::from(kept)).await;
    assert!(!library.is_new());
    assert_eq!(library.idle(), ["three", "two"], "of one nothing is known, the other is no good either");
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "One.");
    assert!(error(&library, "one").contains("one.sql:6:8: no such column: ident"));
    assert!(!library.reload().await.unwrap(), "the file is as it was");
    place.put("one.sql", &GOOD.replace("One.", "Mended."));
    assert!(library.reload().await.unwrap());
    assert_eq!(library.get("one").unwrap().error, None);
    assert_eq!(library.get("one").unwrap().running.as_ref().unwrap().summary, "Mended.");
}

#[tokio::test]
async fn weekdays_in_numbers_run_on_after_an_upgrade_and_are_told() {
    let place = place().await;
    let text = GOOD.replace("--\nSELECT", "-- schedule: 0 0 3 * * 2\n--\nSELECT");
    place.put("one.sql", &text);
    let mut library = place.load().await;
    assert_eq!(library.running().count(), 0, "nobody knows yet that it ran before");
    library.resume(&BTreeMap::from([("one".to_owned(), text.clone())])).await;
    let schedules = library.running().map(|goal| goal.schedule.as_ref().unwrap().source());
    assert_eq!(schedules.collect::<Vec<_>>(), ["0 0 3 * * MON"]);
    assert!(error(&library, "one").contains("; here they were `0 0 3 * * MON`"));
}

#[tokio::test]
async fn what_ran_before_a_start_is_asked_for_again_while_the_engine_is_away() {
    let place = place().await;
    place.put("one.sql", "nonsense");
    let mut library = place.load().await;
    let kept = BTreeMap::from([("one".to_owned(), GOOD.to_owned())]);
    let (db, away) = (place.dir.path().join("db"), place.dir.path().join("away"));
    std::fs::rename(&db, &away).unwrap();
    library.resume(&kept).await;
    assert!(library.is_new() && library.get("one").unwrap().running.is_none());
    std::fs::rename(&away, &db).unwrap();
    library.resume(&kept).await;
    assert!(!library.is_new() && library.get("one").unwrap().running.is_some());
}

/// A directory that is not mounted is an empty one, and a start declares what it finds.
#[tokio::test]
async fn a_start_that_lacks_a_goals_file_has_as_much_patience_as_who_saw_it_go() {
    let place = place().await;
    let mut library = place.load().await;
    let known = [known("x")];
    assert_eq!(library.without_file(&known), ["one"]);
    library.resume(&BTreeMap::from([("one".to_owned(), GOOD.to_owned())])).await;
    library.heed(&known);
    assert!(!library.reload().await.unwrap());
    assert_eq!(library.running().count(), 1);
    assert!(
        error(&library, "one")
            .contains("one.sql:1:1: the file is gone (58P01); the goal itself goes 10 minutes")
    );
    library.gone_after = Duration::ZERO;
    assert!(library.reload().await.unwrap());
    assert!(library.get("one").is_none());
}
