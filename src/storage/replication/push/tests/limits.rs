//! Tests of the limits on the refs that a push may write.

use super::*;
use trued_model::ByteSize;
use trued_testkit::agent::push::ID;

#[tokio::test]
async fn rules_for_new_names_do_not_block_restoring_moving_or_deleting() {
    let fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
    for (text, reason) in [
        (format!("refs/heads/{}x", "d/".repeat(30)), "too deep"),
        (format!("refs/heads/{0}/{0}/x", "x".repeat(250)), "too long"),
        (format!("refs/heads/{}", oid('c')), "object ID"),
        (format!("refs/tags/{}", "C".repeat(64)), "object ID"),
        (format!("refs/remotes/{}/HEAD", oid('c')), "object ID"),
    ] {
        let report = push(&fleet, &[create(&text)]).await;
        assert!(report[1].starts_with("ng ") && report[1].contains(reason), "{report:?}");

        let new = Some(RefTarget::Object(oid('b')));
        let restore = vec![RefCommand { name: name(&text), old: None, new }];
        push::update_refs_with_pack(&fleet.coordinator, ID, "", restore, None).await.unwrap();
        for (old, new) in [('b', 'c'), ('c', '0')] {
            assert_eq!(push(&fleet, &[(oid(old), oid(new), &text)]).await[1], format!("ok {text}"));
        }
    }
    for text in [
        format!("refs/heads/{}x", "d/".repeat(29)),
        format!("refs/heads/{0}/{0}", "x".repeat(250)),
        format!("refs/heads/fix/{}", oid('c')),
        format!("refs/keep-around/{}", oid('c')),
    ] {
        assert_eq!(push(&fleet, &[create(&text)]).await[1], format!("ok {text}"));
    }
}

#[tokio::test]
async fn refs_are_limited_by_their_inodes_and_the_size_of_the_repository() {
    let mut fleet = fleet(ScratchDatabase::sqlite().await.unwrap(), 3).await;
    Arc::get_mut(&mut fleet.coordinator).unwrap().settings.max_repository_size = ByteSize::mib(1);
    for (count, reason) in [(200, "6000 files and directories"), (9, "push.max_repository_size")] {
        let names: Vec<_> =
            (0..count).map(|number| format!("refs/{number}/{}x", "d/".repeat(28))).collect();
        let commands: Vec<_> = names.iter().map(|text| create(text)).collect();
        let report = push(&fleet, &commands).await;
        assert!(report[1].contains(reason), "{}", report[1]);
    }
    assert!(pushes::list_history(fleet.db(), ID, i64::MAX, 1).await.unwrap().is_empty());
}
