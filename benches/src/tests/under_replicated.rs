//! Tests that under-replicated repositories are listed correctly whether they are dense or sparse.

use trued_db::scratch::{ScratchDatabase, SyntheticBacklog};
use trued_db::testing::postgres;
use trued_db::{repositories, with_pool};

#[tokio::test]
async fn paging_finds_sparse_under_replicated_repositories() {
    for scratch in [ScratchDatabase::sqlite().await.unwrap()].into_iter().chain(postgres().await) {
        let db = scratch.database();
        SyntheticBacklog { fileservers: 6, open: 90, due: 90 }.fill(db).await.unwrap();
        let satisfy_most =
            "UPDATE repositories SET replication_factor = 2 WHERE id NOT IN (10, 12, 13, 50, 90)";
        with_pool!(db, p => sqlx::query(satisfy_most).execute(p).await.map(drop)).unwrap();
        for (after, expected) in [("", &[10, 12][..]), ("crowd/12", &[13, 50]), ("crowd/50", &[90])]
        {
            let page = repositories::page(db, after, 2, true).await.unwrap();
            assert_eq!(
                page.iter().map(|row| row.id.0).collect::<Vec<_>>(),
                expected,
                "after {after:?}"
            );
        }
    }
}
