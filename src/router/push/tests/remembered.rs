//! What a router remembers of a repository's copies for the time without SQL, beside pushes.

use super::*;
use crate::database::fileservers::{Verdict, record_verdicts};
use crate::model::fleet::Health;
use crate::router::names::{Asked, Names};
use crate::telemetry::metrics::Metrics;
use tokio::time::Instant;

/// The names of the router that takes the fleet's pushes, and its repository as clients ask for it.
async fn names(fleet: &Fleet) -> (Arc<Names>, Asked) {
    let (_, metrics) = Metrics::with_router();
    let names = Names::new(fleet.db().clone(), &crate::router::tests::settings(), Arc::new(metrics));
    let (names, asked) = (Arc::new(names), Asked::read("/a/b.git/git-upload-pack", None).unwrap());
    fleet.pushing.names.set(Arc::clone(&names)).unwrap();
    assert!(names.find(&asked).await.unwrap().is_some());
    (names, asked)
}

on_each_engine! {
    async fn where_a_push_left_a_copy_behind_nobody_reads_from_memory(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (names, asked) = names(&fleet).await;
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        assert!(names.recall(&asked, Instant::now()).is_ok(), "all copies have it");
        fleet.trouble("fs-2 finish refused");
        assert_eq!(push(&fleet, &[create("refs/heads/y")]).await[1], "ok refs/heads/y");
        assert!(names.recall(&asked, Instant::now()).is_err());
        assert_eq!(names.find(&asked).await.unwrap().unwrap().copies.len(), 2);
    }

    async fn nor_where_the_copy_is_on_a_fileserver_that_was_away(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (names, asked) = names(&fleet).await;
        let (id, health) = (fleet.ids[1], Health::Offline);
        let away = Verdict { id, health, health_since: 1, offline_ms: 0, counts: true, empty_since: None };
        record_verdicts(fleet.db(), &[away]).await.unwrap();
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        assert_eq!(fleet.in_sync().await, [true, false, true]);
        assert!(names.recall(&asked, Instant::now()).is_err());
    }

    async fn nor_where_it_settled_the_push_of_another_router(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (names, asked) = names(&fleet).await;
        fleet.left_open(&change('a', 'b'), true).await;
        fleet.done_on(3, &change('a', 'b'));
        fleet.trouble("fs-1 fence refused");
        push::line::ahead(&fleet.pushing, fleet.repository.id).await.unwrap();
        assert_eq!(fleet.in_sync().await, [false, true, true]);
        assert!(names.recall(&asked, Instant::now()).is_err());
    }

    async fn nor_where_nobody_knows_yet_whether_the_push_stands(scratch) {
        let fleet = fleet(scratch, 3).await;
        let (names, asked) = names(&fleet).await;
        let troubles = ["finish refused", "fence refused"].map(|what| [1, 2].map(|at| format!("fs-{at} {what}")));
        fleet.disks.lock().unwrap().troubles = troubles.into_iter().flatten().collect();
        let said = push(&fleet, &[create("refs/heads/x")]).await;
        assert_eq!(said.last().unwrap(), "ng refs/heads/x its outcome is not known", "{said:?}");
        assert_eq!(fleet.on_disks("refs/heads/x"), [None, None, Some('b')]);
        assert!(names.recall(&asked, Instant::now()).is_err());
    }
}
