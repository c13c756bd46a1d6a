//! Applies the recipes in `docs/how-to/set-a-policy.md` to running fleets. Each must pass
//! `goal check` without warnings, do what `trued plan` predicted, and then cause no more repairs.

mod cookbook;
mod relational;
mod zones;

use serde_json::Value;
use std::ops::RangeInclusive;
use std::path::Path;
use trued_db::Database;
use trued_db::testing::postgres_server;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::goals::builtin;
use trued_testkit::markdown;
use trued_testkit::plans::{self, LiveReplicas};
use trued_testkit::recipes::{Recipe, recipe};
use trued_testkit::source::heavy;
use trued_testkit::up::ReplicaInfo;
use trued_testkit::{secs, wait_until_with_diagnostics};

const PAGE: &str = include_str!("../../docs/how-to/set-a-policy.md");

/// Returns the code blocks of one language in the section whose heading starts with `heading`.
fn blocks(heading: &str, language: &str) -> Vec<&'static str> {
    markdown::code(markdown::section(PAGE, heading), language)
}

/// Splits a `trued` command line into its arguments. Only the last one may be quoted.
fn arguments(line: &str) -> Vec<&str> {
    let mut parts = line.strip_prefix("trued ").expect(line).split('"');
    parts.next().unwrap().split_whitespace().chain(parts.next()).collect()
}

/// Applies a section's diff to a goal.
fn edited(goal: &Recipe, heading: &str) -> Recipe {
    let side = |sign| {
        let lines = blocks(heading, "diff")[0].split_inclusive('\n');
        lines.filter_map(|line| line.strip_prefix(sign)).collect::<String>()
    };
    assert_eq!(goal.text.matches(&side('-')).count(), 1, "the diff of {heading} does not apply");
    goal.replace(&side('-'), &side('+'))
}

/// The long timeouts keep a busy machine from looking like a failed fileserver. A killed agent
/// refuses connections, so it is still noticed at once.
const SETTINGS: &str = "[heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n\
     [router]\nanonymous_reads = true\nanonymous_writes = true\n\
     per_try_timeout = \"30s\"\ndeadline = \"60s\"\n\
     [goals]\npoll_interval = \"1s\"\n";

/// Uses PostgreSQL if there is a server, and otherwise SQLite.
fn preferred_database(directory: &Path, name: &str) -> TestDatabase {
    postgres_server().map_or_else(
        || TestDatabase::sqlite(directory),
        |server| TestDatabase::postgres(&server, name),
    )
}

/// A fleet with direct access to its database.
struct PolicyFleet {
    fleet: TestFleet,
    db: Database,
    runtime: tokio::runtime::Runtime,
}

impl PolicyFleet {
    /// Starts one fileserver in each of `racks`, and a worker.
    fn start(directory: &Path, url: &str, racks: &[usize], capacity: &str) -> Self {
        let mut test = Self::without_fileservers(directory, url, "");
        for (n, rack) in (1..).zip(racks) {
            test.fleet.add_agent_in(n, *rack, capacity.to_owned());
        }
        test.fleet.wait_until_countable();
        test
    }

    /// Starts a controller and a worker. `sections` continue their configuration after `[goals]`.
    fn without_fileservers(directory: &Path, url: &str, sections: &str) -> Self {
        let mut fleet = TestFleet::start(directory, url, 0, &format!("{SETTINGS}{sections}"));
        fleet.start_worker();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let db = runtime.block_on(Database::open(url)).unwrap();
        Self { fleet, db, runtime }
    }

    /// Adds fileservers in racks of their own, which join three zones in turn as with `trued up`.
    fn add_in_zones(&mut self, numbers: RangeInclusive<usize>, capacity: &str) {
        for n in numbers {
            self.fleet.add_agent_in(n, n, capacity.to_owned());
            let zone = format!("zone-{}", (n - 1) % 3 + 1);
            self.fleet.run_ok(&["fileserver", "set", &format!("rack-{n}"), "--zone", &zone]);
        }
        self.fleet.wait_until_countable();
    }

    /// Returns a repository's URL on the first router.
    fn url(&self, name: &str) -> String {
        format!("http://{}/{name}.git", self.fleet.router_address(1))
    }

    /// Returns N for each replica on `fs-N`, in order.
    fn holders(&self, name: &str) -> Vec<usize> {
        let replicas = self.fleet.replicas(name);
        let mut numbers: Vec<_> = replicas.iter().map(ReplicaInfo::fileserver_number).collect();
        numbers.sort_unstable();
        numbers
    }

    fn live_replicas(&self) -> LiveReplicas {
        LiveReplicas::read(|arguments| self.fleet.json(arguments))
    }

    /// Imports a repository of about `bytes` under each name.
    fn import(&self, bytes: usize, names: &[&str]) {
        let source = heavy(&self.fleet.directory, &format!("source/{}", names[0]), bytes);
        for name in names {
            self.fleet.run_ok(&["repo", "import", source.to_str().unwrap(), "--name", name]);
        }
    }

    /// Returns the first column of each row, which must be text.
    fn query(&self, text: &'static str) -> Vec<String> {
        let rows = async { trued_db::testing::query(&self.db, text).scalars().await };
        self.runtime.block_on(rows).unwrap()
    }

    /// Returns the repair of every attempt that was ever queued.
    fn attempts(&self) -> Vec<String> {
        self.query(
            "SELECT repair FROM attempts UNION ALL SELECT repair FROM attempt_history ORDER BY 1",
        )
    }

    /// A copy counts twice for a few seconds, in case the agent's report has missed it. Until then,
    /// its disk looks too full for another replica, and the balancer can appear to be done.
    fn has_fresh_copies(&self) -> bool {
        let disks = r"
            SELECT f.name
              FROM fileservers f
              JOIN fileserver_flows w ON w.fileserver_id = f.id
             WHERE f.health = 'online' AND w.landed > 0";
        !self.query(disks).is_empty()
    }

    fn wait_until(&self, what: &str, mut check: impl FnMut() -> bool) {
        let check = || check().then_some(()).ok_or_else(|| "no".to_owned());
        wait_until_with_diagnostics(what, secs(90), check, || {
            self.fleet.run_unchecked(&["backlog"]) + &self.fleet.logs()
        });
    }

    /// Checks a goal, and returns the plan for applying it.
    fn plan(&self, goal: &Recipe) -> Value {
        let Recipe { name, text, .. } = goal;
        let draft = self.fleet.directory.join(format!("{name}.sql"));
        std::fs::write(&draft, text).unwrap();
        let check = self.fleet.run(&["goal", "check", draft.to_str().unwrap()]);
        let warnings = String::from_utf8_lossy(&check.stderr);
        assert!(check.status.success() && warnings.is_empty(), "{text}: {warnings}");
        self.fleet.json(&["plan", draft.to_str().unwrap()])
    }

    /// Applies a goal and waits until the controller has evaluated it.
    fn install(&self, goal: &Recipe) {
        self.fleet.policy().install(&[(&goal.path(), &goal.text)]);
        self.evaluate(std::slice::from_ref(&goal.name));
    }

    /// Applies a goal, waits until the fleet has converged, and compares the live replicas with the
    /// plan, which it returns.
    fn enforce_with_deletions(&self, goal: &Recipe) -> Value {
        let before = self.live_replicas();
        let plan = self.plan(goal);
        self.install(goal);
        self.converge();
        plans::assert_predicted(&plan, &before, &self.live_replicas());
        plan
    }

    /// Like [`Self::enforce_with_deletions`], for a goal that must delete nothing.
    fn enforce(&self, goal: &Recipe) -> Value {
        let plan = self.enforce_with_deletions(goal);
        assert_eq!(plans::subjects(&plan, "deleted"), 0, "{plan:#}");
        let is_costly = plan["review"]["costs"] != serde_json::json!([]);
        assert_eq!(plan["review"]["confirmation"].is_u64(), is_costly, "{plan:#}");
        plan
    }

    /// Runs a section's commands.
    fn run_commands(&self, heading: &str) {
        for line in blocks(heading, "sh").into_iter().flat_map(str::lines) {
            let line = line.replace(" ./", &format!(" {}/", self.fleet.directory.display()));
            self.fleet.run_ok(&arguments(&line));
        }
    }

    /// Evaluates the named goals, or all goals, so that the test need not wait for their schedules.
    /// Returns whether they are met.
    fn evaluate(&self, goals: &[String]) -> bool {
        let names = goals.iter().map(String::as_str);
        let command: Vec<_> = ["goal", "evaluate"].into_iter().chain(names).collect();
        self.fleet.run(&command).status.success()
    }

    /// Returns the goals that can be met: all but those whose findings stay open after a
    /// notification.
    fn attainable_goals(&self) -> Vec<String> {
        self.query(
            r"SELECT goal
                FROM goal_states
               WHERE goal NOT IN (SELECT goal FROM findings WHERE notified_by IS NOT NULL)",
        )
    }

    /// Waits until all attainable goals are met. Then asserts that those which have run repairs
    /// stay met and that no attempt starts.
    fn converge(&self) {
        let mut attempts = Vec::new();
        self.wait_until("all goals are met", || {
            attempts = self.attempts();
            if attempts.iter().any(|repair| repair == "rebalance") && self.has_fresh_copies() {
                return false;
            }
            // Evaluating every goal is slow, so that waits until the fleet appears settled.
            let attainable = self.attainable_goals();
            let mut pending = self.query(
                r"SELECT goal
                    FROM goal_states
                   WHERE state NOT IN ('met', 'off')
                   UNION
                  SELECT 'fileservers-evacuate'
                    FROM replicas
                   WHERE state = 'leaving'",
            );
            pending.retain(|goal| attainable.contains(goal));
            self.query("SELECT goal FROM findings WHERE state IN ('ready', 'running')").is_empty()
                && self.evaluate(if pending.is_empty() { &attainable } else { &pending })
                && pending.is_empty()
                // An evaluation can close a finding before its attempt reaches the history.
                && self.query("SELECT repair FROM attempts WHERE state <> 'queued'").is_empty()
                && self.attempts() == attempts
        });
        let repaired = self.query("SELECT DISTINCT goal FROM attempt_history");
        let mut active = self.attainable_goals();
        active.retain(|goal| repaired.is_empty() || repaired.contains(goal));
        // Without names, the command would evaluate every goal.
        if !active.is_empty() {
            for _ in 0..3 {
                assert!(self.evaluate(&active), "{}", self.fleet.run_unchecked(&["backlog"]));
            }
        }
        assert_eq!(self.attempts(), attempts);
    }

    /// Runs one example of an impossible policy. `trued why` must print the documented text, and no
    /// attempt may start. The plan for the equivalent `goal` must list every finding as blocked.
    fn assert_impossible(&self, example: usize, goal: &Recipe) {
        let plan = self.plan(goal);
        for name in ["created", "moved", "removed", "raised"] {
            assert_eq!(plans::figure(&plan, name), 0, "{name}: {plan:#}");
        }
        let (apply, why) = blocks("Diagnose", "sh")[example].trim().split_once('\n').unwrap();
        let documented = blocks("Diagnose", "text")[example].trim();
        let attempts = self.attempts();
        let apply = apply.replace("apply ", &format!("apply {}/", self.fleet.directory.display()));
        self.fleet.run_ok(&arguments(&apply));
        self.wait_until(documented, || self.fleet.run_ok(&arguments(why)).contains(documented));
        assert!(!self.evaluate(&[]));
        let open = self.query("SELECT goal FROM findings");
        let blocked = open.iter().filter(|name| **name == goal.name).count();
        assert_eq!(plans::subjects(&plan, "blocked"), blocked as u64, "{plan:#}");
        assert_eq!(self.attempts(), attempts);
    }

    /// Returns `NAME FACTOR REPLICAS` for each repository, counting only healthy replicas.
    fn replication(&self) -> Vec<String> {
        self.query(
            r"SELECT repository || ' ' || replication_factor || ' ' || healthy_count
                FROM repository_redundancy
               ORDER BY repository_id",
        )
    }

    /// Returns the repository of each scrub that `prod-scrubbed` started.
    fn scrubs(&self) -> Vec<String> {
        self.query(
            r"SELECT p.name
                FROM attempt_history h
                JOIN repositories p ON p.id = h.repository_id
               WHERE h.goal = 'prod-scrubbed' AND h.outcome = 'succeeded'
               ORDER BY p.id",
        )
    }

    /// Whether rebalancing has ever chosen a destination in the rack.
    fn rebalanced_into(&self, rack: &str) -> bool {
        let racks = self.query(
            r"SELECT rack
                FROM fileserver_status
               WHERE fileserver_id IN (
                       SELECT destination_id
                         FROM attempts
                        WHERE repair = 'rebalance'
                        UNION ALL
                       SELECT destination_id
                         FROM attempt_history
                        WHERE repair = 'rebalance')",
        );
        racks.iter().any(|name| name == rack)
    }
}

#[test]
fn every_block_of_commands_has_a_test() {
    let tested = [
        ("# Set a policy", 1),
        // The tutorial's test continues with these.
        ("Keep archives", 2),
        ("Keep repositories in the EU", 2),
        ("Move unused repositories", 1),
        ("Keep one replica on SSD", 1),
        ("Repack only at night", 1),
        ("Delete temporary repositories", 1),
        ("Keep four replicas of everything", 1),
        ("Never rebalance", 1),
        ("Select repositories by label", 1),
        ("Diagnose", 2),
    ];
    let run = tested.into_iter().flat_map(|(name, n)| blocks(name, "sh").into_iter().take(n));
    let run: Vec<_> = run.flat_map(str::lines).collect();
    assert_eq!(crate::guides::commands(PAGE), run, "run the new block in a test, and list it here");
}

#[test]
#[ignore = "runs with --full"]
fn replication_and_scrub_recipes_converge() {
    let directory = tempfile::tempdir().unwrap();
    let database = preferred_database(directory.path(), "policies");
    let test = PolicyFleet::start(directory.path(), &database.url, &[1, 2, 3, 4], "100GiB");
    test.import(100, &["prod/api", "team/site"]);
    test.import(512 << 10, &["large"]);

    // Two days is overdue for the recipe, but not for the built-in goal.
    test.query("UPDATE replicas SET scrubbed_at = state_since - 2 * 86400000");
    test.enforce(&recipe("prod-scrubbed"));
    assert_eq!(test.scrubs(), ["prod/api"; 3]);
    test.run_commands("Select repositories by label");
    test.enforce(&edited(&recipe("prod-scrubbed"), "Select repositories by label"));
    let scrubs = [["prod/api"; 3], ["team/site"; 3]].concat();
    assert_eq!(test.scrubs(), scrubs);

    let plan = test.enforce(&recipe("large-have-four").replace("1GiB", "400KiB"));
    assert_eq!(plans::figure(&plan, "raised"), 1);
    assert_eq!(test.replication(), ["prod/api 3 3", "team/site 3 3", "large 4 4"]);

    test.run_commands("Keep four replicas of everything");
    test.fleet.run_ok(&["repo", "create", "new"]);
    let everything = recipe("all-have-four");
    assert_eq!(plans::figure(&test.enforce(&everything), "raised"), 2);
    let all_four = ["prod/api 4 4", "team/site 4 4", "large 4 4", "new 4 4"];
    assert_eq!(test.replication(), all_four);
    // An attempt with an outdated plan ends as stale and changes nothing, so it is not a raise.
    let raised = test.query(
        r"SELECT p.name || ' ' || h.outcome
            FROM attempt_history h
            JOIN repositories p ON p.id = h.repository_id
           WHERE h.repair = 'set-replication' AND (h.outcome <> 'stale' OR p.name = 'new')
           ORDER BY p.id",
    );
    let once_each = ["prod/api succeeded", "team/site succeeded", "large succeeded"];
    assert_eq!(raised, once_each, "the new repository should not need the goal");

    let opposite =
        Recipe { name: "three-suffice".into(), ..everything.replace("factor = 4", "factor = 3") };
    let plan = test.plan(&opposite.replace("< :factor", "> :factor"));
    let conflicts = plan["simulation"]["conflicts"].to_string();
    assert!(conflicts.contains("all-have-four") && conflicts.contains("three-suffice"), "{plan:#}");

    test.assert_impossible(1, &everything.replace("factor = 4", "factor = 9"));
    assert_eq!(test.replication(), all_four);
    assert_eq!(test.scrubs(), scrubs);
    // The other test runs on SQLite, so load its placement rule on this engine too.
    test.install(&recipe("archive-on-hdd"));
}

#[test]
#[ignore = "runs with --full"]
fn placement_recipes_converge() {
    let directory = tempfile::tempdir().unwrap();
    let database = TestDatabase::sqlite(directory.path());
    let mut test = PolicyFleet::start(directory.path(), &database.url, &[1, 2, 4], "16MiB");
    test.import(1 << 20, &["a", "b", "c", "d", "e", "f"]);
    test.import(100, &["archive/2019"]);

    let path = "goals/disks-balance.sql";
    test.run_commands("Never rebalance");
    assert!(directory.path().join("policy").join(path).is_file());
    let shipped = Recipe { name: "disks-balance".into(), text: builtin(path), page: path.into() };
    test.enforce(&edited(&shipped, "Never rebalance"));
    test.fleet.add_agent_in(4, 5, "16MiB".to_owned());
    test.fleet.add_agent_in(5, 3, "16MiB".to_owned());
    test.fleet.wait_until_countable();
    test.converge();
    assert!(test.rebalanced_into("rack-5") && !test.rebalanced_into("rack-3"));

    // fs-5 is still empty, so the existing archive has to move.
    test.fleet.run_ok(&arguments(blocks("Keep archives", "sh")[0].trim()));
    assert!(plans::figure(&test.enforce(&recipe("archive-on-hdd")), "moved") > 0);
    test.fleet.run_ok(&["repo", "create", "archive/new"]);
    test.converge();
    let archives = r"SELECT fileserver
            FROM replica_details
            JOIN fileserver_status USING (fileserver_id)
           WHERE owner = 'archive'
           ORDER BY repository_id, fileserver";
    assert_eq!(test.query(archives), ["fs-3", "fs-4", "fs-5"].repeat(2));

    test.assert_impossible(0, &recipe("archive-on-hdd").replace("disk = hdd", "disk = tape"));

    // Only the edit kept rebalancing away from that disk.
    assert!(!test.rebalanced_into("rack-3"));
    test.install(&shipped);
    test.wait_until("a replica moves into the rack", || test.rebalanced_into("rack-3"));
}
