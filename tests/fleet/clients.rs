//! People with git: they push, force, delete, list, fetch and clone through any router, and remember what they were told.

use super::disks::{self, QUORUM};
use super::ledger::{Ended, Link, Register, Seen, Value};
use crate::support::chance::Chance;
use crate::support::source::{git, git_passes};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// References of its own that each client has in each repository.
const OWN: usize = 3;
pub const SHARED: &str = "refs/heads/shared";

/// Names, and the commits that they name.
type References = BTreeMap<String, String>;

/// What all clients share.
pub struct Common {
    /// For each router, where its repositories are: `{}` stands for the name.
    pub routers: Vec<String>,
    pub repositories: usize,
    /// Of all agents.
    pub roots: Vec<PathBuf>,
    /// Repositories whose references the test itself damaged: what is read there is no promise until they are whole again.
    pub damaged: Vec<AtomicBool>,
    /// Whether routers may go by old rows.
    pub stale_reads: bool,
    pub chains: Vec<Mutex<Vec<Link>>>,
    /// What was read of each chain.
    pub seen: Vec<Mutex<Vec<Seen>>>,
    pub wrong: Mutex<Vec<String>>,
    pub acknowledged: AtomicU64,
    pub refused: AtomicU64,
    pub unknown: AtomicU64,
    pub reads: AtomicU64,
    pub failed_reads: AtomicU64,
    pub over: AtomicBool,
}

impl Common {
    pub fn new(routers: Vec<String>, roots: Vec<PathBuf>, repositories: usize, stale_reads: bool) -> Self {
        Self {
            routers,
            repositories,
            roots,
            damaged: (0..repositories).map(|_| false.into()).collect(),
            stale_reads,
            chains: (0..repositories).map(|_| Mutex::default()).collect(),
            seen: (0..repositories).map(|_| Mutex::default()).collect(),
            wrong: Mutex::default(),
            acknowledged: 0.into(),
            refused: 0.into(),
            unknown: 0.into(),
            reads: 0.into(),
            failed_reads: 0.into(),
            over: false.into(),
        }
    }

    /// Says at once what must not be, and keeps it; what each look finds again counts once.
    pub fn tell(&self, what: String) {
        let mut wrong = self.wrong.lock().expect("no panic while held");
        if !wrong.contains(&what) {
            eprintln!("WRONG: {what}");
            wrong.push(what);
        }
    }

    fn url(&self, router: usize, repository: usize) -> String {
        self.routers[router].replace("{}", &format!("r{repository}"))
    }

    fn is_damaged(&self, repository: usize) -> bool {
        self.damaged[repository].load(Ordering::SeqCst)
    }

    /// What was acknowledged a moment ago is on the disks of a quorum, whatever any part says.
    fn hold_disks(&self, repository: usize, reference: &str, possible: &BTreeSet<Value>) {
        let few = || {
            let values = disks::values(&self.roots, repository, reference);
            let have = values.iter().filter(|value| possible.contains(*value)).count();
            (have < QUORUM).then_some(values)
        };
        // Copies come and go while one looks.
        let values = few().and_then(|_| few());
        if let Some(values) = values.filter(|_| !self.is_damaged(repository)) {
            self.tell(format!(
                "r{repository} {reference} was acknowledged, and disks have {values:?}; possible: {possible:?}"
            ));
        }
    }
}

/// One person.
pub struct Client<'a> {
    common: &'a Common,
    number: usize,
    store: PathBuf,
    tree: String,
    made: u64,
    chance: Chance,
    /// By repository and reference.
    pub registers: BTreeMap<(usize, String), Register>,
}

fn client(store: &Path, arguments: &[&str], seconds: &str) -> Output {
    let output = Command::new("timeout")
        .args(["-s", "KILL", seconds, "git"])
        .args(arguments)
        .current_dir(store)
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .env("GIT_CONFIG_GLOBAL", "/dev/null")
        .env("GIT_TERMINAL_PROMPT", "0")
        .stdin(Stdio::null())
        .output()
        .expect("git runs");
    // Whoever asks a router that is gone without a pause takes the machine from those who could push.
    if !output.status.success() {
        std::thread::sleep(Duration::from_millis(200));
    }
    output
}

/// What git's report says of one reference: its exit status alone says nothing.
fn ended(output: &Output, reference: &str) -> Ended {
    let said = String::from_utf8_lossy(&output.stdout);
    let line = said.lines().find(|line| line.contains(&format!(":{reference}\t")));
    match line {
        Some(line) if !line.starts_with('!') && output.status.success() => Ended::Acknowledged,
        Some(line) if line.starts_with('!') && line.contains("rejected]") && !line.contains("not known") => {
            Ended::Refused
        }
        _ => Ended::Unknown,
    }
}

impl<'a> Client<'a> {
    pub fn new(common: &'a Common, number: usize, place: &Path, seed: u64) -> Self {
        let store = place.join(format!("client-{number}"));
        std::fs::create_dir_all(&store).expect("a directory");
        git(&store, &["init", "-q", "--bare"]);
        let tree = git(&store, &["hash-object", "-t", "tree", "-w", "/dev/null"]);
        let chance = Chance::new(seed.wrapping_add(1 + number as u64));
        Self { common, number, store, tree, made: 0, chance, registers: BTreeMap::new() }
    }

    /// Goes on until told to stop.
    pub fn run(&mut self) {
        while !self.common.over.load(Ordering::SeqCst) {
            let repository = self.chance.index(self.common.repositories);
            match self.chance.below(100) {
                0..=69 => self.push_own(repository),
                70..=84 => self.push_shared(repository),
                85..=92 => drop(self.read(repository)),
                93..=96 => drop(self.fetch(repository)),
                _ => self.clone(repository),
            }
        }
    }

    /// A commit that nobody has seen, at times with something to carry.
    fn commit(&mut self, parent: Option<&str>) -> String {
        self.made += 1;
        if self.made % 10 == 1 {
            let noise: String = (0..self.chance.below(4_000))
                .map(|_| char::from(b'!' + u8::try_from(self.chance.below(90)).unwrap_or_default()))
                .collect();
            std::fs::write(self.store.join("noise"), noise).expect("written");
            let blob = git(&self.store, &["hash-object", "-w", "noise"]);
            std::fs::write(self.store.join("tree"), format!("100644 blob {blob}\tnoise\n")).expect("written");
            let file = std::fs::File::open(self.store.join("tree")).expect("a file");
            let output =
                Command::new("git").arg("mktree").current_dir(&self.store).stdin(file).output().expect("git");
            String::from_utf8_lossy(&output.stdout).trim().clone_into(&mut self.tree);
        }
        let message = format!("{} {}", self.number, self.made);
        let mut arguments = vec!["commit-tree", "-m", &message];
        arguments.extend(parent.iter().flat_map(|parent| ["-p", parent]));
        arguments.push(&self.tree);
        git(&self.store, &arguments)
    }

    fn push(&mut self, repository: usize, reference: &str, change: (&Value, &Value)) -> (Ended, usize) {
        let router = self.chance.index(self.common.routers.len());
        let lease = format!("--force-with-lease={reference}:{}", change.0.as_deref().unwrap_or_default());
        let refspec = format!("{}:{reference}", change.1.as_deref().unwrap_or_default());
        // Now and then somebody closes the lid.
        let patience = if self.chance.below(100) < 2 { "0.2" } else { "60" };
        let url = self.common.url(router, repository);
        let output = client(&self.store, &["push", "--porcelain", &lease, &url, &refspec], patience);
        let ended = ended(&output, reference);
        let count = match ended {
            Ended::Acknowledged => &self.common.acknowledged,
            Ended::Refused => &self.common.refused,
            Ended::Unknown => &self.common.unknown,
        };
        count.fetch_add(1, Ordering::Relaxed);
        (ended, router)
    }

    fn push_own(&mut self, repository: usize) {
        let reference = format!("refs/heads/c{}/b{}", self.number, self.chance.index(OWN));
        let key = (repository, reference.clone());
        let possible = self.registers.entry(key.clone()).or_default().possible();
        let old = if possible.len() == 1 {
            possible.into_iter().next().expect("one")
        } else {
            let Some(seen) = self.read(repository) else { return };
            seen.get(&reference).cloned()
        };
        let new = match (&old, self.chance.below(100)) {
            (Some(_), 0..=14) => None,
            (Some(_), 15..=34) | (None, _) => Some(self.commit(None)),
            (Some(tip), _) => Some(self.commit(Some(tip))),
        };
        let (ended, router) = self.push(repository, &reference, (&old, &new));
        let register = self.registers.entry(key).or_default();
        register.ends(ended, (old, new), router);
        if ended == Ended::Acknowledged {
            self.common.hold_disks(repository, &reference, &register.possible());
        }
    }

    fn push_shared(&mut self, repository: usize) {
        let Some(seen) = self.read(repository) else { return };
        let old = seen.get(SHARED).cloned();
        let new = self.commit(None);
        let began = Instant::now();
        let (how, router) = self.push(repository, SHARED, (&old, &Some(new.clone())));
        let link = Link { old, new, began, ended: Instant::now(), how, router };
        self.common.chains[repository].lock().expect("no panic while held").push(link);
    }

    /// Lists what a router shows.
    fn read(&mut self, repository: usize) -> Option<References> {
        self.look(repository, |store, url| client(store, &["ls-remote", "-q", url], "60"))
    }

    /// Brings a mirror of its own up to date. Git takes no reference whose objects did not all come.
    fn fetch(&mut self, repository: usize) -> Option<References> {
        let mirror = self.store.join(format!("mirror-{repository}"));
        if !mirror.exists() {
            git(&self.store, &["init", "-q", "--bare", mirror.to_str().expect("text")]);
        }
        self.look(repository, |_, url| {
            let fetch = ["fetch", "-q", "--prune", "--no-auto-maintenance", url, "+refs/*:refs/*"];
            let fetched = client(&mirror, &fetch, "60");
            let list = ["for-each-ref", "--format=%(objectname)\t%(refname)"];
            if fetched.status.success() { client(&mirror, &list, "60") } else { fetched }
        })
    }

    /// Asks any router for references, and holds them against what is known.
    fn look(&mut self, repository: usize, ask: impl Fn(&Path, &str) -> Output) -> Option<References> {
        let router = self.chance.index(self.common.routers.len());
        let (damaged, began) = (self.common.is_damaged(repository), Instant::now());
        let output = ask(&self.store, &self.common.url(router, repository));
        self.common.reads.fetch_add(1, Ordering::Relaxed);
        if !output.status.success() {
            self.common.failed_reads.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let seen = text.lines().filter_map(|line| line.split_once('\t'));
        let seen: References = seen.map(|(value, name)| (name.to_owned(), value.to_owned())).collect();
        if !damaged && !self.common.is_damaged(repository) {
            self.hold(repository, router, &seen);
            let shared = Seen { value: seen.get(SHARED).cloned(), began, router };
            self.common.seen[repository].lock().expect("no panic while held").push(shared);
        }
        Some(seen)
    }

    fn hold(&self, repository: usize, router: usize, seen: &References) {
        for ((_, reference), register) in
            self.registers.range((repository, String::new())..(repository + 1, String::new()))
        {
            let stale = self.common.stale_reads;
            let possible = if stale { register.possible_at(router) } else { register.possible() };
            let value = seen.get(reference).cloned();
            if !possible.contains(&value) {
                self.common.tell(format!(
                    "r{repository} {reference} is read as {value:?} through router {router}; possible: {possible:?}; {register:?}"
                ));
            }
        }
    }

    fn clone(&mut self, repository: usize) {
        let router = self.chance.index(self.common.routers.len());
        let url = self.common.url(router, repository);
        let output = client(&self.store, &["clone", "-q", "--bare", &url, "clone"], "60");
        self.common.reads.fetch_add(1, Ordering::Relaxed);
        let clone = self.store.join("clone");
        if !output.status.success() {
            self.common.failed_reads.fetch_add(1, Ordering::Relaxed);
        } else if !git_passes(&clone, &["fsck", "--full"]) {
            self.common.tell(format!("a clone of r{repository} through router {router} is damaged"));
        }
        let _ = std::fs::remove_dir_all(clone);
    }
}
