//! Tests which requests reach repository creation.

use super::*;

const PACK: &str = "PACK\0\0\0\x02\0\0\0\x01";

fn commands(old: &str, new: &str, name: &str) -> String {
    let command = format!("{} {} {name}\0report-status", old.repeat(40), new.repeat(40));
    format!("{:04x}{command}0000", command.len() + 4)
}

async fn post(fixture: &Fixture, name: &str, body: String) -> (StatusCode, String) {
    let request = trued_testkit::http::http_client()
        .post(format!("{}/{name}.git/git-receive-pack", fixture.url))
        .header("content-type", "application/x-git-receive-pack-request");
    status_and_body(request.body(body).send().await.unwrap()).await
}

#[tokio::test]
async fn only_real_pushes_within_the_quota_reach_creation() {
    let fixture = Fixture::start(
        &[AgentBehaviour::Serve],
        Authorizer::new(Some(Access::Write), None),
        RouterSettings { auto_create: true, auto_create_per_hour: 1, ..settings() },
    )
    .await;
    let db = fixture.scratch.database();
    let factors = trued_model::revision::ReplicationPolicy { default: 1, minimum: 1 };
    trued_db::policy::fleet_settings::set_factors(db, factors).await.unwrap();
    let free_space = "UPDATE fileservers SET capacity = 1000000000, disk_free = 1000000000";
    trued_db::testing::query(db, free_space).execute().await.unwrap();
    let create = commands("0", "a", "refs/heads/main");
    for (body, status, text) in [
        (String::new(), 400, "pkt-line"),
        ("garbage".to_owned(), 400, "pkt-line"),
        ("0000".to_owned(), 200, "0000"),
        (commands("a", "0", "refs/heads/main"), 200, "must create a ref"),
        (commands("a", "b", "refs/heads/main") + PACK, 200, "must create a ref"),
        (commands("0", "a", "refs/heads/a..b") + PACK, 200, "must create a ref"),
        (create.clone(), 200, "must send a pack"),
        (create.clone() + "PACK", 200, "must send a pack"),
        (create.clone() + "not a pack at all", 200, "must send a pack"),
        (create.clone() + "PACK\0\0\0\x02\0\0\0\0", 200, "must send a pack"),
    ] {
        let response = post(&fixture, "junk", body.clone()).await;
        assert!(response.0 == status && response.1.contains(text), "{body:?}: {response:?}");
    }
    // The quota is still unused. The fake agent cannot create the replica.
    let (_, first) = post(&fixture, "first", create.clone() + PACK).await;
    assert!(first.contains("0 of 1 replicas can be created"), "{first}");
    let (_, second) = post(&fixture, "second", create + PACK).await;
    let refusal = "ng refs/heads/main creation limit reached (router.auto_create_per_hour = 1)";
    assert!(second.contains(refusal), "{second}");
    fixture.close().await;
}
