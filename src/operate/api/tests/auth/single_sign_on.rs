//! Tests signed tokens on the API and the web UI.

use super::*;
use trued_jwt::Issuers;
use trued_runtime::http::TrustedRoots;
use trued_testkit::jwt::{AUDIENCE, Issuer};

const GRANTS: &str = "header = 'x-assertion'
[[operator.grant]]
claims = { groups = 'sre' }
role = 'admin'
[[operator.grant]]
claims = { groups = 'dev' }
role = 'viewer'
";

#[tokio::test]
async fn claims_decide_the_role_and_a_refused_user_is_not_local() {
    let directory = tempfile::tempdir().unwrap();
    let issuer = Issuer::new(directory.path());
    let entries = [Issuer::entry("git", AUDIENCE), Issuer::entry("operator", "ui")].concat();
    issuer.configure(&format!("{entries}{GRANTS}"));
    let mut fixture = fixture().await;
    let loaded = Issuers::load(&issuer.issuers_file(), &TrustedRoots::default());
    fixture.api_mut().issuers = Arc::new(loaded.unwrap());
    let token = |group: &str, audience: &str| {
        let mut claims = Issuer::claims(&format!("{group}@example.com"), audience);
        claims["groups"] = json!([group]);
        issuer.sign_claims(&claims)
    };

    for (token, expected) in [
        (token("sre", "ui"), StatusCode::OK),
        (token("dev", "ui"), StatusCode::FORBIDDEN),
        (token("sales", "ui"), StatusCode::FORBIDDEN),
        (token("sre", AUDIENCE), StatusCode::UNAUTHORIZED),
        ("nonsense".to_owned(), StatusCode::UNAUTHORIZED),
    ] {
        let bearer = format!("Bearer {token}");
        for (name, value) in [("authorization", bearer), ("x-assertion", token)] {
            let local = ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 9)));
            let request = Request::get("/api/v1/tokens").extension(local).header(name, value);
            let response = fixture.router().oneshot(request.body(Body::empty()).unwrap()).await;
            assert_eq!(response.unwrap().status(), expected, "{name}");
        }
    }

    let admin = token("sre", "ui");
    let headers = [("x-assertion", admin.as_str()), ("content-type", "application/json")];
    let payload = json!({ "name": "ci", "kind": "git", "admin": ["team/*"] }).to_string();
    let created = fixture.send_remote("POST", "/api/v1/tokens", &headers, &payload).await;
    assert_eq!(created.status(), StatusCode::OK);
    let (_, list) = fixture.send("GET", "/api/v1/tokens", None).await;
    assert_eq!(list["tokens"][0]["created_by"], "sre@example.com");
    assert_eq!(list["tokens"][0]["scope"]["admin"], json!(["team/*"]));

    // The CSRF token of local users and API tokens is of no use for this user.
    let shared = crate::auth::csrf::derive_token(&fixture.api.admin.checksum_key.secret);
    let headers = [headers[0], ("content-type", "application/x-www-form-urlencoded")];
    let form = format!("form_token={shared}");
    let forged = fixture.send_remote("POST", "/logout", &headers, &form).await;
    assert_eq!(forged.status(), StatusCode::FORBIDDEN);
    fixture.scratch.close().await;
}
