//! Names: what a client's address asks for, and which repository that is. SQL alone maps a name to a repository, so a
//! client's text never becomes a path anywhere.
//!
//! While SQL is away, repositories that were asked for shortly before are remembered for a while, for reads; what was
//! renamed, removed or found out of sync since is not seen then.

use super::Settings;
use crate::database::routing::{self, Route};
use crate::database::{self, Database};
use crate::telemetry::metrics::router::RouterMetrics;
use percent_encoding::percent_decode_str;
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Longest name of a repository.
const LONGEST: usize = 512;
/// Longest wait for SQL's answer; then it counts as away.
const WITHIN: Duration = Duration::from_secs(2);
/// Once it did, it is asked by one request in this time.
const ASK_AGAIN: Duration = Duration::from_millis(500);
/// So long it is known what was forgotten: no answer is waited for longer.
const ON_THE_WAY: Duration = Duration::from_secs(10);

/// One of Git's services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// Reads.
    UploadPack,
    /// `git archive --remote`. Clients discover it through the upload-pack advertisement.
    UploadArchive,
    /// Pushes.
    ReceivePack,
}

/// What is asked of a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum What {
    /// `GET …/info/refs?service=…`
    Advertisement(Service),
    /// `POST …/git-upload-pack`, `…/git-upload-archive` or `…/git-receive-pack`
    Request(Service),
    /// Files, as clients from before 2010 read them.
    Dumb,
}

/// An address that was understood.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Asked {
    /// The name as the client wrote it, decoded, without slashes around it.
    pub name: String,
    /// What is asked.
    pub what: What,
}

impl Asked {
    /// Reads an address; none: it is no address of a repository's.
    #[must_use]
    pub fn read(path: &str, query: Option<&str>) -> Option<Self> {
        let path = path.strip_prefix('/')?;
        let asks = |service: &str| query.is_some_and(|all| all.split('&').any(|one| one == service));
        let (name, what) = if let Some(name) = path.strip_suffix("/info/refs") {
            let service = match () {
                () if asks("service=git-upload-pack") => What::Advertisement(Service::UploadPack),
                () if asks("service=git-receive-pack") => What::Advertisement(Service::ReceivePack),
                () => What::Dumb,
            };
            (name, service)
        } else if let Some(name) = path.strip_suffix("/git-upload-pack") {
            (name, What::Request(Service::UploadPack))
        } else if let Some(name) = path.strip_suffix("/git-upload-archive") {
            (name, What::Request(Service::UploadArchive))
        } else if let Some(name) = path.strip_suffix("/git-receive-pack") {
            (name, What::Request(Service::ReceivePack))
        } else if let Some(name) = path.strip_suffix("/HEAD") {
            (name, What::Dumb)
        } else {
            (path.split_once("/objects/")?.0, What::Dumb)
        };
        let name = percent_decode_str(name).decode_utf8().ok()?;
        is_plausible(&name).then(|| Self { name: name.into_owned(), what })
    }

    /// Whether the request addresses `route` by a name that the repository no longer has.
    #[must_use]
    pub fn uses_former_name(&self, route: &Route) -> bool {
        route.name != self.name && route.name != self.bare()
    }

    /// The name without `.git`, which it is known by if not by itself.
    #[must_use]
    pub fn bare(&self) -> &str {
        self.name.strip_suffix(".git").filter(|bare| is_plausible(bare)).unwrap_or(&self.name)
    }
}

/// Whether a repository could have this name: whatever could not is not looked up.
fn is_plausible(name: &str) -> bool {
    !name.is_empty()
        && name.len() <= LONGEST
        && name.split('/').all(|part| !part.is_empty() && part != "." && part != "..")
        && !name.chars().any(|c| c.is_control() || c == '\\')
}

/// Why nobody knows whether there is such a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the database is away")]
pub struct SqlAway;

/// Looks up names.
#[derive(Debug)]
pub struct Names {
    db: Database,
    sql_away: Duration,
    metrics: Arc<RouterMetrics>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    remembered: Remembered,
    /// Since when SQL is away, and when it was last asked.
    away: Option<(Instant, Instant)>,
}

/// Rows by the names that were asked for, in two generations: the older half goes at once, so that no order has to be
/// kept. Only SQL knows whether `x.git` is a repository of that name or the one called `x`.
#[derive(Debug)]
struct Remembered {
    half: usize,
    young: HashMap<String, Known>,
    old: HashMap<String, Known>,
    /// What was forgotten lately, the latest last: an answer that was on its way then is of before.
    forgotten: VecDeque<(Instant, String)>,
}

/// A repository as SQL had it when it was asked.
#[derive(Debug)]
struct Known {
    route: Arc<Route>,
    at: Instant,
}

impl Names {
    /// Nothing is remembered yet.
    #[must_use]
    pub fn new(db: Database, settings: &Settings, metrics: Arc<RouterMetrics>) -> Self {
        let half = settings.remembered.div_ceil(2);
        let remembered = Remembered::new(half);
        Self { db, sql_away: settings.sql_away, metrics, state: Mutex::new(State { remembered, away: None }) }
    }

    /// The repository that is asked for, as SQL has it now; without SQL, as it was last.
    ///
    /// # Errors
    /// When SQL is away, and for longer than is allowed or the repository is not remembered.
    pub async fn find(&self, asked: &Asked) -> Result<Option<Arc<Route>>, SqlAway> {
        let now = Instant::now();
        if !self.is_to_be_asked(now) {
            return self.recall(asked, now).map(Some);
        }
        match tokio::time::timeout(WITHIN, self.ask(asked)).await {
            Ok(Ok(found)) => Ok(self.learn(asked, found.map(Arc::new), now)),
            Ok(Err(error)) => {
                self.lose(&error.to_string(), Instant::now());
                self.recall(asked, Instant::now()).map(Some)
            }
            Err(_) => {
                self.lose("no answer", Instant::now());
                self.recall(asked, Instant::now()).map(Some)
            }
        }
    }

    /// A connection that ended is no database that is away: another one is asked.
    async fn ask(&self, asked: &Asked) -> database::Result<Option<Route>> {
        match routing::resolve(&self.db, &asked.name, asked.bare()).await {
            Err(error) if error.is_cut_off() => routing::resolve(&self.db, &asked.name, asked.bare()).await,
            result => result,
        }
    }

    /// What was known of the copies of the repository of this name holds no more: SQL alone can tell which may be read.
    pub fn forget(&self, name: &str) {
        self.lock().remembered.forget(name, Instant::now());
    }

    /// Whether reads go on without SQL now.
    #[must_use]
    pub fn is_without_sql(&self) -> bool {
        self.lock().away.is_some()
    }

    /// What keeps reads from going on, if SQL has been away for longer than that is allowed.
    #[must_use]
    pub fn trouble(&self) -> Option<String> {
        let (since, _) = self.lock().away?;
        (since.elapsed() >= self.sql_away)
            .then(|| format!("the database has been away for longer than {:?}", self.sql_away))
    }

    /// While it is away, one request in a while asks; the others do not wait for it.
    fn is_to_be_asked(&self, now: Instant) -> bool {
        let mut state = self.lock();
        match &mut state.away {
            None => true,
            Some((_, asked)) if now >= *asked + ASK_AGAIN => {
                *asked = now;
                true
            }
            Some(_) => false,
        }
    }

    fn learn(&self, asked: &Asked, found: Option<Arc<Route>>, at: Instant) -> Option<Arc<Route>> {
        let mut state = self.lock();
        if state.away.take().is_some() {
            tracing::info!("the database is back: reads go by its rows again");
        }
        self.metrics.without_sql(false);
        // The cache is invalidated by current name, so an entry under a former name would go stale.
        match found.as_ref().filter(|route| !asked.uses_former_name(route)) {
            Some(route) => state.remembered.put(&asked.name, route, at),
            None => state.remembered.forget(asked.bare(), Instant::now()),
        }
        found
    }

    fn lose(&self, why: &str, now: Instant) {
        let mut state = self.lock();
        if state.away.is_none() {
            tracing::warn!(why, "the database is away: reads go on from the last known rows");
            state.away = Some((now, now));
        }
        self.metrics.without_sql(true);
    }

    /// What is remembered of it, where that may be used now.
    pub(super) fn recall(&self, asked: &Asked, now: Instant) -> Result<Arc<Route>, SqlAway> {
        self.lock().recall(asked, now, self.sql_away).ok_or(SqlAway)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// For so long after SQL went away; and nothing that was older than that then, for a copy that was found out of sync
    /// long before lacks what was pushed since.
    fn recall(&self, asked: &Asked, now: Instant, allowed: Duration) -> Option<Arc<Route>> {
        let since = self.away.map_or(now, |(since, _)| since);
        let known = self.remembered.get(&asked.name)?;
        (now < since + allowed && since < known.at + allowed).then(|| Arc::clone(&known.route))
    }
}

impl Remembered {
    fn new(half: usize) -> Self {
        Self { half, young: HashMap::new(), old: HashMap::new(), forgotten: VecDeque::new() }
    }

    /// `at`: when SQL was asked.
    fn put(&mut self, name: &str, route: &Arc<Route>, at: Instant) {
        if self.half == 0 || self.was_forgotten_since(name, at) {
            return;
        }
        if self.young.len() >= self.half && !self.young.contains_key(name) {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(name.to_owned(), Known { route: Arc::clone(route), at });
    }

    fn get(&self, name: &str) -> Option<&Known> {
        self.young.get(name).or_else(|| self.old.get(name))
    }

    /// Forgets a repository under both names that lead to it.
    fn forget(&mut self, name: &str, now: Instant) {
        for name in [name, format!("{name}.git").as_str()] {
            self.young.remove(name);
            self.old.remove(name);
        }
        while self.forgotten.front().is_some_and(|(at, _)| *at + ON_THE_WAY < now) {
            self.forgotten.pop_front();
        }
        self.forgotten.push_back((now, name.to_owned()));
    }

    fn was_forgotten_since(&self, name: &str, asked: Instant) -> bool {
        let bare = name.strip_suffix(".git");
        let mut since = self.forgotten.iter().rev().take_while(|(at, _)| *at >= asked);
        since.any(|(_, forgotten)| forgotten == name || Some(forgotten.as_str()) == bare)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::tests::{end_sessions, postgres};
    use crate::model::id::RepositoryId;
    use crate::telemetry::metrics::Metrics;

    fn asked(address: &str) -> Option<Asked> {
        let (path, query) =
            address.split_once('?').map_or((address, None), |(path, query)| (path, Some(query)));
        Asked::read(path, query)
    }

    #[test]
    fn addresses_of_git_are_understood_with_slashes_and_with_or_without_git() {
        let upload = What::Advertisement(Service::UploadPack);
        for (address, name, bare, what) in [
            ("/a.git/info/refs?service=git-upload-pack", "a.git", "a", upload),
            ("/g/s/a/info/refs?service=git-upload-pack", "g/s/a", "g/s/a", upload),
            ("/a/git-upload-pack", "a", "a", What::Request(Service::UploadPack)),
            ("/a.git/git-receive-pack", "a.git", "a", What::Request(Service::ReceivePack)),
            ("/%C3%9Cber.git/HEAD", "Über.git", "Über", What::Dumb),
            ("/a/info/refs", "a", "a", What::Dumb),
            ("/a/objects/info/packs", "a", "a", What::Dumb),
            ("/a%2Fb/git-upload-pack", "a/b", "a/b", What::Request(Service::UploadPack)),
        ] {
            let found = asked(address).unwrap_or_else(|| panic!("{address}"));
            assert_eq!((found.name.as_str(), found.bare(), found.what), (name, bare, what), "{address}");
        }
    }

    #[tokio::test]
    async fn a_connection_that_ended_is_no_database_that_is_away() {
        let Some(scratch) = postgres().await else { return };
        let (_, metrics) = Metrics::with_router();
        let settings = crate::router::tests::settings();
        let names = Names::new(scratch.database().clone(), &settings, Arc::new(metrics));
        end_sessions(&scratch).await;
        assert!(names.find(&asked("/a/git-upload-pack").unwrap()).await.unwrap().is_none());
        assert!(!names.is_without_sql());
        scratch.close().await;
    }

    #[test]
    fn what_could_be_a_path_is_no_name() {
        for address in [
            "/../x/git-upload-pack",
            "/a/../b/git-upload-pack",
            "/%2e%2e/x/git-upload-pack",
            "/a/%2E%2E%2Fb/git-upload-pack",
            "/a%00b/git-upload-pack",
            "/a%0ab/git-upload-pack",
            "//etc/passwd/git-upload-pack",
            "/a\\..\\b/git-upload-pack",
            "/%ff%fe/git-upload-pack",
            "/git-upload-pack",
            "/info/refs?service=git-upload-pack",
            "/",
            "/a",
            "/metrics",
        ] {
            assert_eq!(asked(address), None, "{address}");
        }
        assert!(asked(&format!("/{}/git-upload-pack", "x".repeat(600))).is_none());
        assert_eq!(asked("/.git/git-upload-pack").unwrap().bare(), ".git");
    }

    fn route(id: i64, name: &str) -> Arc<Route> {
        Arc::new(Route { id: RepositoryId(id), name: name.to_owned(), copies: Vec::new() })
    }

    #[test]
    fn what_was_known_long_before_the_database_went_away_is_not_read_from() {
        let remembered = Remembered::new(10);
        let mut state = State { remembered, away: None };
        let (asked, learned) = (asked("/a.git/git-upload-pack").unwrap(), Instant::now());
        state.remembered.put("a.git", &route(1, "a"), learned);
        let after = |minutes| learned + Duration::from_mins(minutes);
        for (away, now, expected) in
            [(4, 4, true), (4, 8, true), (4, 9, false), (5, 5, false), (60, 61, false)]
        {
            state.away = Some((after(away), after(away)));
            let found = state.recall(&asked, after(now), Duration::from_mins(5));
            assert_eq!(found.is_some(), expected, "away after {away} minutes, asked after {now}");
        }
        assert!(state.recall(&asked, learned, Duration::ZERO).is_none(), "not at all");
    }

    #[test]
    fn a_name_with_git_is_never_answered_with_the_repository_without() {
        let remembered = Remembered::new(10);
        let (mut state, now) = (State { remembered, away: None }, Instant::now());
        let found = |state: &State, name: &str| {
            let asked = asked(&format!("/{name}/git-upload-pack")).unwrap();
            state.recall(&asked, now, Duration::from_mins(5)).map(|route| route.id.0)
        };
        state.remembered.put("x", &route(1, "x"), now);
        assert_eq!((found(&state, "x"), found(&state, "x.git")), (Some(1), None), "there may be an x.git");
        state.remembered.put("x.git", &route(2, "x.git"), now);
        assert_eq!((found(&state, "x"), found(&state, "x.git")), (Some(1), Some(2)));
        state.remembered.put("y.git", &route(3, "y"), now);
        state.remembered.forget("y", now);
        assert_eq!(found(&state, "y.git"), None, "asked for by its other name");
    }

    #[test]
    fn an_answer_that_was_on_its_way_when_its_repository_was_forgotten_is_not_remembered() {
        let (mut all, asked) = (Remembered::new(10), Instant::now());
        let after = |seconds| asked + Duration::from_secs(seconds);
        all.forget("x", after(1));
        for name in ["x", "x.git", "y"] {
            all.put(name, &route(1, name), asked);
        }
        assert!(all.get("x").is_none() && all.get("x.git").is_none(), "its copies may lack what was pushed");
        assert!(all.get("y").is_some(), "nobody forgot it");
        all.put("x", &route(1, "x"), after(2));
        assert!(all.get("x").is_some(), "SQL was asked afterwards");
        all.forget("y", after(60));
        assert_eq!(all.forgotten.len(), 1, "what was forgotten long ago is in no answer's way");
    }

    #[test]
    fn what_is_remembered_is_bounded_and_the_latest_stay() {
        let mut all = Remembered::new(10);
        for n in 0..1_000 {
            all.put(&n.to_string(), &route(n, &n.to_string()), Instant::now());
            assert!(all.young.len() + all.old.len() <= 20);
        }
        assert!((990..1_000).all(|n| all.get(&n.to_string()).is_some()));
        all.forget("999", Instant::now());
        assert!(all.get("999").is_none() && all.get("3").is_none());
    }
}
