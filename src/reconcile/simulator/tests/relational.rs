//! Runs the recipes that relate replicas on generated fleets, with the real goals, dispatcher and
//! planner. `TRUED_TEST_SEED` selects one fleet.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use trued_db::Database;
use trued_db::testing::query;
use trued_goals::SqlEngine;
use trued_model::checksum::Checksum;
use trued_model::fleet::Intent;
use trued_model::id::FileserverId;
use trued_testkit::agent::add_repository;
use trued_testkit::recipes::recipe;
use trued_testkit::rng::TestRng;

use super::*;
use crate::change::Change;
use crate::ledger::Kind;
use crate::world::World;

const PARENT: &str = "eu/site";
const FORKS: [&str; 3] = ["eu/fork", "ann/fork", "bob/fork"];
const GIANTS: [&str; 2] = ["big/app", "big/assets"];
const PRODUCTION: [&str; 4] = ["prod/a", "prod/b", "prod/c", "prod/d"];
/// No rule keeps the balancer from moving these.
const OTHERS: [&str; 2] = ["team/a", "team/b"];

/// Of twelve fileservers.
const SSDS: [i64; 6] = [7, 8, 9, 10, 11, 12];

const SET_UP: [&str; 4] = [
    r"INSERT INTO fileserver_labels (fileserver_id, key, value)
      SELECT id, 'disk', 'ssd'
        FROM fileservers
       WHERE id >= 7
       UNION ALL
      SELECT id, 'region', 'eu'
        FROM fileservers",
    r"UPDATE repositories
         SET parent_id = (SELECT id FROM repositories WHERE name = 'eu/site')
       WHERE name LIKE '%/fork'",
    "UPDATE repositories SET bytes = 1000000",
    "UPDATE replicas SET bytes = 1000000, verified_at = (SELECT now FROM clock)",
];

/// Makes each replica take 4% of a disk, which starts the balancer.
const SHRINK_DISKS: &str = r"
    UPDATE fileservers
       SET capacity = 25000000,
           disk_used = 1000000 * (SELECT count(*)
                                    FROM replicas
                                   WHERE fileserver_id = fileservers.id)";

#[derive(Debug, Clone, Copy)]
enum Layout {
    /// Fileservers n and n + 3 share a zone.
    Zones,
    /// Fileservers n and n + 6 share a rack.
    SharedRacks,
}

/// Places the repositories at random on the first six fileservers, in distinct zones and racks.
async fn generate(layout: Layout, rng: &mut TestRng) -> Fleet {
    let fleet = match layout {
        Layout::Zones => zones::three_zones(12, 0).await,
        Layout::SharedRacks => fleet(12, 0).await,
    };
    if matches!(layout, Layout::SharedRacks) {
        fleet.fixture.execute("UPDATE fileservers SET rack_id = rack_id - 6 WHERE id > 6").await;
    }
    for name in [&[PARENT][..], &FORKS, &GIANTS, &PRODUCTION, &OTHERS].concat() {
        let holders = [1, 2, 3].map(|first| FileserverId([first, first + 3][rng.index(2)]));
        let checksum = Checksum { key: 1, sum: [1; 32] };
        add_repository(fleet.fixture.db(), name, 3, &checksum, &holders).await;
    }
    for sql in SET_UP {
        fleet.fixture.execute(sql).await;
    }
    fleet
}

/// The fileservers of each repository's countable replicas.
type Places = BTreeMap<String, BTreeSet<i64>>;

async fn read_places(db: &Database) -> Places {
    let rows = query(db, "SELECT repository, fileserver_id FROM placements");
    let mut places = Places::new();
    for (name, fileserver) in rows.fetch_all::<(String, i64)>().await.unwrap() {
        places.entry(name).or_default().insert(fileserver);
    }
    places
}

/// Returns the fewest moves that satisfy a rule, without using its SQL.
fn needed_moves(rule: &str, places: &Places) -> usize {
    let shared = |one: &str, other: &str| places[one].intersection(&places[other]).count();
    let lacks_ssd = |name: &&str| places[*name].is_disjoint(&SSDS.into());
    match rule {
        "giants-apart" => shared(GIANTS[0], GIANTS[1]),
        "one-on-ssd" => PRODUCTION.into_iter().filter(lacks_ssd).count(),
        "forks-away" => FORKS.into_iter().map(|fork| shared(fork, PARENT)).sum(),
        "forks-follow" => FORKS.into_iter().map(|fork| 3 - shared(fork, PARENT)).sum(),
        _ => panic!("unknown rule {rule}"),
    }
}

/// A simulated fleet that outlives its events.
struct Trial {
    world: World,
    rules: [&'static str; 3],
    places: Places,
}

impl Trial {
    async fn new(fleet: &Fleet, rules: [&'static str; 3]) -> Self {
        let residency =
            recipe("eu-stays-in-eu").replace("owner = 'eu'", "owner IN ('eu', 'big', 'prod')");
        let recipes = rules.map(recipe).into_iter().chain([residency]);
        let mut files = Definitions::builtin(SqlEngine::Sqlite).files;
        files.operator = recipes.map(|recipe| (recipe.path(), recipe.text)).collect();
        let definitions = Arc::new(Definitions::parse(1, files, SqlEngine::Sqlite));
        assert!(definitions.errors.is_empty(), "{:?}", definitions.errors);
        let change = Change::new(Arc::clone(&definitions), None, &Scenario::default(), &[]);
        let goals = change.unwrap().simulated_goals(&definitions);

        let copy = SimulationDatabase::create().await.unwrap();
        let snapshot = Snapshot::read(fleet.fixture.db(), &copy, None).await.unwrap();
        copy.restore(&snapshot).await.unwrap();
        copy.apply_zones().await.unwrap();
        let places = read_places(copy.database()).await;
        let world = World::new(&fleet.simulator, copy, &definitions, goals).await.unwrap();
        Self { world, rules, places }
    }

    /// Works until an hour's wait brings no more work, and asserts that all is well. Returns the
    /// goal of each copy.
    async fn settle(&mut self, event: &str) -> Vec<String> {
        let world = &mut self.world;
        let deadline = Instant::now() + Duration::from_mins(5);
        // A repair after a new event does not undo an earlier one.
        world.ledger = crate::ledger::Ledger::default();
        let mut has_settled = false;
        for _ in 0..6 {
            let before = world.ledger.actions.len();
            world.skip(Duration::from_mins(61)).await.unwrap();
            assert!(world.work(deadline).await.unwrap(), "{event}: endless work");
            has_settled = world.ledger.actions.len() == before;
            if has_settled {
                break;
            }
        }

        println!("{event}: {:?}", self.places);
        let mut copies = Vec::new();
        for action in &world.ledger.actions {
            let attempt = &action.attempt;
            if matches!(action.effect.kind, Kind::Created | Kind::Moved) {
                println!(
                    "  {} {} {:?}",
                    attempt.goal, attempt.subject, attempt.assignment.destination_id
                );
                copies.push(attempt.goal.clone());
            }
        }
        self.places = read_places(world.database()).await;
        let context = format!("{event}: {:?}", self.places);
        assert!(has_settled, "{context}");
        assert_eq!(world.skipped, BTreeMap::new(), "{context}");
        assert_eq!(world.ledger.conflicts, BTreeMap::new(), "{context}");
        let findings = world.scratch.findings().await.unwrap();
        let open: Vec<_> =
            findings.iter().map(|open| (&open.goal, &open.subject, &open.deferral)).collect();
        assert!(open.is_empty(), "{context}: {open:?}");
        assert!(self.places.values().all(|holders| holders.len() == 3), "{context}");
        assert_eq!(self.rules.map(|rule| needed_moves(rule, &self.places)), [0; 3], "{context}");
        copies
    }

    /// Picks a fileserver that stores the repository.
    fn holder(&self, name: &str, rng: &mut TestRng) -> FileserverId {
        FileserverId(*self.places[name].iter().nth(rng.index(3)).unwrap())
    }
}

/// The replacement of a replica on SSD must go to another SSD, so that no survivor has to move.
#[track_caller]
fn assert_only_replaced(copies: &[String]) {
    assert!(!copies.is_empty());
    assert!(copies.iter().all(|goal| goal != "one-on-ssd" && goal != "giants-apart"), "{copies:?}");
}

async fn run_trial(fork_rule: &'static str, layout: Layout, seed: u64) {
    println!("{fork_rule}, {layout:?}, seed {seed}");
    let rng = &mut TestRng::new(seed);
    let fleet = generate(layout, rng).await;
    let rules = [fork_rule, "giants-apart", "one-on-ssd"];
    let mut trial = Trial::new(&fleet, rules).await;
    let db = &trial.world.database().clone();

    let needed = rules.map(|rule| vec![rule; needed_moves(rule, &trial.places)]).concat();
    let mut copies = trial.settle("the rules").await;
    copies.sort();
    assert_eq!(copies, needed);

    let only_ssd = FileserverId(*trial.places[PRODUCTION[0]].last().unwrap());
    let mut victims = [trial.holder(PARENT, rng), only_ssd];
    victims.rotate_left(rng.index(2));
    fileservers::set_intent(db, victims[0], Intent::Evacuate).await.unwrap();
    assert_only_replaced(&trial.settle("an evacuation").await);

    fileservers::set_intent(db, victims[0], Intent::Serve).await.unwrap();
    query(db, "UPDATE fileservers SET counts_for_replication = TRUE").execute().await.unwrap();
    trial.world.scratch.lose(victims[1], trial.world.now).await.unwrap();
    assert_only_replaced(&trial.settle("a loss").await);

    let outside = trial.holder(PARENT, rng);
    let unlabel = "DELETE FROM fileserver_labels WHERE key = 'region' AND fileserver_id = $1";
    query(db, unlabel).bind(outside).execute().await.unwrap();
    query(db, SHRINK_DISKS).execute().await.unwrap();
    let copies = trial.settle("the EU rule and the balancer").await;
    assert!(copies.iter().any(|goal| goal == "disks-balance"), "{copies:?}");
    assert!(!trial.places[PARENT].contains(&outside.0));

    // The balancer's cooldown of a day would hide a slow loop.
    for _ in 0..3 {
        trial.world.skip(Duration::from_hours(25)).await.unwrap();
        if trial.settle("a day later").await.is_empty() {
            return;
        }
    }
    panic!("replicas keep moving");
}

async fn run_trials(fork_rule: &'static str, layout: Layout) {
    let seeds = match std::env::var("TRUED_TEST_SEED") {
        Ok(seed) => vec![seed.parse().unwrap()],
        Err(_) if trued_testkit::is_full_run() => vec![0, 1, 2],
        Err(_) => vec![0],
    };
    for seed in seeds {
        run_trial(fork_rule, layout, seed).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn forks_follow_beside_other_rules_in_zones() {
    run_trials("forks-follow", Layout::Zones).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn forks_follow_beside_other_rules_in_shared_racks() {
    run_trials("forks-follow", Layout::SharedRacks).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn forks_stay_away_beside_other_rules_in_zones() {
    run_trials("forks-away", Layout::Zones).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn forks_stay_away_beside_other_rules_in_shared_racks() {
    run_trials("forks-away", Layout::SharedRacks).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn rule_that_needs_two_moves_converges_or_says_how_to_write_it() {
    let fleet = fleet(5, 0).await;
    fleet.fixture.repository("prod/a", 3, 3).await;
    fleet.fixture.execute("UPDATE replicas SET verified_at = (SELECT now FROM clock)").await;
    let label = r"
        INSERT INTO fileserver_labels (fileserver_id, key, value)
        VALUES (4, 'disk', 'ssd'), (5, 'disk', 'ssd')";
    fleet.fixture.execute(label).await;
    let plan =
        async |rule: trued_testkit::recipes::Recipe| fleet.plan(&[(rule.path(), rule.text)]).await;

    let report = plan(recipe("one-on-ssd").replace("= 0", "< 2")).await;
    let [blocked] = report.blocked.as_slice() else { panic!("{report:#?}") };
    assert!(blocked.reason.contains("2 where no single move resolves"), "{report:#?}");
    assert!(blocked.reason.contains("return one replica for each"), "{report:#?}");

    let report = plan(recipe("two-on-ssd")).await;
    assert_eq!((report.moved, report.blocked.len()), (2, 0), "{report:#?}");

    // Now all three replicas are on SSD, and only one should be.
    fleet.fixture.execute("DELETE FROM fileserver_labels").await;
    let label = r"
        INSERT INTO fileserver_labels (fileserver_id, key, value)
        VALUES (1, 'disk', 'ssd'), (2, 'disk', 'ssd'), (3, 'disk', 'ssd')";
    fleet.fixture.execute(label).await;
    let exactly = "<= 1 AND value IS NULL OR (place > 1 AND value IS NOT NULL)";
    let report = plan(recipe("two-on-ssd").replace("<= 2 AND value IS NULL", exactly)).await;
    assert_eq!((report.moved, report.blocked.len()), (2, 0), "{report:#?}");
}
