//! Authorization tests for every combination of route, role and action.

use super::*;
use std::collections::BTreeSet;

/// Every route and the action that it requires.
const ROUTES: [(Method, &str, Action); 45] = [
    (Method::GET, "/v1/status", Action::Observe),
    (Method::PUT, "/v1/trusted-keys", Action::Configure),
    (Method::PUT, "/v1/quota-overrides", Action::Configure),
    (Method::GET, "/v1/inventory", Action::Observe),
    (Method::GET, "/v1/traffic?since=0&now=0", Action::Observe),
    (Method::POST, "/v1/repositories/7/checksum", Action::Verify),
    (Method::POST, "/v1/repositories/7/verify", Action::Verify),
    (Method::POST, "/v1/repositories/7/salvage", Action::Repair),
    (Method::POST, "/v1/repositories/7/resync", Action::Repair),
    (Method::POST, "/v1/repositories/7/replicate", Action::Repair),
    (Method::POST, "/v1/repositories/7/quarantine", Action::Repair),
    (Method::PUT, "/v1/repositories/7/import/pack?object_format=sha1", Action::Import),
    (Method::POST, "/v1/repositories/7/import", Action::Import),
    (Method::POST, "/v1/repositories/7/pushes", Action::Push),
    (Method::PUT, "/v1/repositories/7/pushes/x/pack", Action::Push),
    (Method::GET, "/v1/repositories/7/pushes/x/pack", Action::Push),
    (Method::POST, "/v1/repositories/7/pushes/x/prepare", Action::Push),
    (Method::POST, "/v1/repositories/7/pushes/x/renew", Action::Push),
    (Method::POST, "/v1/repositories/7/pushes/x/finish", Action::Push),
    (Method::DELETE, "/v1/repositories/7/pushes/x", Action::Push),
    (Method::POST, "/v1/repositories/7/fence", Action::RecoverPush),
    (Method::POST, "/v1/repositories/7/catch-up", Action::RecoverPush),
    (Method::GET, "/v1/repositories/7/refs", Action::Read),
    (Method::POST, "/v1/repositories/7/refs", Action::Read),
    (Method::GET, "/v1/repositories/7/version", Action::Read),
    (Method::POST, "/v1/repositories/7/pins", Action::Read),
    (Method::GET, "/v1/repositories/7/files/objects/pack/x.pack", Action::Read),
    (Method::DELETE, "/v1/repositories/7/pins/h", Action::Read),
    (Method::GET, "/v1/repositories/7/git/info/refs?service=git-upload-pack", Action::Read),
    (Method::POST, "/v1/repositories/7/git/git-upload-pack", Action::Read),
    (Method::POST, "/v1/repositories/7/git/git-upload-archive", Action::Read),
    (Method::POST, "/v1/repositories/7/read-failures", Action::Read),
    (Method::POST, "/v1/repositories/7/inspect", Action::Read),
    (Method::GET, "/v1/trusted-keys", Action::Observe),
    (Method::GET, "/v1/contents", Action::Observe),
    (Method::GET, "/v1/quarantine", Action::Observe),
    (Method::GET, "/v1/repositories/7/epochs", Action::Observe),
    (Method::PUT, "/v1/repositories/7/identity", Action::Repair),
    (Method::PUT, "/v1/repositories/7/removal", Action::Configure),
    (Method::POST, "/v1/repositories/7/purge", Action::Repair),
    (Method::POST, "/v1/repositories/7/repack", Action::Repair),
    (Method::POST, "/v1/repositories/7/prune", Action::Repair),
    (Method::POST, "/v1/repositories/7/scrub", Action::Verify),
    (
        Method::GET,
        "/v1/repositories/7/pushes/x/git/info/refs?service=git-upload-pack",
        Action::Read,
    ),
    (Method::POST, "/v1/repositories/7/pushes/x/git/git-upload-pack", Action::Read),
];

/// Extracts methods and paths from the server's source, with parameters filled in as above. An axum
/// router cannot list its routes.
fn served() -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for call in include_str!("../../server.rs").split(".route(").skip(1) {
        let call = call.split(';').next().unwrap();
        let path = call.split('"').nth(1).unwrap();
        let path = path.replace("{id}", "7").replace("{ingest}", "x").replace("{pin}", "h");
        let path = path.replace("{*path}", "objects/pack/x.pack");
        let before = found.len();
        for method in ["get", "head", "post", "put", "patch", "delete", "options"] {
            if call.contains(&format!("{method}(")) {
                found.insert(format!("{} {path}", method.to_uppercase()));
            }
        }
        assert!(found.len() > before, "no method found for {path}");
    }
    found
}

#[tokio::test]
async fn every_route_requires_its_action() {
    let listed =
        ROUTES.map(|(method, path, _)| format!("{method} {}", path.split('?').next().unwrap()));
    let listed = BTreeSet::from(listed);
    assert_eq!(served(), listed, "every route must be both served and listed");
    let root = tempfile::tempdir().unwrap();
    let agent = start(options(root.path())).await;
    for (method, path, required) in ROUTES {
        for role in Role::ALL {
            for granted in Action::ALL {
                let repository = path.contains("repositories").then_some(ID);
                if role.allows(*granted) && *granted == required {
                    continue;
                }
                let grant = grant(*role, *granted, repository, "alpha");
                let response = agent.request(method.clone(), path, &grant, "{}").await;
                assert_eq!(response.status(), 403, "{method} {path}: {role} with {granted}");
                let error: RpcError = response.json().await.unwrap();
                assert_eq!(error.code, RpcErrorCode::Forbidden);
            }
        }
    }
    agent.stop().await;
}
