//! Tests of goals that query an external database, here a forge's, which goes down and recovers.

use super::{ALWAYS_MET_GOAL, ControllerFixture, fast_settings, setup};
use sqlx::postgres::PgConnectOptions;
use sqlx::{Connection as _, PgConnection};
use std::path::Path;
use trued_config::{Config, ConfigLayers};
use trued_db::scratch::ScratchDatabase;
use trued_db::{goals, with_pool};
use trued_model::goal::{GoalState, GoalStatus};

const FORGE_GOAL: &str = "\
-- goal: forge-is-empty
-- summary: The forge has no projects.
-- subject: key
-- schedule: * * * * * *
-- mode: observe
-- database: forge

SELECT name AS key FROM projects
";

/// Creates a second database with one project. It is deleted when the value is dropped.
async fn forge(fleet: &ScratchDatabase) -> ScratchDatabase {
    let forge = fleet.sibling().await.unwrap();
    let create = "CREATE TABLE projects AS SELECT CAST('a' AS TEXT) AS name";
    with_pool!(forge.database(), p => sqlx::query(create).execute(p).await.map(drop)).unwrap();
    forge
}

/// Returns the external databases as a component would parse them from its configuration.
fn configured(url: &str) -> Vec<(String, String)> {
    let variable = ("TRUED_DATABASES__FORGE__URL".to_owned(), url.to_owned());
    let layers =
        ConfigLayers::load(Path::new("/nonexistent/trued.toml"), None, std::iter::once(variable))
            .unwrap();
    Config::from_layers(&layers).unwrap().databases.into_iter().collect()
}

/// Allows or blocks connections to the forge database. Each evaluation opens its own session, so
/// none needs to be terminated.
#[allow(clippy::disallowed_types, reason = "a database name cannot be a bind parameter")]
async fn set_reachable(fixture: &ControllerFixture, forge: &ScratchDatabase, all: bool) {
    if let Some(path) = forge.url().strip_prefix("sqlite:") {
        let renamed = format!("{path}.away");
        let (from, to) = if all { (renamed.as_str(), path) } else { (path, renamed.as_str()) };
        std::fs::rename(from, to).unwrap();
        return;
    }
    let options: PgConnectOptions = forge.url().parse().unwrap();
    let text =
        format!("ALTER DATABASE {} ALLOW_CONNECTIONS {all}", options.get_database().unwrap());
    // A session cannot disallow connections to its own database.
    let mut fleet = PgConnection::connect(fixture.db().url()).await.unwrap();
    sqlx::query(sqlx::AssertSqlSafe(text)).execute(&mut fleet).await.unwrap();
}

async fn status(fixture: &ControllerFixture, goal: &str) -> Option<GoalStatus> {
    goals::states(fixture.db()).await.unwrap().into_iter().find(|row| row.goal == goal)
}

/// Waits until the forge goal has failed repeatedly while the other goal was evaluated and is met.
async fn wait_until_only_forge_unknown(fixture: &ControllerFixture) {
    let before = status(fixture, "nothing-is-wrong").await.and_then(|row| row.finished_at);
    fixture
        .wait_until("the forge goal unknown and the other met", async |fixture| {
            let forge = status(fixture, "forge-is-empty").await;
            let other = status(fixture, "nothing-is-wrong").await;
            forge.is_some_and(|row| row.state == GoalState::Unknown && row.failures > 1)
                && other.is_some_and(|row| row.state == GoalState::Met && row.finished_at > before)
        })
        .await;
}

/// Whether the project has a finding. In observe mode it has no repair and is not in the backlog.
async fn has_finding(fixture: &ControllerFixture) -> bool {
    let text = "SELECT count(*) FROM findings WHERE goal = 'forge-is-empty' AND subject = 'key:a'";
    fixture.query_i64(text).await == 1
}

on_each_engine! {
    async fn unreachable_database_affects_only_its_goal(scratch) {
        let forge = forge(&scratch).await;
        let mut fixture = setup(scratch, 1).await;
        fixture.databases = configured(forge.url());
        fixture.write_goal("nothing-is-wrong", ALWAYS_MET_GOAL);
        fixture.write_goal("forge-is-empty", FORGE_GOAL);
        // The database is down at startup, recovers, and goes down again.
        set_reachable(&fixture, &forge, false).await;
        let stop = fixture.run(fast_settings()).await;
        wait_until_only_forge_unknown(&fixture).await;
        assert!(!has_finding(&fixture).await);
        set_reachable(&fixture, &forge, true).await;
        fixture.wait_until("the forge finding", has_finding).await;
        set_reachable(&fixture, &forge, false).await;
        wait_until_only_forge_unknown(&fixture).await;
        assert!(has_finding(&fixture).await, "findings are unchanged while the database is down");
        stop.cancel();
    }
}
