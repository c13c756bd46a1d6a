//! Checks a lasting `HEALTH_OK` against what clients, disks and stores show, not trued's records.

use super::components::{AGENTS, ChaosFleet, ROUTERS};
use super::model::Model;
use super::promises::Promise;
use super::transport::{Remote, Role, bearer};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use trued_testkit::git::{git, git_succeeds};
use trued_testkit::http_backend::HttpBackend;
use trued_testkit::secs;
use trued_testkit::source::{small, tiny, try_references};
use trued_testkit::up::replica_path;

const HEALTHY_FOR: Duration = secs(60);
/// Health clears unaided within ten minutes.
const CLEARS_WITHIN: Duration = secs(600);
/// Seconds after which a client gives up.
const TIMEOUT: &str = "20";
const CANARY: &str = "audit/canary";
const MIRROR: &str = "audit/mirror";

/// One of the four things that `HEALTH_OK` claims.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Check {
    RoutersServe,
    DisksMatch,
    BackupsRestore,
    MirrorsAreCurrent,
}

/// The audit's own repositories. No simulated user knows them.
pub struct HealthAudit {
    /// How old a commit may be without a backup, and without being mirrored.
    pub max_lag: Duration,
    directory: PathBuf,
    token: String,
    /// Idle repositories that no router has seen.
    unseen: Vec<String>,
    imported: usize,
    /// The source of [`CANARY`] and the upstream of [`MIRROR`].
    canary: PathBuf,
    /// The canary's commits, oldest first.
    commits: Vec<(Instant, String)>,
    _upstream: HttpBackend,
}

impl HealthAudit {
    /// `schedule` is the interval between the fleet's evaluations.
    pub fn start(fleet: &ChaosFleet, schedule: Duration) -> Self {
        let directory = fleet.directory.join("audit");
        let canary = small(&directory, "canary", 1);
        let upstream = HttpBackend::start_on(&directory, fleet.network.hub());
        let name = canary.file_name().expect("a name").display();
        let url = format!("{}/{name}", upstream.url);
        fleet.run_ok(&["repo", "import", text(&canary), "--name", CANARY]);
        fleet.run_ok(&["repo", "create", MIRROR]);
        fleet.run_ok(&["mirror", "add", MIRROR, &url]);
        let token = ["token", "create", "audit", "--kind", "git", "--write", "audit/**"];
        Self {
            // Five minutes are both the backups' delay and the mirror's interval.
            max_lag: secs(300) + 2 * schedule + secs(30),
            token: fleet.run_ok(&token).trim().to_owned(),
            unseen: Vec::new(),
            imported: 0,
            commits: vec![(Instant::now(), git(&canary, &["rev-parse", "HEAD"]))],
            directory,
            canary,
            _upstream: upstream,
        }
    }

    /// Imports repositories that only the audit reads.
    pub fn add_idle(&mut self, model: &Model, count: usize) {
        let batch = self.directory.join(model.unique("batch"));
        for number in self.imported..self.imported + count {
            tiny(&batch, &format!("idle{number}"));
            self.unseen.push(format!("audit/idle{number}"));
        }
        self.imported += count;
        let import = ["repo", "import", text(&batch), "--prefix", "audit/"];
        let response = model.endpoints.trued(0, Role::Operator, &import);
        assert!(response.is_served(), "{}", response.text);
    }

    /// Waits until health has been OK for a minute, and reports what contradicts it.
    pub fn run(&mut self, fleet: &ChaosFleet, model: &Model) {
        if self.unseen.len() < 2 * (ROUTERS + 1) {
            self.add_idle(model, 2 * (ROUTERS + 1));
        }
        if let Err(health) = wait_until_lastingly_healthy(fleet) {
            let message = format!("health does not clear: {health}");
            return model.judge.report(Promise::Converges, message);
        }
        // Routine work, such as the removal of a surplus replica, can overtake a check once.
        let first = self.failed_checks(fleet, model);
        let second = if first.is_empty() { Vec::new() } else { self.failed_checks(fleet, model) };
        for (check, reason) in second {
            model.judge.report(Promise::HealthIsTrue, format!("{check:?} failed: {reason}"));
        }
        model.count("audits of HEALTH_OK");
        self.commit(model);
    }

    /// Changes the canary and the mirror's upstream, for a later audit to find.
    pub fn commit(&mut self, model: &Model) {
        git(&self.canary, &["commit", "-q", "--allow-empty", "-m", &model.unique("commit")]);
        let remote = self.remote(model, 0, CANARY);
        let pushed = remote.git(&self.canary, TIMEOUT, &["push", &remote.url, "main"]);
        assert!(pushed.is_served(), "{}", pushed.text);
        self.commits.push((Instant::now(), git(&self.canary, &["rev-parse", "HEAD"])));
    }

    pub fn failed_checks(&mut self, fleet: &ChaosFleet, model: &Model) -> Vec<(Check, String)> {
        let results = [
            (Check::RoutersServe, (0..ROUTERS).try_for_each(|at| self.clone_unseen(model, at))),
            (Check::DisksMatch, check_disks(fleet, model)),
            (Check::BackupsRestore, self.check_backups(model)),
            (Check::MirrorsAreCurrent, self.check_recent(model, MIRROR)),
        ];
        results.into_iter().filter_map(|(check, result)| Some((check, result.err()?))).collect()
    }

    pub fn clone_unseen(&mut self, model: &Model, router: usize) -> Result<(), String> {
        let name = self.unseen.pop().expect("an idle repository");
        let remote = self.remote(model, router, &name);
        let clone = ["clone", "-q", "--bare", &remote.url, &model.unique("clone")];
        let response = remote.git(&self.directory, TIMEOUT, &clone);
        if response.is_served() {
            Ok(())
        } else {
            Err(format!("{}: {}", remote.url, response.text))
        }
    }

    /// Restores the canary, whose changes show the lag, and one idle repository.
    fn check_backups(&mut self, model: &Model) -> Result<(), String> {
        let store = text(&model.endpoints.backup_store);
        let idle = self.unseen.pop().expect("an idle repository");
        for name in [CANARY, &idle] {
            let copy = model.unique("audit/restored");
            let restore = ["backup", "restore", name, "--from", store, "--name", &copy];
            let response = model.endpoints.trued(0, Role::Admin, &restore);
            if !response.is_served() {
                return Err(format!("{name}: {}", response.text));
            }
            if name == CANARY {
                self.check_recent(model, &copy)?;
            }
        }
        Ok(())
    }

    /// Checks that a repository has every commit of the canary that is older than the allowed lag.
    fn check_recent(&self, model: &Model, name: &str) -> Result<(), String> {
        let Some(due) = self.commits.iter().rposition(|(at, _)| at.elapsed() >= self.max_lag)
        else {
            return Ok(());
        };
        let remote = self.remote(model, 0, name);
        let listed = remote.git(&self.directory, TIMEOUT, &["ls-remote", &remote.url, "main"]);
        if self.commits[due..].iter().any(|(_, commit)| listed.body.starts_with(commit)) {
            model.count("audits of a commit that was due");
            return Ok(());
        }
        Err(format!("{name} lacks {}: {}", self.commits[due].1, listed.text))
    }

    fn remote(&self, model: &Model, router: usize, name: &str) -> Remote {
        let url = format!("{}/{name}.git", model.endpoints.http_urls[router]);
        Remote { router, url, credential: format!("http.extraHeader={}", bearer(&self.token)) }
    }
}

fn text(path: &Path) -> &str {
    path.to_str().expect("text")
}

fn wait_until_lastingly_healthy(fleet: &ChaosFleet) -> Result<(), String> {
    let deadline = Instant::now() + CLEARS_WITHIN;
    let mut since = Instant::now();
    while since.elapsed() < HEALTHY_FOR {
        let health = fleet.json(&["status"]).unwrap_or_default()["health"].take();
        // An interrupted fork waits for an admin, and excuses nothing that is audited.
        if health["level"] != "HEALTH_OK" && health["codes"] != json!(["UNKNOWN_REPOSITORY"]) {
            since = Instant::now();
            if since > deadline {
                return Err(health.to_string());
            }
        }
        std::thread::sleep(secs(2));
    }
    Ok(())
}

/// Checks with stock git that each repository has three equal and intact replicas, and that every
/// replica which the database counts on is among them.
fn check_disks(fleet: &ChaosFleet, model: &Model) -> Result<(), String> {
    let listed = fleet.database.query(
        r"SELECT p.id || ' ' || COALESCE(substr(f.name, 4), '0')
            FROM repositories p
            LEFT JOIN replicas r ON r.repository_id = p.id AND r.in_sync AND r.state = 'live'
            LEFT JOIN fileservers f ON f.id = r.fileserver_id
           WHERE p.removed_at IS NULL",
    );
    let mut refs: BTreeMap<i64, Vec<String>> = BTreeMap::new();
    for (id, number) in listed.lines().filter_map(|line| line.split_once(' ')) {
        let id = id.parse().expect("an ID");
        let number: usize = number.parse().expect("a number");
        if !(1..=AGENTS).contains(&number) {
            return Err(format!("repository {id} has no replica"));
        }
        let path = model.roots[number - 1].join(replica_path(id));
        let is_intact = path.exists() && git_succeeds(&path, &["fsck", "--full", "--no-dangling"]);
        let found = is_intact.then(|| try_references(&path)).flatten();
        let found = found.ok_or_else(|| format!("{} is missing or corrupt", path.display()))?;
        refs.entry(id).or_default().push(found);
    }
    let is_short = |all: &[String]| all.len() < 3 || all.iter().any(|one| *one != all[0]);
    let short = refs.iter().find(|(_, all)| is_short(all));
    short.map_or(Ok(()), |(id, all)| Err(format!("repository {id} has these replicas: {all:?}")))
}
