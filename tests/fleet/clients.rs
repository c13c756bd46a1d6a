//! Simulated Git clients. They push, force-push, delete, list, fetch and clone through random
//! routers and record the results. Half of them use SSH.

use super::disks::{self, QUORUM};
use super::ledger::{ChainUpdate, ObservedRead, PushOutcome, RefValue, Register};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use trued_testkit::git::{git, git_command, git_succeeds, isolate};
use trued_testkit::rng::TestRng;

/// Number of private refs per client and repository.
const PRIVATE_REFS: usize = 3;
pub const SHARED_REF: &str = "refs/heads/shared";

/// Maps ref names to commit IDs.
type RefMap = BTreeMap<String, String>;

/// How clients connect over SSH.
pub struct SshAccess {
    /// URL templates, like [`SharedState::routers`].
    pub routers: Vec<String>,
    /// The value of `GIT_SSH_COMMAND`.
    pub command: String,
}

/// State shared by all clients.
pub struct SharedState {
    /// URL template for each router; `{}` is replaced by the repository name.
    pub routers: Vec<String>,
    /// SSH access to the same routers, if OpenSSH is installed.
    pub ssh: Option<SshAccess>,
    pub repositories: usize,
    /// Storage roots of all agents.
    pub roots: Vec<PathBuf>,
    /// The ID of each repository.
    pub ids: Vec<i64>,
    /// Per repository, whether the test has corrupted it. Reads are not checked until it is
    /// repaired.
    pub corrupted: Vec<AtomicBool>,
    pub chains: Vec<Mutex<Vec<ChainUpdate>>>,
    /// Observed values of each repository's shared ref.
    pub observed: Vec<Mutex<Vec<ObservedRead>>>,
    pub violations: Mutex<Vec<String>>,
    pub acknowledged: AtomicU64,
    pub acknowledged_over_ssh: AtomicU64,
    pub rejected: AtomicU64,
    pub unknown: AtomicU64,
    pub reads: AtomicU64,
    pub failed_reads: AtomicU64,
    pub stopped: AtomicBool,
}

impl SharedState {
    pub fn new(
        routers: Vec<String>,
        ssh: Option<SshAccess>,
        roots: Vec<PathBuf>,
        ids: Vec<i64>,
    ) -> Self {
        let repositories = ids.len();
        Self {
            routers,
            ssh,
            repositories,
            roots,
            ids,
            corrupted: (0..repositories).map(|_| false.into()).collect(),
            chains: (0..repositories).map(|_| Mutex::default()).collect(),
            observed: (0..repositories).map(|_| Mutex::default()).collect(),
            violations: Mutex::default(),
            acknowledged: 0.into(),
            acknowledged_over_ssh: 0.into(),
            rejected: 0.into(),
            unknown: 0.into(),
            reads: 0.into(),
            failed_reads: 0.into(),
            stopped: false.into(),
        }
    }

    /// Records and immediately prints an invariant violation, ignoring duplicates.
    pub fn report_violation(&self, message: String) {
        let mut violations = self.violations.lock().expect("mutex poisoned");
        if !violations.contains(&message) {
            eprintln!("VIOLATION: {message}");
            violations.push(message);
        }
    }

    fn run_git(&self, store: &Path, arguments: &[&str], seconds: &str) -> Output {
        let output = isolate(&mut Command::new("timeout"))
            .args(["-s", "KILL", seconds, "git"])
            .args(arguments)
            .current_dir(store)
            .envs(self.ssh.iter().map(|ssh| ("GIT_SSH_COMMAND", &ssh.command)))
            .output()
            .expect("run git");
        // Back off, so that retries against a dead router do not starve other clients of CPU.
        if !output.status.success() {
            std::thread::sleep(Duration::from_millis(200));
        }
        output
    }

    fn is_corrupted(&self, repository: usize) -> bool {
        self.corrupted[repository].load(Ordering::SeqCst)
    }

    /// Checks directly on disk that a quorum of replicas has a just-acknowledged update.
    fn assert_on_quorum(&self, repository: usize, reference: &str, possible: &BTreeSet<RefValue>) {
        let below_quorum = || {
            let values = disks::ref_values(&self.roots, self.ids[repository], reference);
            let have = values.iter().filter(|value| possible.contains(*value)).count();
            (have < QUORUM).then_some(values)
        };
        // Check twice, because replicas can be added or removed during the scan.
        let values = below_quorum().and_then(|_| below_quorum());
        if let Some(values) = values.filter(|_| !self.is_corrupted(repository)) {
            self.report_violation(format!(
                "r{repository} {reference} was acknowledged, but disks have {values:?}; allowed: \
                 {possible:?}"
            ));
        }
    }
}

/// One simulated user.
pub struct Client<'a> {
    state: &'a SharedState,
    number: usize,
    store: PathBuf,
    tree: String,
    commit_count: u64,
    rng: TestRng,
    /// Expected state of each private ref, keyed by repository and ref name.
    pub registers: BTreeMap<(usize, String), Register>,
}

/// Parses the result for one ref from the push report. The exit status alone is not sufficient.
fn parse_outcome(output: &Output, reference: &str) -> PushOutcome {
    let stdout = String::from_utf8_lossy(&output.stdout);
    let line = stdout.lines().find(|line| line.contains(&format!(":{reference}\t")));
    match line {
        Some(line) if !line.starts_with('!') && output.status.success() => {
            PushOutcome::Acknowledged
        }
        Some(line)
            if line.starts_with('!')
                && line.contains("rejected]")
                && !line.contains("push outcome unknown") =>
        {
            PushOutcome::Rejected
        }
        _ => PushOutcome::Unknown,
    }
}

impl<'a> Client<'a> {
    pub fn new(state: &'a SharedState, number: usize, directory: &Path, seed: u64) -> Self {
        let store = directory.join(format!("client-{number}"));
        std::fs::create_dir_all(&store).expect("create directory");
        git(&store, &["init", "-q", "--bare"]);
        let tree = git(&store, &["hash-object", "-t", "tree", "-w", "/dev/null"]);
        let rng = TestRng::new(seed.wrapping_add(1 + number as u64));
        Self { state, number, store, tree, commit_count: 0, rng, registers: BTreeMap::new() }
    }

    fn url(&self, router: usize, repository: usize) -> String {
        let ssh = self.state.ssh.as_ref().filter(|_| self.number.is_multiple_of(2));
        let routers = ssh.map_or(&self.state.routers, |ssh| &ssh.routers);
        routers[router].replace("{}", &format!("r{repository}"))
    }

    /// Runs random operations until stopped.
    pub fn run(&mut self) {
        while !self.state.stopped.load(Ordering::SeqCst) {
            let repository = self.rng.index(self.state.repositories);
            match self.rng.below(100) {
                0..=69 => self.push_private(repository),
                70..=84 => self.push_shared(repository),
                85..=92 => drop(self.read(repository)),
                93..=96 => drop(self.fetch(repository)),
                _ => self.clone(repository),
            }
        }
    }

    /// Creates a unique commit, sometimes with new file content.
    fn commit(&mut self, parent: Option<&str>) -> String {
        self.commit_count += 1;
        if self.commit_count % 10 == 1 {
            let noise: String = (0..self.rng.below(4_000))
                .map(|_| char::from(b'!' + u8::try_from(self.rng.below(90)).unwrap_or_default()))
                .collect();
            std::fs::write(self.store.join("noise"), noise).expect("written");
            let blob = git(&self.store, &["hash-object", "-w", "noise"]);
            std::fs::write(self.store.join("tree"), format!("100644 blob {blob}\tnoise\n"))
                .expect("written");
            let file = std::fs::File::open(self.store.join("tree")).expect("open file");
            let output = git_command(&self.store).arg("mktree").stdin(file).output().expect("git");
            String::from_utf8_lossy(&output.stdout).trim().clone_into(&mut self.tree);
        }
        let message = format!("{} {}", self.number, self.commit_count);
        let mut arguments = vec!["commit-tree", "-m", &message];
        arguments.extend(parent.iter().flat_map(|parent| ["-p", parent]));
        arguments.push(&self.tree);
        git(&self.store, &arguments)
    }

    fn push(
        &mut self,
        repository: usize,
        reference: &str,
        change: (&RefValue, &RefValue),
    ) -> (PushOutcome, usize) {
        let router = self.rng.index(self.state.routers.len());
        let lease =
            format!("--force-with-lease={reference}:{}", change.0.as_deref().unwrap_or_default());
        let refspec = format!("{}:{reference}", change.1.as_deref().unwrap_or_default());
        // Occasionally simulate a client that disconnects mid-push.
        let timeout = if self.rng.below(100) < 2 { "0.2" } else { "60" };
        let url = self.url(router, repository);
        let output = self.state.run_git(
            &self.store,
            &["push", "--porcelain", &lease, &url, &refspec],
            timeout,
        );
        let outcome = parse_outcome(&output, reference);
        let count = match outcome {
            PushOutcome::Acknowledged => &self.state.acknowledged,
            PushOutcome::Rejected => &self.state.rejected,
            PushOutcome::Unknown => &self.state.unknown,
        };
        count.fetch_add(1, Ordering::Relaxed);
        if outcome == PushOutcome::Acknowledged && url.starts_with("ssh:") {
            self.state.acknowledged_over_ssh.fetch_add(1, Ordering::Relaxed);
        }
        (outcome, router)
    }

    fn push_private(&mut self, repository: usize) {
        let reference = format!("refs/heads/c{}/b{}", self.number, self.rng.index(PRIVATE_REFS));
        let key = (repository, reference.clone());
        let possible = self.registers.entry(key.clone()).or_default().allowed_values();
        let old = if possible.len() == 1 {
            possible.into_iter().next().expect("one")
        } else {
            let Some(observed) = self.read(repository) else { return };
            observed.get(&reference).cloned()
        };
        let new = match (&old, self.rng.below(100)) {
            (Some(_), 0..=14) => None,
            (Some(_), 15..=34) | (None, _) => Some(self.commit(None)),
            (Some(tip), _) => Some(self.commit(Some(tip))),
        };
        let (outcome, _) = self.push(repository, &reference, (&old, &new));
        let register = self.registers.entry(key).or_default();
        register.record(outcome, (old, new));
        if outcome == PushOutcome::Acknowledged {
            self.state.assert_on_quorum(repository, &reference, &register.allowed_values());
        }
    }

    fn push_shared(&mut self, repository: usize) {
        let Some(observed) = self.read(repository) else { return };
        let old = observed.get(SHARED_REF).cloned();
        let new = self.commit(None);
        let started = Instant::now();
        let (outcome, router) = self.push(repository, SHARED_REF, (&old, &Some(new.clone())));
        let link = ChainUpdate { old, new, started, finished: Instant::now(), outcome, router };
        self.state.chains[repository].lock().expect("mutex poisoned").push(link);
    }

    /// Lists refs through a random router.
    fn read(&mut self, repository: usize) -> Option<RefMap> {
        let state = self.state;
        self.read_and_check(repository, |store, url| {
            state.run_git(store, &["ls-remote", "-q", url], "60")
        })
    }

    /// Updates a local mirror. Git only updates a ref after receiving all its objects.
    fn fetch(&mut self, repository: usize) -> Option<RefMap> {
        let mirror = self.store.join(format!("mirror-{repository}"));
        if !mirror.exists() {
            git(&self.store, &["init", "-q", "--bare", mirror.to_str().expect("text")]);
        }
        let state = self.state;
        self.read_and_check(repository, |_, url| {
            let fetch = ["fetch", "-q", "--prune", "--no-auto-maintenance", url, "+refs/*:refs/*"];
            let fetched = state.run_git(&mirror, &fetch, "60");
            let list = ["for-each-ref", "--format=%(objectname)\t%(refname)"];
            if fetched.status.success() { state.run_git(&mirror, &list, "60") } else { fetched }
        })
    }

    /// Reads refs through a random router and checks them against the ledger.
    fn read_and_check(
        &mut self,
        repository: usize,
        list_refs: impl Fn(&Path, &str) -> Output,
    ) -> Option<RefMap> {
        let router = self.rng.index(self.state.routers.len());
        let corrupted = self.state.is_corrupted(repository);
        let started = Instant::now();
        let output = list_refs(&self.store, &self.url(router, repository));
        self.state.reads.fetch_add(1, Ordering::Relaxed);
        if !output.status.success() {
            self.state.failed_reads.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let observed = text.lines().filter_map(|line| line.split_once('\t'));
        let observed: RefMap =
            observed.map(|(value, name)| (name.to_owned(), value.to_owned())).collect();
        if !corrupted && !self.state.is_corrupted(repository) {
            self.check_private_refs(repository, router, &observed);
            let shared = ObservedRead { value: observed.get(SHARED_REF).cloned(), started, router };
            self.state.observed[repository].lock().expect("mutex poisoned").push(shared);
        }
        Some(observed)
    }

    fn check_private_refs(&self, repository: usize, router: usize, observed: &RefMap) {
        for ((_, reference), register) in
            self.registers.range((repository, String::new())..(repository + 1, String::new()))
        {
            let possible = register.allowed_values();
            let value = observed.get(reference).cloned();
            if !possible.contains(&value) {
                self.state.report_violation(format!(
                    "r{repository} {reference} was read as {value:?} through router {router}; \
                     allowed: {possible:?}; {register:?}"
                ));
            }
        }
    }

    fn clone(&mut self, repository: usize) {
        let router = self.rng.index(self.state.routers.len());
        let url = self.url(router, repository);
        let output =
            self.state.run_git(&self.store, &["clone", "-q", "--bare", &url, "clone"], "60");
        self.state.reads.fetch_add(1, Ordering::Relaxed);
        let clone = self.store.join("clone");
        if !output.status.success() {
            self.state.failed_reads.fetch_add(1, Ordering::Relaxed);
        } else if !git_succeeds(&clone, &["fsck", "--full"]) {
            self.state.report_violation(format!(
                "clone of r{repository} through router {router} is corrupt"
            ));
        }
        let _ = std::fs::remove_dir_all(clone);
    }
}
