//! Tests the content of the web UI's pages, on both database engines.

use super::ApiFixture;
use super::dry_runs::{RUNNING_GOAL, fixtures};
use super::replicas::import_repository;
use axum::http::StatusCode;
use std::time::Duration;
use trued_db::access::components;
use trued_db::serving::pushes::{self, OpenOutcome, OpenPushRequest, PushEntry};
use trued_db::serving::request_minutes;
use trued_db::storage::mirrors;
use trued_db::storage::{backups, repositories};
use trued_db::testing::backlog::SyntheticBacklog;
use trued_db::testing::permit;
use trued_model::checksum::{Checksum, RefTarget};
use trued_model::grant::Role;
use trued_model::id::FileserverId;
use trued_model::mirror::{MirrorSettings, RefPatterns};
use trued_model::request_counts::{RequestCounts, RequestKind};
use trued_model::wire::push::{RefCommand, RefName};
use trued_model::write_gate::{MirrorWrite, RefWrite};
use trued_testkit::mtls::component;

/// Returns a page's HTML.
pub(super) async fn get(fixture: &ApiFixture, path: &str) -> String {
    let (status, page) = fixture.send("GET", path, None).await;
    assert_eq!(status, StatusCode::OK, "{path}: {page}");
    page.as_str().unwrap().to_owned()
}

/// Returns the section whose heading has this ID.
pub(super) fn section<'a>(page: &'a str, id: &str) -> &'a str {
    let (_, rest) = page.split_once(&format!("<h2 id=\"{id}\">")).expect(page);
    rest.split("</section>").next().unwrap()
}

/// Installs the goal that owns the findings of a [`SyntheticBacklog`].
async fn install_goal(fixture: &mut ApiFixture) {
    fixture.declare("copies-suffice", &RUNNING_GOAL.replace("few", "<b>")).await;
}

#[tokio::test]
async fn unmet_goal_needs_attention_only_if_its_severity_is_high() {
    for (severity, warns) in [("normal", false), ("high", true)] {
        let mut fixture = super::fixture().await;
        let text = format!(
            "-- summary: S.\n-- severity: {severity}\n\
             SELECT id AS repository_id FROM repositories WHERE bytes > 9;\n"
        );
        let goal = fixture.declare("small", &text).await;
        super::reporting::merge(&fixture, &goal, 1).await;
        let page = get(&fixture, "/").await;
        assert_eq!(page.contains("Attention needed"), warns, "{page}");
        assert_eq!(page.contains("unmet goals: <a href=\"/goals/small\">"), warns, "{page}");
        assert!(!page.contains("in progress"), "{page}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn goal_page_leads_with_query_and_rows() {
    for mut fixture in fixtures().await {
        install_goal(&mut fixture).await;
        let backlog = SyntheticBacklog { fileservers: 9, open: 40, due: 40 };
        backlog.fill(&fixture.api.admin.db).await.unwrap();
        let page = get(&fixture, "/goals/copies-suffice").await;
        let headings = page.split("<h2 id=\"").skip(1).filter_map(|rest| rest.split('"').next());
        assert_eq!(headings.take(2).collect::<Vec<_>>(), ["query", "rows"]);
        let query = section(&page, "query");
        assert!(query.contains("<span class=\"sql-keyword\">SELECT</span> id "), "{query}");
        assert!(query.contains("sql-literal") && !query.contains("<b>"), "{query}");
        let rows = section(&page, "rows");
        assert_eq!(rows.matches("data-l=\"countable\">2<").count(), 25, "{rows}");
        assert!(rows.contains(">crowd/1<"), "{rows}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn search_finds_every_kind_and_is_bounded() {
    for mut fixture in fixtures().await {
        install_goal(&mut fixture).await;
        let db = &fixture.api.admin.db;
        SyntheticBacklog { fileservers: 9, open: 1, due: 30 }.fill(db).await.unwrap();
        components::enroll(db, &component("edge-router", Role::Router, 50)).await.unwrap();
        let search = async |text: &str| -> Vec<String> {
            let page = get(&fixture, &format!("/search?q={text}")).await;
            let main = page.split_once("<main").unwrap().1;
            let names = main.split("</a></li>").filter_map(|item| item.rsplit('>').next());
            names.take(main.matches("</a></li>").count()).map(str::to_owned).collect()
        };
        assert_eq!(search("crowd/3").await, ["crowd/3", "crowd/30"]);
        assert_eq!(search("FS-9").await, ["fs-9"], "the agent is not listed separately");
        assert_eq!(search("suffice").await, ["copies-suffice"]);
        assert_eq!(search("edge").await, ["edge-router"]);
        assert_eq!(search("crowd").await.len(), 20);
        assert_eq!(search("OWD/30").await, ["crowd/30"]);
        assert_eq!(search("Crowd/30.git").await, ["crowd/30"]);
        for label in [
            "INSERT INTO repository_labels VALUES (7, 'tier', 'gold'), (8, 'tier', 'tin')",
            "INSERT INTO fileserver_labels SELECT id, 'tier', 'gold' FROM fileservers WHERE name = 'fs-2'",
        ] {
            trued_db::testing::query(db, label).execute().await.unwrap();
        }
        assert_eq!(search("tier%3Dgold").await, ["crowd/7", "fs-2"]);
        for text in ["", "%01", "%25", "crow_", "%3Cb%3E"] {
            assert!(search(text).await.is_empty(), "{text}");
        }
        let page = get(&fixture, "/search?q=crowd").await;
        assert!(page.contains("after=crowd%2F27\">More results"), "{page}");
        // The list continues even if the prefix is a repository's whole name.
        let rest = get(&fixture, "/repositories?name=crowd/2&after=crowd/27").await;
        assert!(rest.contains(">crowd/28<") && !rest.contains(">crowd/3<"), "{rest}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn fileserver_page_lists_each_replica_once() {
    for fixture in fixtures().await {
        // Each fileserver stores two of every three repositories.
        let backlog = SyntheticBacklog { fileservers: 3, open: 1, due: 90 };
        backlog.fill(&fixture.api.admin.db).await.unwrap();
        let page = get(&fixture, "/fileservers/fs-1").await;
        let first = section(&page, "replicas");
        let after = first.split_once("?after=").unwrap().1.split('#').next().unwrap();
        let page = get(&fixture, &format!("/fileservers/fs-1?after={after}")).await;
        let second = section(&page, "replicas");
        assert_eq!([first, second].map(|rows| rows.matches(">crowd/").count()), [50, 10]);
        assert!(!second.contains("?after="), "{second}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn repository_page_shows_push_log_mirror_and_backups() {
    for fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        import_repository(&fixture, "a").await;
        let page = get(&fixture, "/repositories/a").await;
        assert!(section(&page, "backups").contains("disabled") && !page.contains("Mirror"));
        let db = &fixture.api.admin.db;
        let repository = repositories::by_name(db, "a").await.unwrap().unwrap();
        let id = repository.id;
        let command = RefCommand {
            name: RefName(b"refs/heads/main".to_vec()),
            old: None,
            new: Some(RefTarget::Object("ab".repeat(20))),
        };
        let request = OpenPushRequest {
            permit: permit(RefWrite::Grow, id),
            router: "rt-1",
            base_version: repository.version,
            push: PushEntry { pusher: "alice", origin: None, key: None, commands: &[command] },
            batched: &[],
            new: Checksum { key: 1, sum: [8; 32] },
            ready: &[1, 2, 3].map(FileserverId),
            lease: Duration::from_mins(1),
            min_epoch: 0,
        };
        let OpenOutcome::Open(push) = pushes::open(db, &request).await.unwrap() else {
            panic!("the push was not opened");
        };
        backups::publish_store(db, Some("/backups")).await.unwrap();
        backups::request(db, id, backups::BackupKind::Incremental).await.unwrap();
        let url = "https://example.com/a.git";
        let settings = MirrorSettings {
            url: url.to_owned(),
            refs: RefPatterns::new(&["refs/heads/*"]),
            interval_ms: Duration::from_mins(5).into(),
            max_staleness_ms: None,
            protected: false,
            credentials: None,
        };
        mirrors::set(db, permit(MirrorWrite::Configure, id), &settings).await.unwrap();
        let stored = mirrors::by_id(db, id).await.unwrap().unwrap();
        mirrors::record_error(db, &stored, "connection refused", std::time::Duration::ZERO)
            .await
            .unwrap();
        let page = get(&fixture, "/repositories/a").await;
        let mirror = section(&page, "mirror");
        assert!(mirror.contains(url) && mirror.contains("failed: connection refused"), "{mirror}");
        assert!(section(&page, "backups").contains("next backup due"), "{page}");
        let log = section(&page, "pushes");
        assert!(log.contains("alice") && log.contains("(new) → ababababab<"), "{log}");
        let older = get(&fixture, &format!("/repositories/a?before={}", push.id)).await;
        assert!(!older.contains("alice"), "{older}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn repository_page_shows_branches_and_commits_if_a_replica_answers() {
    for fixture in fixtures().await {
        fixture.add_fileservers(3).await;
        import_repository(&fixture, "sample").await;
        import_repository(&fixture, "silent").await;

        let page = get(&fixture, "/repositories/sample").await;
        assert!(!page.contains("<i>topic") && !page.contains("<i>Ann"), "{page}");
        let branches = section(&page, "branches");
        assert_eq!(branches.matches("trunk").count(), 1, "{branches}");
        assert!(branches.find("trunk") < branches.find("topic"), "{branches}");
        let commits = section(&page, "commits");
        assert!(commits.contains("Fix it") && !commits.contains("<i>"), "{commits}");
        assert!(!commits.contains("Details"), "{commits}");

        let page = get(&fixture, "/repositories/silent").await;
        assert!(section(&page, "branches").contains("No replica listed"), "{page}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn backlog_is_grouped_by_cause_and_bounded() {
    for mut fixture in fixtures().await {
        install_goal(&mut fixture).await;
        let db = &fixture.api.admin.db;
        SyntheticBacklog { fileservers: 9, open: 1_040, due: 40 }.fill(db).await.unwrap();
        let page = get(&fixture, "/backlog?goal=copies-suffice").await;
        assert!(section(&page, "causes").contains("≥ 1,000 findings"), "{page}");

        let stuck = "UPDATE findings SET state = 'stuck' WHERE repository_id <= 50";
        trued_db::testing::query(db, stuck).execute().await.unwrap();
        let close = "DELETE FROM findings WHERE repository_id > 300";
        trued_db::testing::query(db, close).execute().await.unwrap();
        let page = get(&fixture, "/backlog").await;
        let rows: Vec<_> = section(&page, "causes").split("<th scope=\"row\">").skip(1).collect();
        assert_eq!(rows.len(), 2, "{rows:?}");
        assert!(rows[0].contains(">50 findings") && rows[0].contains("state=stuck"), "{rows:?}");
        assert!(rows[1].contains(">250 findings"), "{rows:?}");
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn backlog_is_counted_sorted_and_filtered_beyond_its_page() {
    for mut fixture in fixtures().await {
        install_goal(&mut fixture).await;
        let db = &fixture.api.admin.db;
        SyntheticBacklog { fileservers: 3, open: 240, due: 240 }.fill(db).await.unwrap();
        let execute = async |sql| trued_db::testing::query(db, sql).execute().await.unwrap();
        execute("UPDATE findings SET tries = 9 WHERE repository_id = 233").await;
        let page = get(&fixture, "/backlog?sort=-failures").await;
        let first = section(&page, "findings").split("<th scope=\"row\">").nth(1).unwrap();
        assert!(page.contains("100 of 240, all sorted") && first.contains(">crowd/233<"), "{page}");
        assert!(get(&fixture, "/backlog?sort=goal&after=200").await.contains("40 of 240"));

        let page = get(&fixture, "/backlog?after=0.999999").await;
        assert!(page.contains("Earlier pages have 240.") && page.contains("First page"), "{page}");
        let page = get(&fixture, "/backlog?fileserver=fs-99").await;
        assert!(page.contains("not found") && page.contains("value=\"fs-99\""), "{page}");

        // Each fileserver stores two of every three repositories.
        assert!(get(&fixture, "/backlog?fileserver=fs-1").await.contains("No findings match"));
        execute("UPDATE fileservers SET counts_for_replication = FALSE WHERE name = 'fs-1'").await;
        for filter in ["", "&goal=copies-suffice"] {
            let page = get(&fixture, &format!("/backlog?fileserver=fs-1{filter}")).await;
            assert!(page.contains("100 of 160,"), "{page}");
        }
        fixture.scratch.close().await;
    }
}

#[tokio::test]
async fn charts_show_the_errors_and_latency_of_an_hour_or_a_day() {
    for fixture in fixtures().await {
        let db = &fixture.api.admin.db;
        let mut counts = RequestCounts { requests: 4, failed: 1, ..RequestCounts::default() };
        counts.add_latency(Duration::from_millis(120));
        for hours in [0, 20, 30] {
            let age = Duration::from_hours(hours);
            request_minutes::add(db, RequestKind::Push, &counts, age).await.unwrap();
        }
        for (path, summary) in [
            ("/", ">4 requests in 10 min"),
            ("/", "1 of 4 failed in 10 min"),
            ("/", "95 % within 150 ms"),
            ("/traffic?period=day", "2 of 8 failed in 20 h"),
        ] {
            let page = get(&fixture, path).await;
            assert!(page.contains(summary), "{path}: {page}");
        }
        fixture.scratch.close().await;
    }
}
