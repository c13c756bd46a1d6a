//! Tests the forms of the web UI.

use super::dry_runs::fixtures;
use super::pages::{get, section};
use super::{ApiFixture, fixture, loopback_peer};
use crate::auth::csrf::derive_token;
use axum::body::Body;
use axum::http::Request;
use serde_json::json;
use trued_db::testing::backlog::SyntheticBacklog;
use trued_db::testing::query;

async fn post(fixture: &ApiFixture, path: &str, form: &str, headers: &[(&str, &str)]) -> String {
    let token = derive_token(&fixture.api.admin.checksum_key.secret);
    let request = Request::post(path)
        .extension(loopback_peer())
        .header("content-type", "application/x-www-form-urlencoded")
        .header("accept", "text/html");
    let request = headers.iter().fold(request, |all, (name, value)| all.header(*name, *value));
    let request = request.body(Body::from(format!("form_token={token}&{form}"))).unwrap();
    fixture.respond(request).await.1.as_str().unwrap().to_owned()
}

/// Submits the form of a preview, with `typed` as its confirmation.
async fn confirm(fixture: &ApiFixture, page: &str, typed: &str) -> String {
    let form = page.split_once("<form class=\"stack\" method=\"post\" action=\"").expect(page).1;
    let hidden = form.split("<input type=\"hidden\" name=\"").skip(2).map(|field| {
        let parts: Vec<_> = field.split('"').collect();
        format!("{}={}&", parts[0], parts[2])
    });
    let fields = format!("{}confirm={typed}", hidden.collect::<Vec<_>>().concat());
    post(fixture, form.split('"').next().unwrap(), &fields, &[]).await
}

async fn execute(fixture: &ApiFixture, sql: &'static str) {
    query(&fixture.api.admin.db, sql).execute().await.unwrap();
}

#[tokio::test]
async fn bulk_action_applies_to_the_previewed_findings_that_remain() {
    let fixture = fixture().await;
    fixture.scratch.add_failed_findings(1, 10_050).await.unwrap();
    execute(&fixture, "UPDATE findings SET state = 'stuck' WHERE repository_id <= 30").await;
    let form = "goal=copies-suffice&state=waiting&verb=retry&reason=back";
    let preview = post(&fixture, "/backlog/bulk", form, &[]).await;
    assert!(preview.contains("10,020 findings match"), "{preview}");
    let wrong = confirm(&fixture, &preview, "10000").await;
    assert!(wrong.contains("You typed “10000” instead of “10020”"), "{wrong}");

    let (_, audit) = fixture.send("GET", "/api/v1/audit", None).await;
    assert_eq!(audit["changes"], json!([]), "nothing was changed yet");

    // Older and newer findings enter the filter, and previewed ones leave it or close.
    let swap = r"
        UPDATE findings
           SET state = CASE WHEN repository_id BETWEEN 31 AND 99 THEN 'stuck' ELSE 'waiting' END";
    execute(&fixture, swap).await;
    fixture.scratch.add_failed_findings(10_051, 10_100).await.unwrap();
    execute(&fixture, "DELETE FROM findings WHERE repository_id BETWEEN 101 AND 107").await;
    let done = confirm(&fixture, &preview, "10,020").await;
    assert!(done.contains("10,013 of 10013 findings: retried"), "{done}");
    let others = "SELECT count(*) FROM findings WHERE retried_at IS NULL";
    assert_eq!(query(&fixture.api.admin.db, others).scalar::<i64>().await.unwrap(), 80);
    fixture.scratch.close().await;
}

#[tokio::test]
async fn cancel_postpones_held_findings_too() {
    for fixture in fixtures().await {
        fixture.scratch.add_failed_findings(1, 2).await.unwrap();
        let hold = r"
            UPDATE findings
               SET state = 'held',
                   next_at = 0,
                   held_by = CASE WHEN repository_id = 1 THEN 'goal:copies-suffice' END";
        execute(&fixture, hold).await;
        let preview = post(&fixture, "/backlog/bulk", "verb=cancel&reason=wait", &[]).await;
        let done = confirm(&fixture, &preview, "2").await;
        assert!(done.contains("2 of 2 findings: cancelled"), "{done}");
        let later = r"
            SELECT state
              FROM findings
             WHERE next_at > 3000000 + (SELECT now FROM clock)
             ORDER BY repository_id";
        let states: Vec<String> = query(&fixture.api.admin.db, later).scalars().await.unwrap();
        assert_eq!(states, ["held", "waiting"]);
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn dead_fileserver_can_be_marked_lost_by_the_advice_of_its_page() {
    let fixture = fixture().await;
    let backlog = SyntheticBacklog { fileservers: 9, open: 1, due: 9 };
    backlog.fill(&fixture.api.admin.db).await.unwrap();
    assert!(!get(&fixture, "/fileservers/fs-1").await.contains("value=\"lost\""));
    execute(&fixture, "UPDATE fileservers SET health = 'offline' WHERE name = 'fs-1'").await;
    let page = get(&fixture, "/fileservers/fs-1").await;
    assert!(page.contains("mark it lost") && section(&page, "act").contains("value=\"lost\""));

    let path = "/fileservers/fs-1/intent";
    let refused = post(&fixture, path, "intent=retire&reason=it+burnt", &[]).await;
    assert!(refused.contains("choose Lost") && refused.contains("value=\"it burnt\""), "{refused}");
    let evacuation = post(&fixture, path, "intent=evacuate&reason=x", &[]).await;
    assert!(evacuation.contains("\nfs-1  blocked") && evacuation.contains("fileserver lost fs-1"));

    let preview = post(&fixture, path, "intent=lost&reason=x", &[]).await;
    assert!(confirm(&fixture, &preview, "fs-2").await.contains("You typed “fs-2”"));
    assert!(confirm(&fixture, &preview, "fs-1").await.contains("fileserver fs-1 marked lost"));
    assert!(get(&fixture, "/fileservers/fs-1").await.contains("It is marked lost."));
    let fleet = get(&fixture, "/fileservers").await;
    assert!(fleet.contains("8 of 8 fileservers online, and 1 lost or retired"), "{fleet}");
    assert!(fleet.contains("offline, lost"), "{fleet}");

    execute(&fixture, "UPDATE fileservers SET intent = 'retire' WHERE name = 'fs-1'").await;
    let page = get(&fixture, "/fileservers/fs-1").await;
    assert!(page.contains("is retired") && !page.contains("went offline"), "{page}");
    assert!(!page.contains("value=\"lost\""), "{page}");
    assert!(post(&fixture, path, "intent=lost&reason=x", &[]).await.contains("fs-1 is retired"));
    fixture.scratch.close().await;
}

#[tokio::test]
async fn policy_form_asks_for_its_confirmation_and_pages_show_what_is_in_force() {
    let mut fixture = fixture().await;
    fixture.install(&[]).await;
    let form = "prefix=goals.quarantine-purged.&name=param.age&value=1h&reason=space";
    let preview = post(&fixture, "/policy", form, &[]).await;
    assert!(preview.contains("Type <b>0</b>") && !preview.contains("--confirm"), "{preview}");
    let done = confirm(&fixture, &preview, "0").await;
    assert!(done.contains("applied revision"), "{done}");
    let page = get(&fixture, "/goals/quarantine-purged").await;
    assert!(section(&page, "query").contains("Parameters: <code>age = 1h</code>"), "{page}");

    let typo = post(&fixture, "/policy", "name=replication.default&value=9&reason=x", &[]).await;
    assert!(typo.contains("only an admin can lower") && typo.contains("Type <b>"), "{typo}");
    let observe = "name=goals.disks-balance.mode&value=observe&reason=x";
    assert!(post(&fixture, "/policy", observe, &[]).await.contains("applied revision"));
    for path in ["/goals", "/goals/disks-balance"] {
        assert!(get(&fixture, path).await.contains("observe mode"), "{path}");
    }

    let unknown = post(&fixture, "/policy", "name=nonsense&value=7&reason=why", &[]).await;
    assert!(unknown.contains("value=\"nonsense\"") && unknown.contains("value=\"why\""));

    let own = "SELECT id AS repository_id FROM repositories WHERE bytes < 0;\n";
    fixture.install(&[("racks-differ", own)]).await;
    let page = get(&fixture, "/policy").await;
    assert!(section(&page, "files").contains("racks-differ.sql</code> replaces"), "{page}");
    assert!(!page.contains("Every value has its default"), "{page}");
    let editor = get(&fixture, "/editor?goal=racks-differ").await;
    assert!(editor.contains("trued apply racks-differ.sql"), "{editor}");
    fixture.scratch.close().await;
}

#[tokio::test]
async fn draft_survives_a_bad_name_and_an_ended_session_but_no_other_site_fills_a_form() {
    let fixture = fixture().await;
    let draft = "file=My+Goal&text=SELECT+%3Cmine%3E";
    let kept = "SELECT &#60;mine&#62;</textarea>";
    let page = post(&fixture, "/editor/download", draft, &[]).await;
    assert!(page.contains("invalid file name") && page.contains(kept), "{page}");
    let page = post(&fixture, "/editor", draft, &[("x-forwarded-for", "192.0.2.1")]).await;
    assert!(page.contains("href=\"/login\"") && page.contains(kept), "{page}");
    let page = post(&fixture, "/editor", draft, &[("sec-fetch-site", "cross-site")]).await;
    assert!(page.contains("cross-site") && !page.contains("mine"), "{page}");
    fixture.scratch.close().await;
}
