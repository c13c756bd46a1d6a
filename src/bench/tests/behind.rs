//! Repositories that are behind are listed alike whether they are many or few.

use crate::database::scratch::{Crowd, Scratch};
use crate::database::tests::postgres;
use crate::database::{on_writer, repositories};

#[tokio::test]
async fn pages_have_all_that_are_behind_however_far_apart_their_names_stand() {
    for scratch in [Scratch::sqlite().await.unwrap()].into_iter().chain(postgres().await) {
        let db = scratch.database();
        Crowd { fileservers: 6, open: 90, due: 90 }.fill(db).await.unwrap();
        let content = "UPDATE repositories SET wanted = 2 WHERE id NOT IN (10, 12, 13, 50, 90)";
        on_writer!(db, p => sqlx::query(content).execute(p).await.map(drop)).unwrap();
        for (after, expected) in [("", &[10, 12][..]), ("crowd/12", &[13, 50]), ("crowd/50", &[90])] {
            let page = repositories::page(db, after, 2, true).await.unwrap();
            assert_eq!(page.iter().map(|one| one.id.0).collect::<Vec<_>>(), expected, "after {after:?}");
        }
    }
}
