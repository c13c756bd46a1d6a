//! Tests of changing and adopting branch rules.

use futures::future::join_all;
use trued_model::branch_rules::{BranchRule, BranchRules};
use trued_model::id::RepositoryId;

use super::{execute, on_each_engine};
use crate::policy::branch_rules::{adopt, current, remove, set, version};

fn rule(name: &str) -> BranchRule {
    let refs = vec!["refs/heads/main".to_owned()];
    BranchRule { name: name.to_owned(), refs, ..BranchRule::default() }
}

on_each_engine! {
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
        assert_eq!(version(db).await.unwrap(), stored.version);
        assert!(remove(db, "a").await.unwrap());
        assert!(version(db).await.unwrap() > stored.version);
    }

    async fn adopts_only_newer_rules_and_never_lowers_the_version(db) {
        let found = BranchRules { version: 1 << 60, rules: vec![rule("a")] };
        assert!(adopt(db, &found, RepositoryId(1)).await.unwrap());
        let older = BranchRules { version: 5, rules: Vec::new() };
        assert!(!adopt(db, &older, RepositoryId(1)).await.unwrap());
        assert_eq!(current(db).await.unwrap(), found);
        set(db, &rule("b")).await.unwrap();
        assert_eq!(version(db).await.unwrap(), found.version + 1);

        execute(db, "UPDATE branch_rules SET rules = 'x'").await;
        assert!(current(db).await.is_err());
    }
}
