//! Tests the `Host` and `Origin` checks of a loopback router.

use super::*;

#[tokio::test]
async fn anonymous_access_on_loopback_is_closed_to_web_pages() {
    for allows_anonymous in [true, false] {
        let url = "https://git.example/mirror".to_owned();
        let fixture = Fixture::start(
            &[AgentBehaviour::Serve],
            Authorizer::new(Some(Access::Read), None),
            RouterSettings { anonymous_reads: allows_anonymous, url, ..settings() },
        )
        .await;
        for (name, value, foreign) in [
            ("host", "localhost:1", false),
            ("host", "git.example", false),
            ("host", "evil.example", true),
            ("origin", "http://evil.example", true),
            ("sec-fetch-site", "cross-site", true),
        ] {
            let request = trued_testkit::http::http_client()
                .post(format!("{}/team/it.git/git-upload-pack", fixture.url))
                .header("content-type", "application/x-git-upload-pack-request")
                .header(name, value);
            let status = request.body("0000").send().await.unwrap().status();
            assert_eq!(status, if foreign && allows_anonymous { 403 } else { 200 }, "{value}");
        }
        fixture.close().await;
    }
}
