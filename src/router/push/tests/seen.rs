//! What pushes teach a router of fileservers, and what they make of it.

use super::*;
use crate::router::detector::{Ended, FAILURES, Sight};
use crate::router::views::Views;
use crate::telemetry::metrics::Metrics;
use tokio::time::Instant;

fn views(fleet: &Fleet) -> Arc<Views> {
    let views = Arc::new(Views::new(fleet.pushing.agents.clone(), Arc::new(Metrics::with_router().1)));
    fleet.pushing.views.set(Arc::clone(&views)).unwrap();
    views
}

on_each_engine! {
    async fn a_fileserver_that_misses_three_pushes_is_offline_until_it_takes_one(scratch) {
        let fleet = fleet(scratch, 3).await;
        let views = views(&fleet);
        let sight = || views.seen(fleet.ids[1], Instant::now()).sight;
        for (n, trouble) in ["unheard", "silent", "unheard"].into_iter().enumerate() {
            assert_eq!(sight(), Sight::Online);
            fleet.trouble(&format!("fs-2 ingest {trouble}"));
            let name = format!("refs/heads/{n}");
            assert_eq!(push(&fleet, &[create(&name)]).await[1], format!("ok {name}"));
            heal(&fleet).await;
        }
        assert_eq!(sight(), Sight::Offline);
        // It is needed now, whatever is thought of it.
        fleet.trouble("fs-1 ingest refused");
        assert_eq!(push(&fleet, &[create("refs/heads/x")]).await[1], "ok refs/heads/x");
        assert_eq!(sight(), Sight::Online);
    }

    async fn one_that_is_offline_is_not_waited_for(scratch) {
        let mut fleet = fleet(scratch, 3).await;
        let settings = &mut Arc::get_mut(&mut fleet.pushing).unwrap().settings;
        (settings.call, settings.patience) = (Duration::from_mins(5), Duration::from_mins(5));
        let views = views(&fleet);
        let place = pushes::places(fleet.db(), fleet.repository.id).await.unwrap().remove(0);
        for _ in 0..FAILURES {
            views.begin(place.id, &place.end).end(Ended::Badly);
        }
        fleet.trouble(&format!("{} ingest silent", place.end.name));
        let said = tokio::time::timeout(Duration::from_secs(30), push(&fleet, &[create("refs/heads/x")])).await;
        assert_eq!(said.unwrap()[1], "ok refs/heads/x");
    }
}
