//! Tests of changing and adopting branch rules.

use crate::storage::repositories;
use crate::write_gate::permit_name;
use futures::future::join_all;
use trued_model::branch_rules::{BranchRule, BranchRules};
use trued_model::labels::Labels;
use trued_model::write_gate::{Actor, Permit, Write};

use super::{execute, fileservers, on_each_engine, repository};
use crate::policy::branch_rules::{adopt, current, remove, set};

fn rule(name: &str) -> BranchRule {
    let refs = vec!["refs/heads/main".to_owned()];
    BranchRule { name: name.to_owned(), refs, ..BranchRule::default() }
}

on_each_engine! {
    async fn only_an_admin_reuses_the_name_of_a_protected_repository(db) {
        let on = fileservers(db, 3).await;
        let id = repository(db, "site", 3, &on).await.id;
        repositories::remove(db, Permit::for_repair(id)).await.unwrap();
        let may_create = async |actor, name| {
            permit_name(db, Write::Create, actor, name, None).await.unwrap().is_ok()
        };
        assert!(may_create(Actor::Operator, "site").await);

        set(db, &BranchRule { repositories: vec!["**".to_owned()], ..rule("a") }).await.unwrap();
        assert!(!may_create(Actor::Operator, "site").await);
        assert!(may_create(Actor::Admin, "site").await);
        assert!(may_create(Actor::Operator, "unused").await);
        let may_undelete = async |id| {
            permit_name(db, Write::Undelete, Actor::Operator, "site", Some(id)).await.unwrap().is_ok()
        };
        assert!(may_undelete(id).await);

        // A newer holder is renamed, and then purged. The rules select its new name, and a label.
        let newer = repository(db, "site", 3, &on).await.id;
        repositories::rename(db, newer, &Permit::for_repair("www".to_owned())).await.unwrap();
        set(db, &BranchRule { repositories: vec!["www".to_owned()], ..rule("a") }).await.unwrap();
        assert!(!may_create(Actor::Operator, "site").await && !may_undelete(id).await);
        execute(db, "DELETE FROM replicas").await;
        repositories::remove(db, Permit::for_repair(newer)).await.unwrap();
        let labels = Labels([("tier".to_owned(), "gold".to_owned())].into());
        set(db, &BranchRule { labels, ..rule("a") }).await.unwrap();
        assert!(!may_create(Actor::Operator, "www").await);
    }

    async fn concurrent_changes_are_all_kept(db) {
        assert_eq!(current(db).await.unwrap(), BranchRules::default());
        let rules = ["a", "b", "c", "d"].map(rule);
        for result in join_all(rules.iter().map(|rule| set(db, rule))).await {
            result.unwrap();
        }
        let stored = current(db).await.unwrap();
        assert_eq!(stored.rules, rules);
        assert!(stored.version > 1_000_000_000_000, "the version is a time");

        assert!(!remove(db, "absent").await.unwrap());
        assert_eq!(current(db).await.unwrap().version, stored.version);
        assert!(remove(db, "a").await.unwrap());
        assert!(current(db).await.unwrap().version > stored.version);
    }

    async fn adopting_drops_no_later_rule_and_never_lowers_the_version(db) {
        let found = BranchRules { version: 1 << 60, rules: vec![rule("a")] };
        adopt(db, &found).await.unwrap();
        assert_eq!(current(db).await.unwrap(), found);
        set(db, &rule("b")).await.unwrap();
        assert_eq!(current(db).await.unwrap().version, found.version + 1);
        adopt(db, &BranchRules { version: 5, rules: vec![rule("c")] }).await.unwrap();
        let rules = ["a", "b", "c"].map(rule).to_vec();
        assert_eq!(current(db).await.unwrap(), BranchRules { version: found.version + 2, rules });

        execute(db, "UPDATE branch_rules SET rules = 'x'").await;
        assert!(current(db).await.is_err());
    }
}
