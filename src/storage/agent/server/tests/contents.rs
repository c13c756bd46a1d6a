//! Tests for the disk contents listing, which is compared with the database.

use super::*;
use trued_model::wire::{ContentsPage, EpochsResponse};
use trued_testkit::{secs, wait_until_async};

#[tokio::test]
async fn corrupt_journal_affects_only_its_repository() {
    let root = tempfile::tempdir().unwrap();
    let layout = RootLayout::new(root.path());
    start(options(root.path())).await.stop().await;
    for id in [ID, RepositoryId(8)] {
        create_repository(&layout.repository(id));
    }
    let journal = layout.epoch_journal(ID);
    std::fs::create_dir_all(journal.parent().unwrap()).unwrap();
    std::fs::write(journal, "{").unwrap();
    std::fs::write(layout.highest_epochs(), r#"{"repair":41,"push":40}"#).unwrap();
    let agent = start(options(root.path())).await;
    wait_until_async("the inventory is complete", secs(20), async || {
        agent.status().await.inventory_complete
    })
    .await;
    let observe = grant(Role::Controller, Action::Observe, None, "alpha");
    let response = agent.request(Method::GET, "/v1/contents?after=0&limit=10", &observe, "").await;
    assert_eq!(response.status(), 200);
    let page: ContentsPage = response.json().await.unwrap();
    let [corrupt, healthy] = page.replicas.as_slice() else {
        panic!("expected both replicas: {page:?}")
    };
    assert!(
        corrupt.checksum.is_none() && corrupt.problem.as_ref().unwrap().contains("journal"),
        "{corrupt:?}"
    );
    assert_eq!(
        corrupt.epochs,
        EpochsResponse { repair: 41, push: 40 },
        "should fall back to the highest epochs"
    );
    assert!(healthy.checksum.is_some() && healthy.problem.is_none(), "{healthy:?}");
    assert_eq!(healthy.epochs, EpochsResponse::default());
    agent.stop().await;
}
