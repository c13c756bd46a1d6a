//! The test's own record of the fleet, which all clients share: the repositories, what they must
//! contain, and whether a fault is active. Each client keeps what only it writes.

use super::ledger::{ChainUpdate, ObservedRead, PushOutcome, Register};
use super::lfs_copies::LfsStore;
use super::promises::Judge;
use super::transport::{Access, Endpoints};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Instant;

/// The ref that all clients compete for.
pub const SHARED_REF: &str = "refs/heads/shared";

/// Maps ref names to commit IDs.
pub type RefMap = BTreeMap<String, String>;

/// A condition that comes and goes. It applies to a request only if it held throughout.
#[derive(Default)]
pub struct Period(Mutex<Option<Instant>>);

impl Period {
    fn begun() -> Self {
        Self(Mutex::new(Some(Instant::now())))
    }

    pub fn begin(&self) {
        self.0.lock().unwrap().get_or_insert_with(Instant::now);
    }

    pub fn end(&self) {
        *self.0.lock().unwrap() = None;
    }

    pub fn holds(&self) -> bool {
        self.held_since(Instant::now())
    }

    pub fn held_since(&self, started: Instant) -> bool {
        self.0.lock().unwrap().is_some_and(|begun| begun <= started)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LfsObject {
    pub oid: String,
    pub content: Arc<str>,
}

/// The first segment of all names of a repository, with Git tokens that cover nothing else.
#[derive(Clone)]
pub struct Owner {
    pub name: String,
    pub read_token: String,
    pub write_token: String,
}

impl Owner {
    pub fn token(&self, access: Access) -> &str {
        match access {
            Access::Read => &self.read_token,
            Access::Write => &self.write_token,
        }
    }

    pub fn pattern(&self) -> String {
        format!("{}/*", self.name)
    }

    pub fn first_repository_name(&self) -> String {
        format!("{}/first", self.name)
    }
}

pub struct Repository {
    pub id: i64,
    pub owner: Owner,
    /// The refs that it was created with.
    pub initial_refs: RefMap,
    /// Its acknowledged names, oldest first. All of them work for Git clients.
    pub names: Mutex<Vec<String>>,
    /// Locked by an operation that changes the name or needs the exact one.
    pub current_name: Mutex<Register>,
    pub shared_updates: Mutex<Vec<ChainUpdate>>,
    pub shared_reads: Mutex<Vec<ObservedRead>>,
    pub lfs_objects: Mutex<BTreeSet<LfsObject>>,
    /// No user has removed it.
    pub present: Period,
    /// All replicas were healthy, and the test has damaged none since.
    pub intact: Period,
    /// The test has not changed a replica's refs, which reads may show until it is repaired.
    pub refs_intact: Period,
}

impl Repository {
    pub fn new(id: i64, owner: Owner, name: String, initial_refs: RefMap) -> Self {
        let inherited = initial_refs.get(SHARED_REF).map(|value| ChainUpdate {
            old: None,
            new: value.clone(),
            started: Instant::now(),
            finished: Instant::now(),
            outcome: PushOutcome::Acknowledged,
            router: 0,
        });
        Self {
            id,
            owner,
            initial_refs,
            current_name: Mutex::new(Register::new(Some(name.clone()))),
            names: Mutex::new(vec![name]),
            shared_updates: Mutex::new(inherited.into_iter().collect()),
            shared_reads: Mutex::default(),
            lfs_objects: Mutex::default(),
            present: Period::begun(),
            intact: Period::default(),
            refs_intact: Period::begun(),
        }
    }
}

impl std::fmt::Display for Repository {
    fn fmt(&self, formatter: &mut std::fmt::Formatter) -> std::fmt::Result {
        write!(formatter, "{} ({})", self.owner.name, self.id)
    }
}

pub struct Model {
    pub endpoints: Endpoints,
    pub judge: Judge,
    /// Storage roots of all agents.
    pub roots: Vec<PathBuf>,
    pub lfs_store: LfsStore,
    pub repositories: Mutex<Vec<Arc<Repository>>>,
    /// The IDs of the repositories that the strict rule selects, including removed ones.
    pub confined: Mutex<BTreeSet<i64>>,
    /// Locked for reading while a user creates a repository that is not listed yet.
    pub creations: RwLock<()>,
    /// The LFS objects that the history of each commit points to.
    pub lfs_pointers: Mutex<BTreeMap<String, Vec<LfsObject>>>,
    /// A text that each acknowledged revision contains. Locked during a change of the policy.
    pub revisions: Mutex<BTreeMap<i64, String>>,
    /// All components run and reach each other, so no fault still holds back a request.
    pub connected: Period,
    /// No fault is active, and the fleet has recovered from the earlier ones.
    pub calm: Period,
    pub stopped: AtomicBool,
    counts: Mutex<BTreeMap<String, usize>>,
    next_number: AtomicUsize,
}

impl Model {
    pub fn new(
        endpoints: Endpoints,
        judge: Judge,
        roots: Vec<PathBuf>,
        lfs_store: LfsStore,
    ) -> Self {
        Self {
            endpoints,
            judge,
            roots,
            lfs_store,
            repositories: Mutex::default(),
            confined: Mutex::default(),
            creations: RwLock::default(),
            lfs_pointers: Mutex::default(),
            revisions: Mutex::default(),
            connected: Period::begun(),
            calm: Period::begun(),
            stopped: false.into(),
            counts: Mutex::default(),
            next_number: 0.into(),
        }
    }

    pub fn repositories(&self) -> Vec<Arc<Repository>> {
        self.repositories.lock().unwrap().clone()
    }

    pub fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::SeqCst)
    }

    /// Returns a name that was not used before.
    pub fn unique(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.next_number.fetch_add(1, Ordering::Relaxed))
    }

    /// Counts an event for the summary.
    pub fn count(&self, event: &str) {
        *self.counts.lock().unwrap().entry(event.to_owned()).or_default() += 1;
    }

    pub fn counts(&self) -> BTreeMap<String, usize> {
        self.counts.lock().unwrap().clone()
    }
}
