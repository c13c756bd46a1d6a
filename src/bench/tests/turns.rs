//! Looking at every copy goes on everywhere, though those that wait longest stand on one fileserver.

use crate::database::on_writer;
use crate::database::sample::Sample;
use crate::database::scratch::Scratch;
use crate::database::tests::postgres;
use crate::goal::session::Source;
use crate::goal::shipped;
use crate::goal::value::Value;
use crate::model::id::FileserverId;
use std::collections::BTreeSet;

/// All copies are due, and every one on the first fileserver for longer than any other.
const AGED: &str = "UPDATE replicas SET \
     verified_at = repository_id + CASE fileserver_id WHEN (SELECT min(id) FROM fileservers) THEN 1000 ELSE 1000000 END, \
     scrubbed_at = repository_id + CASE fileserver_id WHEN (SELECT min(id) FROM fileservers) THEN 1000 ELSE 1000000 END";

const CAUGHT_UP: &str = "UPDATE replicas SET verified_at = (SELECT now FROM clock), scrubbed_at = (SELECT now FROM clock) \
     WHERE fileserver_id > (SELECT min(id) FROM fileservers)";

async fn each_has_its_turn(scratch: Scratch) {
    let fleet = Sample { repositories: 40, fileservers: 4, racks: 4, wanted: 3, stale: 0, seed: 1 };
    let db = scratch.database();
    fleet.make(db, |_| {}).await.unwrap();
    on_writer!(db, p => sqlx::query(AGED).execute(p).await.map(drop)).unwrap();
    let source = Source::new(scratch.url()).unwrap();
    let looks = ["replicas-verified", "replicas-scrubbed"];
    for mut goal in shipped::shipped(source.engine()).unwrap() {
        if !looks.contains(&goal.name.as_str()) {
            continue;
        }
        goal.params.insert("most".to_owned(), Value::Integer(4));
        let (rows, _) = source.collect(&goal, 100).await.unwrap();
        let on: BTreeSet<FileserverId> = rows.iter().filter_map(|row| row.subject.fileserver()).collect();
        assert_eq!((rows.len(), on.len()), (4, 4), "{}", goal.name);
        goal.params.insert("most".to_owned(), Value::Integer(1_000));
        let (rows, _) = source.collect(&goal, 1_000).await.unwrap();
        assert_eq!(rows.len(), 120, "{}: all are due", goal.name);
    }
    // What the others do not need goes to the one that is behind.
    on_writer!(db, p => sqlx::query(CAUGHT_UP).execute(p).await.map(drop)).unwrap();
    for mut goal in shipped::shipped(source.engine()).unwrap() {
        if looks.contains(&goal.name.as_str()) {
            goal.params.insert("most".to_owned(), Value::Integer(12));
            assert_eq!(source.collect(&goal, 100).await.unwrap().0.len(), 12, "{}", goal.name);
        }
    }
    scratch.close().await;
}

#[tokio::test]
async fn one_fileserver_that_is_behind_keeps_no_other_from_being_looked_at_on_sqlite() {
    each_has_its_turn(Scratch::sqlite().await.unwrap()).await;
}

#[tokio::test]
async fn one_fileserver_that_is_behind_keeps_no_other_from_being_looked_at_on_postgres() {
    let Some(scratch) = postgres().await else { return };
    each_has_its_turn(scratch).await;
}
