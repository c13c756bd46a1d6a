//! Tests the descriptions and listings of repositories for the content API.

use super::*;

async fn names(db: &Database, limit: u32) -> Vec<String> {
    let range = "a/".to_owned()..format!("a/{}", char::MAX);
    let found = repositories::summaries(db, &range, limit).await.unwrap();
    found.into_iter().map(|summary| summary.name).collect()
}

on_each_engine! {
    async fn lists_a_range_in_bytewise_order_without_removed_repositories(db) {
        let on = fileservers(db, 1).await;
        for name in ["a", "a-b/c", "a/b", "a/Z", "a/\u{e9}", "a0/b"] {
            repository(db, name, 1, &on).await;
        }
        let id = repository(db, "a/removed", 1, &on).await.id;
        let summary = repositories::summary(db, id).await.unwrap().unwrap();
        assert_eq!(summary.name, "a/removed");
        assert!(!summary.is_mirror);

        repositories::remove(db, id).await.unwrap();
        assert_eq!(repositories::summary(db, id).await.unwrap(), None);
        assert_eq!(names(db, 10).await, ["a/Z", "a/b", "a/\u{e9}"]);
        assert_eq!(names(db, 1).await, ["a/Z"]);
    }
}
