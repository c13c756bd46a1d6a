//! Tests of the recorded results of placement rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use trued_model::placement::RuleResult;

use super::{Database, Duration, FileserverId, fileservers, on_each_engine, repository};
use crate::restrictions::{self, RuleResults};

fn rule(goal: &str, is_strict: bool, forbidden: &[FileserverId]) -> RuleResult {
    let forbidden = Arc::new(forbidden.iter().copied().collect());
    RuleResult { goal: goal.to_owned(), is_strict, forbidden, error: None }
}

fn failed(goal: &str, is_strict: bool) -> RuleResult {
    RuleResult { error: Some("timed out".into()), ..rule(goal, is_strict, &[]) }
}

async fn count(db: &Database) -> i64 {
    crate::testing::query(db, "SELECT count(*) FROM restrictions").scalar().await.unwrap()
}

on_each_engine! {
    async fn failed_rules_fall_back_to_their_last_verdicts(db) {
        let servers = fileservers(db, 3).await;
        let id = repository(db, "a", 1, &servers[..1]).await.id;
        let first = vec![rule("eu", true, &servers[1..2]), rule("hdd", false, &servers[..1])];
        restrictions::record(db, &[(id, first)].into(), &servers[..2]).await.unwrap();

        let failures = vec![failed("eu", true), failed("hdd", false)];
        let mut results: RuleResults = [(id, failures)].into();
        restrictions::record(db, &results, &servers).await.unwrap();
        restrictions::fall_back(db, &mut results, &servers).await.unwrap();
        assert!(results[&id][0].forbidden.iter().eq(&servers[1..]), "unknown is not allowed");
        assert!(results[&id][1].forbidden.iter().eq(&servers[..1]));
    }

    async fn equal_results_share_a_restriction_until_it_is_unused(db) {
        let servers = fileservers(db, 2).await;
        let mut results = RuleResults::new();
        for name in ["a", "b"] {
            let id = repository(db, name, 1, &servers[..1]).await.id;
            results.insert(id, vec![rule("eu", true, &servers[1..])]);
        }
        let ids: Vec<_> = results.keys().copied().collect();
        restrictions::record(db, &results, &servers).await.unwrap();
        assert_eq!(count(db).await, 1);

        crate::testing::query(db, "UPDATE restrictions SET used_at = 1").execute().await.unwrap();
        let now = db.now().await.unwrap();
        restrictions::mark_used(db, &ids).await.unwrap();
        assert_eq!(restrictions::delete_unused(db, now).await.unwrap(), 0);
        let later = now + Duration::from_hours(2);
        assert_eq!(restrictions::delete_unused(db, later).await.unwrap(), 1);
    }

    async fn rule_that_is_turned_off_and_on_gets_its_verdicts_again(db) {
        let servers = fileservers(db, 2).await;
        let id = repository(db, "a", 1, &servers[..1]).await.id;
        let results: RuleResults = [(id, vec![rule("eu", true, &servers[1..])])].into();
        restrictions::record(db, &results, &servers).await.unwrap();
        assert!(restrictions::retain_rules(db, Vec::new()).await.unwrap());
        assert!(restrictions::last_known(db, "eu", &[id]).await.unwrap().is_empty());

        restrictions::record(db, &results, &servers).await.unwrap();
        let known = restrictions::last_known(db, "eu", &[id]).await.unwrap();
        assert_eq!(known[&id], BTreeMap::from([(servers[0], true), (servers[1], false)]));
    }
}
