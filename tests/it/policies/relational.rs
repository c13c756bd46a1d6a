//! The recipes that relate replicas, with a real controller, worker and agents.

use super::{PolicyFleet, arguments, preferred_database};
use std::path::Path;
use trued_testkit::goals::{active_revision, request_edit};
use trued_testkit::plans;
use trued_testkit::recipes::{Recipe, recipe};

/// With this schedule, only triggers cause evaluations.
const SETTINGS: &str = "schedule = \"0 0 0 29 2 *\"\n[fleet]\ngrace = \"2s\"\n";

/// Each repository takes a little over 1% of a disk, so all together do not start the balancer.
const BYTES: usize = 512 << 10;
const CAPACITY: &str = "48MiB";

/// A cooldown would pin the replicas that the rules have moved, and would hide a loop.
const EAGER_BALANCER: &str = r#"
[goals.disks-balance]
param.start = "2%"
param.stop = "2%"
param.cooldown = "0s"
"#;

/// The balancer can appear to be done until the agents have reported the last moves.
const OUTDATED_DISKS: &str = r"
    SELECT f.name
      FROM fileservers f
      LEFT JOIN replicas r ON r.fileserver_id = f.id
     GROUP BY f.name, f.disk_used
    HAVING abs(f.disk_used - coalesce(sum(r.bytes), 0)) > 200000";

const SSDS: [usize; 3] = [4, 5, 6];

impl PolicyFleet {
    fn trued(&self, command: &str) {
        self.fleet.run_ok(&arguments(&format!("trued {command}")));
    }

    /// Returns the goal of each finished copy.
    fn finished_copies(&self) -> Vec<String> {
        self.query(
            r"SELECT goal
                FROM attempt_history
               WHERE step IN ('replicate', 'move') AND outcome = 'succeeded'
               ORDER BY id",
        )
    }

    /// Returns N for each countable replica on `fs-N`.
    fn places(&self, name: &str) -> Vec<usize> {
        let prefix = format!("{name}@fs-");
        let all = self.query("SELECT repository || '@' || fileserver FROM placements");
        all.iter().filter_map(|place| place.strip_prefix(&prefix)?.parse().ok()).collect()
    }

    fn shared_fileservers(&self, one: &str, other: &str) -> usize {
        let others = self.places(other);
        self.places(one).iter().filter(|number| others.contains(number)).count()
    }

    fn ssd_of(&self, name: &str) -> Option<usize> {
        self.places(name).into_iter().find(|number| SSDS.contains(number))
    }

    /// Judges the four rules without their SQL.
    fn obeys_rules(&self) -> bool {
        self.shared_fileservers("big/app", "big/assets") == 0
            && self.ssd_of("prod/api").is_some()
            && self.ssd_of("prod/web").is_some()
            && self.shared_fileservers("eu/site", "ci/site") == 0
            && self.shared_fileservers("eu/site", "ann/site") == 3
    }

    /// Waits until `holds` is true, every repository has three replicas and no copy or removal is
    /// left. Requests no evaluation.
    fn settle(&self, what: &str, holds: impl Fn() -> bool) {
        let unfinished = r"
            SELECT repair
              FROM attempts
             UNION ALL
            SELECT goal
              FROM findings
             WHERE goal = 'replicas-suffice'
             UNION ALL
            SELECT repository
              FROM repository_redundancy
             WHERE countable_count <> 3 OR healthy_count <> 3";
        let is_idle = || self.query(unfinished).is_empty();
        self.wait_until(what, || is_idle() && holds() && is_idle());
    }

    /// Applies a rule, which must take exactly `moves` copies both in its plan and in the fleet.
    fn assert_moves(&self, rule: &Recipe, moves: usize, holds: impl Fn() -> bool) {
        let before = self.finished_copies().len();
        let url = &self.fleet.url;
        let response = request_edit(url, active_revision(url), &[(&rule.path(), &rule.text)]);
        let body = response.unwrap().body;
        let plan = &body["plan"];
        for list in ["warnings", "risks"] {
            assert_eq!(plan["review"][list], serde_json::json!([]), "{body:#}");
        }
        assert_eq!(plans::figure(plan, "moved"), moves as u64, "{plan:#}");
        assert_eq!(plans::figure(plan, "created"), 0, "{plan:#}");

        self.settle(&rule.name, holds);
        assert_eq!(self.finished_copies()[before..], vec![rule.name.clone(); moves]);
    }

    fn lose(&mut self, number: usize) {
        self.fleet.agents[number - 1].kill();
        self.settle("the rules hold after the loss", || {
            let used = self.query("SELECT fileserver FROM placements");
            !used.contains(&format!("fs-{number}")) && self.obeys_rules()
        });
    }
}

/// The two recipes for forks contradict each other, so each gets the forks of one owner.
fn for_forks_of(owner: &str, name: &str) -> Recipe {
    recipe(name).replace(";", &format!("\n   AND fork.owner = '{owner}';"))
}

/// Starts eight fileservers, with every replica on the first three.
fn crowded_fleet(directory: &Path, url: &str) -> PolicyFleet {
    let mut test = PolicyFleet::without_fileservers(directory, url, SETTINGS);
    for number in 1..=8 {
        test.fleet.add_agent_in(number, number, CAPACITY.to_owned());
        if number == 3 {
            test.fleet.wait_until_countable();
            test.import(BYTES, &["big/app", "big/assets", "prod/api", "team/web", "eu/site"]);
            test.trued("repo fork eu/site ci/site");
            test.trued("repo fork eu/site ci/other");
        }
    }
    test.fleet.wait_until_countable();
    test.run_commands("Keep one replica on SSD");
    test
}

#[test]
#[ignore = "runs with --full"]
fn relational_recipes_converge_and_hold() {
    let directory = tempfile::tempdir().unwrap();
    let database = preferred_database(directory.path(), "relational_policies");
    let mut test = crowded_fleet(directory.path(), &database.url);
    let are_apart = |one, other| test.shared_fileservers(one, other) == 0;
    test.assert_moves(&recipe("giants-apart"), 3, || are_apart("big/app", "big/assets"));
    test.assert_moves(&recipe("one-on-ssd"), 1, || test.ssd_of("prod/api").is_some());
    test.trued("repo rename team/web prod/web");
    test.settle("the rule reacts to a rename", || test.ssd_of("prod/web").is_some());
    test.assert_moves(&for_forks_of("ci", "forks-away"), 6, || {
        are_apart("eu/site", "ci/site") && are_apart("eu/site", "ci/other")
    });
    test.trued("repo rename ci/other ann/site");
    test.assert_moves(&for_forks_of("ann", "forks-follow"), 3, || test.obeys_rules());

    // fs-1 and fs-2 each store the parent, the fork that follows it, and one of the giants.
    for number in [1, test.ssd_of("prod/api").unwrap()] {
        test.trued(&format!("fileserver evacuate fs-{number} --reason test"));
        test.settle("the rules hold after the evacuation", || {
            let used = test.query("SELECT fileserver FROM placements");
            !used.contains(&format!("fs-{number}")) && test.obeys_rules()
        });
        test.trued(&format!("fileserver serve fs-{number}"));
    }

    // The parent has to leave fs-3, while the balancer fills the new fileservers.
    for number in 9..=10 {
        test.fleet.add_agent_in(number, number, CAPACITY.to_owned());
    }
    test.trued("fileserver label fs-1 fs-2 fs-4 fs-5 fs-6 fs-7 fs-8 fs-9 fs-10 region=eu");
    let residency = recipe("eu-stays-in-eu");
    test.fleet
        .policy()
        .install(&[(&residency.path(), &residency.text), ("policy.toml", EAGER_BALANCER)]);
    let movers = ["giants-apart", "one-on-ssd", "forks-away", "forks-follow", "disks-balance"];
    let movers = movers.map(str::to_owned);
    test.settle("the rules and the balancer agree", || {
        let attempts = test.attempts();
        test.finished_copies().iter().any(|goal| goal == "disks-balance")
            && !test.places("eu/site").contains(&3)
            && test.obeys_rules()
            && !test.has_fresh_copies()
            && test.query(OUTDATED_DISKS).is_empty()
            && (0..2).all(|_| test.evaluate(&movers))
            && test.attempts() == attempts
    });
    let copies = test.finished_copies();
    for _ in 0..3 {
        assert!(test.evaluate(&movers), "{}", test.fleet.run_unchecked(&["backlog"]));
    }
    assert_eq!(test.finished_copies(), copies);

    // This comes last, because the balancer skips repositories that had a replica on a lost disk.
    test.lose(2);
    test.lose(test.ssd_of("prod/api").unwrap());
}
