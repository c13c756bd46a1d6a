//! Authorization tests for every combination of route, role and action.

use super::*;
use std::collections::BTreeSet;

/// Every route and the action that it requires, stated independently of the declarations.
/// `POST /v1/batch` has no action of its own, and is tested in `batches`.
const ROUTES: &str = "\
    GET /v1/status observe
    GET /v1/inventory observe
    POST /v1/versions observe
    GET /v1/traffic observe
    GET /v1/trusted-keys observe
    GET /v1/contents observe
    GET /v1/quarantine observe
    GET /v1/repositories/{id}/epochs observe
    PUT /v1/trusted-keys configure
    PUT /v1/quota-overrides configure
    PUT /v1/readiness configure
    GET /v1/description observe
    PUT /v1/description configure
    POST /v1/revocations configure
    PUT /v1/records configure
    POST /v1/repositories/{id}/checksum verify
    POST /v1/repositories/{id}/verify verify
    POST /v1/repositories/{id}/scrub verify
    POST /v1/repositories/{id}/salvage repair
    PUT /v1/repositories/{id}/salvage/pack repair
    POST /v1/repositories/{id}/resync repair
    POST /v1/repositories/{id}/replicate repair
    POST /v1/repositories/{id}/quarantine repair
    PUT /v1/repositories/{id}/identity repair
    POST /v1/repositories/{id}/purge repair
    POST /v1/repositories/{id}/repack repair
    POST /v1/repositories/{id}/prune repair
    PUT /v1/repositories/{id}/import/pack import
    POST /v1/repositories/{id}/import import
    POST /v1/repositories/{id}/fork import
    POST /v1/repositories/{id}/pushes push
    PUT /v1/repositories/{id}/pushes/{ingest}/pack push
    GET /v1/repositories/{id}/pushes/{ingest}/pack push
    GET /v1/repositories/{id}/pushes/{ingest}/index push
    PUT /v1/repositories/{id}/pushes/{ingest}/index push
    POST /v1/repositories/{id}/pushes/{ingest}/prepare push
    POST /v1/repositories/{id}/pushes/{ingest}/renew push
    POST /v1/repositories/{id}/pushes/{ingest}/finish push
    DELETE /v1/repositories/{id}/pushes/{ingest} push
    POST /v1/repositories/{id}/fence recover-push
    POST /v1/repositories/{id}/catch-up recover-push
    GET /v1/repositories/{id}/refs read
    GET /v1/repositories/{id}/readable-refs read
    POST /v1/repositories/{id}/refs read
    GET /v1/repositories/{id}/version read
    GET /v1/repositories/{id}/small-replica read
    POST /v1/repositories/{id}/pins read
    GET /v1/repositories/{id}/files/{*path} read
    DELETE /v1/repositories/{id}/pins/{pin} read
    GET /v1/repositories/{id}/git/info/refs read
    POST /v1/repositories/{id}/git/git-upload-pack read
    POST /v1/repositories/{id}/git/git-upload-archive read
    POST /v1/repositories/{id}/content read
    POST /v1/repositories/{id}/read-failures read
    POST /v1/repositories/{id}/inspect read
    POST /v1/repositories/{id}/lfs-pointers read
    POST /v1/repositories/{id}/lfs/list read
    GET /v1/repositories/{id}/lfs/objects/{oid} read
    PUT /v1/repositories/{id}/lfs/objects/{oid} push
    POST /v1/repositories/{id}/lfs/discard push
    POST /v1/repositories/{id}/lfs/link import
    POST /v1/repositories/{id}/lfs/check verify
    POST /v1/repositories/{id}/lfs/copy repair
    POST /v1/repositories/{id}/lfs/purge repair
    GET /v1/repositories/{id}/pushes/{ingest}/git/info/refs read
    POST /v1/repositories/{id}/pushes/{ingest}/git/git-upload-pack read";

// Runs in CI.
#[tokio::test]
#[ignore = "slow"]
async fn every_route_requires_its_action() {
    let handlers = short_calls().into_iter().chain(long_calls());
    let routes: Vec<_> = handlers.map(|handler| handler.route).collect();
    let served: BTreeSet<_> = routes
        .iter()
        .map(|route| format!("{} {} {}", route.method.as_str(), route.path, route.action))
        .collect();
    let listed: BTreeSet<_> = ROUTES.lines().map(|line| line.trim().to_owned()).collect();
    assert_eq!(served, listed, "every route must be both served and listed");

    let root = tempfile::tempdir().unwrap();
    let agent = start(options(root.path())).await;
    for route in routes {
        let method: Method = route.method.as_str().parse().unwrap();
        // The repository's ID also serves as the name of an ingest, a pin or a file.
        let segments = route
            .path
            .split('/')
            .map(|segment| if segment.starts_with('{') { "7" } else { segment });
        let path = segments.collect::<Vec<_>>().join("/");
        for role in Role::ALL {
            for granted in Action::ALL {
                let repository = path.contains("repositories").then_some(ID);
                if role.allows(*granted) && *granted == route.action {
                    continue;
                }
                let grant = grant(*role, *granted, repository, "alpha");
                let response = agent.request(method.clone(), &path, &grant, "{}").await;
                assert_eq!(response.status(), 403, "{method} {path}: {role} with {granted}");
                let error: RpcError = response.json().await.unwrap();
                assert_eq!(error.code, RpcErrorCode::Forbidden);
            }
        }
    }
    agent.stop().await;
}
