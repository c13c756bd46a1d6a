//! Tests giving a new fleet the policy of a lost one.

use super::{ApiFixture, fixture};
use axum::http::StatusCode;
use serde_json::{Value, json};
use trued_db::policy::fleet_settings;
use trued_db::reconcile::recovery_hold;
use trued_db::topology::fileservers;
use trued_model::fleet_description::{DescribedFileserver, FleetDescription};
use trued_runtime::recovery_key::{Purpose, RecoveryKeys};

const POLICY: &str = "[replication]\ndefault = 5\n";

fn request(keys: &RecoveryKeys, policy: &str) -> Value {
    let mut description: FleetDescription = FleetDescription::default();
    description.policy.files.insert("policy.toml".to_owned(), policy.to_owned());
    description.policy.lfs_store = Some(trued_model::lfs::StoreChoice::Off);
    // The rack also makes the request larger than others may be.
    let former = DescribedFileserver { rack: "r".repeat(1 << 20), ..Default::default() };
    description.policy.fileservers.insert("fs-1".to_owned(), former);
    let text = keys.sign(Purpose::FleetDescription, "lost", &description).unwrap();
    json!({ "fleet": "lost", "description": text })
}

async fn restore(fixture: &ApiFixture, request: &Value) -> (StatusCode, Value) {
    fixture.send("POST", "/api/v1/policy/restore", Some(request.clone())).await
}

#[tokio::test]
async fn policy_is_restored_once_and_needs_approval_without_its_key() {
    let fixture = fixture().await;
    fixture.add_fileservers(3).await;
    let db = &fixture.api.admin.db;
    let mut request = request(&RecoveryKeys::from_secret([201; 32]), POLICY);
    assert_eq!(restore(&fixture, &request).await.0, StatusCode::CONFLICT);
    request["allow_unauthenticated"] = json!(true);
    request["dry_run"] = json!(true);
    assert_eq!(restore(&fixture, &request).await.1["changed"], false);
    assert_eq!(recovery_hold::current(db).await.unwrap(), None);

    request["dry_run"] = json!(false);
    let (_, response) = restore(&fixture, &request).await;
    assert_eq!(response["changed"], true, "{response}");
    assert_eq!(fleet_settings::default_replication_factor(db).await.unwrap(), 5);
    assert!(fileservers::all(db).await.unwrap().iter().all(|new| new.weight == 100));
    assert_eq!(fixture.send("GET", "/api/v1/lfs/store", None).await.1["store"], "fileservers");
    let (_, audit) = fixture.send("GET", "/api/v1/audit", None).await;
    assert!(audit.to_string().contains("policy.restore"), "{audit}");

    fixture.add_repository("a", 3).await;
    assert_eq!(restore(&fixture, &request).await.1["changed"], false);
    request["fleet"] = json!("another");
    let (_, refusal) = restore(&fixture, &request).await;
    assert!(refusal.to_string().contains("has repositories"), "{refusal}");
}

#[tokio::test]
async fn invalid_recovered_policy_leaves_the_fleet_on_hold() {
    let fixture = fixture().await;
    let request = request(&trued_testkit::recovery_keys(), "[future]\nvalue = 1\n");
    assert_eq!(restore(&fixture, &request).await.0, StatusCode::CONFLICT);
    assert!(recovery_hold::awaits_policy(&fixture.api.admin.db).await.unwrap());
}
