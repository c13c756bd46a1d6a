//! Tests the goals in the documentation: their length, their triggers, and their rows on both
//! engines.

use std::ops::Range;
use std::path::Path;
use trued_db::testing::scratch_databases;
use trued_goals::fixture::{self, Expected, Fixture, FixtureCase, FixtureDatabase};
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, SqlEngine, library};
use trued_model::goal::{GoalEvent, Severity, SubjectKind};
use trued_testkit::markdown;
use trued_testkit::recipes::{Recipe, data_files, recipe, recipes};

const PAGE: &str = include_str!("../../docs/how-to/write-a-goal.md");
const FIRST_EXAMPLE: &str = "repositories-are-small";

fn fixtures() -> impl Iterator<Item = Vec<FixtureCase>> {
    markdown::code(PAGE, "toml").into_iter().map(cases)
}

fn recipes_in(page: &str) -> Vec<Recipe> {
    recipes().into_iter().filter(|recipe| recipe.page.ends_with(page)).collect()
}

fn goal(recipe: &Recipe, engine: SqlEngine) -> Goal {
    let mut goal = Goal::parse(Path::new(&recipe.path()), &recipe.text, engine)
        .unwrap_or_else(|error| panic!("{error}"));
    goal.use_data(&trued_revisions::data_tables(&data_files()).0, engine);
    goal
}

fn cases(text: &str) -> Vec<FixtureCase> {
    Fixture::parse(Path::new("docs/how-to/write-a-goal.md"), text).unwrap().case
}

/// Parses the subjects from the sentence after a recipe, such as "Returns `a`, `b`.".
fn documented_subjects(recipe: &Recipe) -> Vec<Expected> {
    let line = PAGE.split_once(&recipe.text).unwrap().1.lines().nth(2).unwrap();
    let sentence =
        line.strip_prefix("Returns ").unwrap_or_else(|| panic!("no `Returns …`: {line}"));
    let subjects = sentence.split("`. ").next().unwrap().split('`').skip(1).step_by(2);
    subjects.map(Expected::subject).collect()
}

#[tokio::test]
async fn first_example_passes_its_fixture() {
    let first = recipe(FIRST_EXAMPLE);
    let fixture = fixtures().next().unwrap();
    assert!(fixture.iter().any(|case| case.expect.is_empty()) && fixture.len() > 1);
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        let goal = goal(&first, source.engine());
        source.check(&goal).await.unwrap();
        for case in &fixture {
            let diff = fixture::run(&mut scratch, &source, &goal, case).await.unwrap();
            assert_eq!(diff, None, "{} on {:?}", case.name, source.engine());
        }
        drop(scratch);
        tables.close().await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn recipes_return_documented_subjects() {
    let mut recipes = recipes_in("write-a-goal.md");
    recipes.retain(|recipe| recipe.name != FIRST_EXAMPLE);
    assert_eq!(recipes.len(), 4, "the page should have four recipes");
    assert_eq!(
        PAGE.matches("\n### ").count(),
        5,
        "expected one heading per recipe and one for the example fleet"
    );
    let fleet = fixtures().last().unwrap().remove(0);
    let known = trued_planner::library::shipped().unwrap();
    let known = known.subjects();
    let mut failed = Vec::new();
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        for recipe in &recipes {
            let goal = goal(recipe, source.engine());
            library::check(&goal.path, &recipe.text, &source, &known).await.unwrap();
            let case = FixtureCase { expect: documented_subjects(recipe), ..fleet.clone() };
            assert!(!case.expect.is_empty(), "{}: no expected subjects are documented", goal.name);
            if let Some(diff) = fixture::run(&mut scratch, &source, &goal, &case).await.unwrap() {
                failed.push(format!("{} on {:?}:\n{diff}", goal.name, source.engine()));
            }
        }
        drop(scratch);
        tables.close().await;
    }
    assert!(failed.is_empty(), "{}", failed.join("\n\n"));
}

#[test]
fn recipes_cover_every_subject_kind() {
    let goals: Vec<_> = recipes().iter().map(|recipe| goal(recipe, SqlEngine::Sqlite)).collect();
    for kind in SubjectKind::ALL {
        assert!(
            goals.iter().any(|goal| goal.subject == *kind),
            "no recipe has subject kind {kind}"
        );
    }
    assert!(
        goals.iter().any(|goal| goal.batch.is_some())
            && goals.iter().any(|goal| goal.candidates_only)
    );
}

/// Builds a case with `fileservers` fileservers and one labelled repository. An entry of `load` is
/// a range of minutes before now, and the cores used on each of two fileservers.
fn load_case(
    fileservers: usize,
    factor: i64,
    load: &[(Range<i64>, i64)],
    desired: Option<i64>,
) -> FixtureCase {
    let names: Vec<_> = (0..fileservers).map(|n| format!("{{ name = 'fs{n}' }}")).collect();
    let expect = desired.map_or_else(String::new, |desired| {
        let reason = format!(
            "violates \"Repositories labelled replicas=auto have one replica per 2 minutes of CPU \
             time a minute\": replication_factor {factor}, desired_replicas {desired}"
        );
        format!("{{ subject = 'hot', reason = '{reason}' }}")
    });
    let mut traffic = Vec::new();
    for (minutes, cores) in load {
        for minute in minutes.clone() {
            traffic.extend(["fs0", "fs1"].map(|fileserver| {
                format!(
                    "{{ minute = '{minute}m ago', fileserver = '{fileserver}', \
                     dimension = 'repository', repository = 'hot', cpu_ms = '{cores}m' }}"
                )
            }));
        }
    }
    let traffic = traffic.join(", ");
    let text = format!(
        "[[case]]
         name = 'factor {factor} on {fileservers} fileservers under {load:?}'
         fileservers = [{}, {{ name = 'down', health = 'offline' }}]
         repositories = [
           {{ name = 'hot', replication_factor = {factor}, labels = {{ replicas = 'auto' }} }},
           {{ name = 'manual', replication_factor = 5 }},
         ]
         traffic = [{traffic}]
         expect = [{expect}]",
        names.join(", ")
    );
    cases(&text).remove(0)
}

#[tokio::test]
#[ignore = "slow"]
async fn replication_factor_follows_load_and_converges() {
    let recipe = recipe("replicas-follow-load");
    let scenarios = [
        // Sustained load raises the factor, but a spike does not.
        (10, 3, vec![(0..15, 4)], Some(5)),
        (10, 3, vec![(1..2, 20)], None),
        // The limits are the parameter and the online fileservers, less one.
        (10, 3, vec![(0..15, 50)], Some(8)),
        (6, 3, vec![(0..15, 50)], Some(5)),
        (4, 3, vec![(0..15, 50)], None),
        // Losing fileservers lowers nothing.
        (3, 8, vec![(0..15, 50)], None),
        // The last day's peak holds the factor, which then falls as far as `min`.
        (10, 5, vec![(1_400..1_401, 4)], None),
        (10, 8, vec![(1_441..1_442, 50), (600..601, 3)], Some(4)),
        (10, 8, vec![(1_441..1_442, 50)], Some(3)),
    ];
    let known = trued_planner::library::shipped().unwrap();
    let known = known.subjects();
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        let goal = goal(&recipe, source.engine());
        library::check(&goal.path, &goal.text, &source, &known).await.unwrap();
        for (fileservers, factor, load, desired) in &scenarios {
            let before = load_case(*fileservers, *factor, load, *desired);
            // One repair must meet the goal.
            let after = desired.map(|desired| load_case(*fileservers, desired, load, None));
            for case in std::iter::once(before).chain(after) {
                let diff = fixture::run(&mut scratch, &source, &goal, &case).await.unwrap();
                assert_eq!(diff, None, "{} on {:?}", case.name, source.engine());
            }
        }
        drop(scratch);
        tables.close().await;
    }
}

#[test]
fn policies_have_at_most_eight_lines_of_sql() {
    let policies = recipes_in("set-a-policy.md");
    assert!(policies.len() >= 13);
    for Recipe { text, .. } in policies {
        assert!(text.lines().filter(|line| !line.starts_with("--")).count() <= 8, "{text}");
    }
}

#[test]
fn recipes_have_at_most_three_header_lines_besides_parameters_and_safety_limits() {
    for Recipe { text, .. } in recipes() {
        let header = text.lines().map_while(|line| line.strip_prefix("-- ")?.split_once(':'));
        let counted =
            header.filter(|(key, _)| !["param", "breaker", "budget", "batch"].contains(key));
        assert!(counted.count() <= 3, "{text}");
    }
}

/// Each case is named after its goal, and has subjects on both sides of every condition.
const POLICY_CASES: &str = r#"
[[case]]
name = "eu-stays-in-eu"
fileservers = [
  { name = "a", labels = { region = "eu" } },
  { name = "b", labels = { region = "us" } },
  { name = "c" },
]
repositories = [
  { name = "eu/p", on = ["a", "b", "c"] },
  { name = "europe", on = ["a", "b", "c"] },
]
expect = ["eu/p@b", "eu/p@c"]

[[case]]
name = "unused-on-hdd"
fileservers = [{ name = "hdd", labels = { disk = "hdd" } }, { name = "ssd" }]
repositories = [
  { name = "cold", age = "91d", on = ["hdd", "ssd"] },
  { name = "young", age = "89d", on = ["hdd", "ssd"] },
  { name = "used", age = "200d", on = ["hdd", "ssd"], columns = { last_used_at = "1h ago" } },
]
expect = ["cold@ssd", "young@hdd", "used@hdd"]

[[case]]
name = "tmp-expires"
repositories = [
  { name = "tmp/old", age = "25h" },
  { name = "tmp/new", age = "23h" },
  { name = "tmp/undeleted", age = "25h", columns = { last_used_at = "1h ago" } },
  { name = "tmp/removed", age = "25h", removed = true },
  { name = "tmpl", age = "25h" },
]
expect = ["tmp/old"]

[[case]]
name = "sizes-are-modest"
repositories = [
  { name = "at-limit", bytes = "5GiB" },
  { name = "large", bytes = "6GiB" },
  { name = "removed", bytes = "6GiB", removed = true },
]
expect = ["large"]

[[case]]
name = "hot-replicas-move"
fileservers = [
  { name = "busy", columns = { load = 32000 } },
  { name = "calm", columns = { load = 31999 } },
]
repositories = [{ name = "hot" }, { name = "mild" }, { name = "cooled" }, { name = "moved" }]
replicas = [
  { repository = "hot", fileserver = "busy", since = "2d" },
  { repository = "hot", fileserver = "calm", since = "2d" },
  { repository = "mild", fileserver = "busy", since = "2d" },
  { repository = "cooled", fileserver = "busy", since = "2d" },
  { repository = "moved", fileserver = "busy", since = "1h" },
]
traffic = [
  { minute = "1m ago", fileserver = "busy", dimension = "repository", repository = "hot", cpu_ms = "20m" },
  { minute = "2m ago", fileserver = "busy", dimension = "repository", repository = "hot", cpu_ms = "20m" },
  { minute = "1m ago", fileserver = "calm", dimension = "repository", repository = "hot", cpu_ms = "40m" },
  { minute = "1m ago", fileserver = "busy", dimension = "repository", repository = "mild", cpu_ms = "20m" },
  { minute = "20m ago", fileserver = "busy", dimension = "repository", repository = "cooled", cpu_ms = "40m" },
  { minute = "1m ago", fileserver = "busy", dimension = "repository", repository = "moved", cpu_ms = "40m" },
]
expect = ["hot@busy"]

[[case]]
name = "one-on-ssd"
fileservers = [
  { name = "a", labels = { disk = "hdd" } },
  { name = "b" },
  { name = "c", labels = { disk = "ssd" } },
]
repositories = [
  { name = "prod/slow", on = ["a", "b"] },
  { name = "prod/fast", on = ["a", "c"] },
  { name = "team/slow", on = ["a", "b"] },
]
expect = ["prod/slow@a"]

[[case]]
name = "giants-apart"
repositories = [
  { name = "big/app", on = ["a", "b"] },
  { name = "big/assets", on = ["b", "c"] },
  { name = "big/other", on = ["a", "b", "c"] },
]
expect = ["big/app@b", "big/assets@b"]

[[case]]
name = "forks-away"
repositories = [
  { name = "parent", on = ["a", "b"] },
  { name = "fork", on = ["b", "c"], columns = { parent_id = 1 } },
]
expect = ["fork@b"]

[[case]]
name = "forks-follow"
repositories = [
  { name = "parent", on = ["a", "b"] },
  { name = "removed", on = ["a"], removed = true },
  { name = "fork", on = ["b", "c"], columns = { parent_id = 1 } },
  { name = "wider", on = ["b", "c"], replication_factor = 4, columns = { parent_id = 1 } },
  { name = "orphan", on = ["b", "c"], columns = { parent_id = 2 } },
]
expect = ["fork@c"]

[[case]]
name = "replicas-follow-plan"
repositories = [
  { name = "acme/few" },
  { name = "acme/right", replication_factor = 4 },
  { name = "team/many", replication_factor = 4 },
  { name = "team/right" },
  { name = "unlisted/p", replication_factor = 5 },
]
expect = ["acme/few", "team/many"]

[[case]]
name = "power-work-is-safe"
fileservers = [
  { name = "a", rack = "rack-1" },
  { name = "b", rack = "rack-2" },
  { name = "c", rack = "rack-3" },
  { name = "d", rack = "rack-3" },
]
repositories = [{ name = "exposed", on = ["a", "b", "c"] }, { name = "later", on = ["a", "c", "d"] }]
expect = ["exposed@a", "exposed@b"]

[[case]]
name = "prod-protected"
repositories = [{ name = "prod/api" }, { name = "prod/web" }, { name = "team/web" }]
branch_rules = [{ rules = '[{"name":"main","repositories":["prod/a*"],"labels":{}}]' }]
expect = ["prod/web"]

[[case]]
name = "tokens-are-young"
token_details = [
  { kind = "git", name = "old", created_at = "91d ago" },
  { kind = "git", name = "young", created_at = "89d ago" },
  { kind = "git", name = "revoked", created_at = "91d ago", revoked_at = "1d ago" },
  { kind = "api", name = "expired", created_at = "91d ago", expires_at = "1d ago" },
]
expect = ["git old"]

[[case]]
name = "disks-last"
fileservers = [
  { name = "fast", used = 2000, free = 13000, columns = { seen_at = "now" } },
  { name = "slow", used = 2000, free = 15000, columns = { seen_at = "now" } },
  { name = "shrinks", used = 500, free = 10, columns = { seen_at = "now" } },
  { name = "new", used = 2000, free = 10, columns = { seen_at = "now" } },
]
fileserver_minutes = [
  { fileserver = "fast", minute = "1d ago", disk_used = 1000 },
  { fileserver = "fast", minute = "2h ago", disk_used = 2000 },
  { fileserver = "slow", minute = "1d ago", disk_used = 1000 },
  { fileserver = "shrinks", minute = "1d ago", disk_used = 1000 },
  { fileserver = "new", minute = "5m ago", disk_used = 1000 },
]
expect = ["fast"]
"#;

#[tokio::test]
#[ignore = "slow"]
async fn policies_return_exactly_their_violations() {
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap().with_session_reuse();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        for case in cases(POLICY_CASES) {
            let goal = goal(&recipe(&case.name), source.engine());
            let diff = fixture::run(&mut scratch, &source, &goal, &case).await.unwrap();
            assert_eq!(diff, None, "{} on {:?}", case.name, source.engine());
        }
        drop(scratch);
        tables.close().await;
    }
}

#[tokio::test]
async fn case_replaces_the_rows_of_a_data_file() {
    let fleet = "name = 'c'\nfileservers = [{ name = 'a', rack = 'rack-1' }, { name = 'b', rack = \
                 'rack-2' }, { name = 'c', rack = 'x' }]\nrepositories = [{ name = 'p', on = ['a', \
                 'b', 'c'] }]";
    let text = format!(
        "[[case]]\n{fleet}\ndata_power_work = []\nexpect = []\n[[case]]\n{}\ndata_power_work = \
         [{{ rack = 'x', date = 'in 2d' }}, {{ Rack = 'rack-1', date = 2026-03-03T12:00:00Z }}]\n\
         expect = ['p@a', 'p@c']",
        fleet.replacen("'c'", "'other'", 1)
    );
    for tables in scratch_databases().await {
        let source = GoalEvaluator::new(tables.url()).unwrap();
        let mut scratch = FixtureDatabase::connect(tables.url()).await.unwrap();
        let goal = goal(&recipe("power-work-is-safe"), source.engine());
        for case in cases(&text) {
            assert_eq!(fixture::run(&mut scratch, &source, &goal, &case).await.unwrap(), None);
        }
        drop(scratch);
        tables.close().await;
    }
}

#[test]
fn expiry_recipe_neither_warns_nor_waits_for_its_schedule() {
    let goal = goal(&recipe("tmp-expires"), SqlEngine::Sqlite);
    assert!(goal.triggers.contains(&GoalEvent::RepairFinished));
    assert_eq!(goal.severity, Severity::Routine);
    assert_eq!(goal.budget.per_day(), Some(100));
}

#[test]
fn placement_recipes_react_to_changed_repositories_and_fileservers() {
    let goals = recipes().into_iter().map(|recipe| goal(&recipe, SqlEngine::Sqlite));
    for rule in goals.filter(Goal::is_enforced_placement_rule) {
        for event in
            [GoalEvent::RepositoryChanged, GoalEvent::FileserverChanged, GoalEvent::RepairFinished]
        {
            assert!(rule.triggers.contains(&event), "{} ignores {event}", rule.name);
        }
    }
}

#[test]
fn no_trigger_defeats_a_batch_that_limits_a_rate() {
    for name in ["all-have-four", "large-have-four", "hot-replicas-move", "payments-verified-daily"]
    {
        let goal = goal(&recipe(name), SqlEngine::Sqlite);
        assert!(goal.batch.is_some() && goal.schedule.is_some(), "{name}");
        assert!(goal.triggers.is_empty(), "{name}: {:?}", goal.triggers);
    }
}
