//! PostgreSQL as one process uses it: its addresses, the pool of now, and how it stands.
//!
//! A pool may become useless in ways that its connections do not notice: its server hangs,
//! is read-only after a failover, or another address is the one to write to. Then the whole
//! pool is renewed, and statements that wait on the old one are given up with an error: a
//! statement is never waited for longer than the database is known to be away.

use super::attempts::Success;
use super::gather::Gather;
use super::standing::{Standing, State};
use super::{Doing, PATIENCE, Result, address};
use crate::clock;
use sqlx::postgres::{PgConnectOptions, PgPool, PgPoolOptions};
use sqlx::{ConnectOptions, Connection as _, Postgres, Transaction};
use std::future::Future;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::str::FromStr as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Connections to PostgreSQL of one process.
const CONNECTIONS: u32 = 20;

/// A connection that was idle for less is not tried before it is used, unless another one ended meanwhile.
const TRUSTED: Duration = Duration::from_secs(2);

/// When a connection last ended under a statement.
type LastEnded = Arc<Mutex<Option<Instant>>>;

/// Clones share one pool.
#[derive(Clone)]
pub(crate) struct Server {
    inner: Arc<Inner>,
}

struct Inner {
    addresses: RwLock<Vec<PgConnectOptions>>,
    password_file: OnceLock<PathBuf>,
    /// Whether a statement found no connection because the password was refused.
    refused: AtomicBool,
    last_ended: LastEnded,
    current: RwLock<Current>,
    renewed: watch::Sender<u64>,
    standing: watch::Sender<Standing>,
    successes: Gather<Success, bool>,
    /// Transactions that are being begun.
    beginnings: TaskTracker,
}

struct Current {
    pool: PgPool,
    at: usize,
}

/// Without secrets.
impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server").field("at", &self.name(self.at())).finish_non_exhaustive()
    }
}

impl Server {
    /// Connects to the first of the URL's servers that takes writes; else to the first that answers.
    pub(super) async fn open(url: &str) -> Result<Self> {
        let mut addresses = Vec::new();
        for url in address::each(url) {
            let mut options = PgConnectOptions::from_str(&url).doing("reading the database's URL")?;
            if !url.contains("application_name=") {
                options = options.application_name("trued");
            }
            addresses.push(options.disable_statement_logging());
        }
        let at = first(&addresses).await?;
        let last_ended = LastEnded::default();
        let current = Current { pool: pool(&addresses[at], &last_ended), at };
        super::pooler::refuse(&addresses[at]).await?;
        Ok(Self {
            inner: Arc::new(Inner {
                addresses: RwLock::new(addresses),
                password_file: OnceLock::new(),
                refused: AtomicBool::new(false),
                last_ended,
                current: RwLock::new(current),
                renewed: watch::Sender::new(0),
                standing: watch::Sender::default(),
                successes: Gather::default(),
                beginnings: TaskTracker::new(),
            }),
        })
    }

    /// Where the password stands, which may change.
    pub(super) fn follow_password(&self, file: PathBuf) {
        self.inner.password_file.get_or_init(|| file);
    }

    /// Role and password as the file has it now; none: there is no such file.
    pub(super) async fn login(&self) -> Option<(String, String)> {
        let path = self.inner.password_file.get()?;
        match tokio::fs::read_to_string(path).await {
            Ok(text) => {
                // An empty file stands for none: the URL's password holds.
                let password = text.trim_end_matches(['\r', '\n']);
                let role = || self.address(0).get_username().to_owned();
                (!password.is_empty()).then(|| (role(), password.to_owned()))
            }
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the database's password cannot be read");
                None
            }
        }
    }

    /// New connections log in with what the file has now. `false`: there is no such file.
    pub(super) async fn log_in_anew(&self) -> bool {
        let Some((_, password)) = self.login().await else { return false };
        {
            let mut addresses = self.inner.addresses.write().unwrap_or_else(PoisonError::into_inner);
            for options in addresses.iter_mut() {
                *options = options.clone().password(&password);
            }
        }
        self.pool().set_connect_options(self.address(self.at()));
        true
    }

    /// Whether a password was refused since this was asked last.
    pub(super) fn was_refused(&self) -> bool {
        self.inner.refused.swap(false, Ordering::Relaxed)
    }

    /// The pool of now, held until it is renewed.
    pub(crate) fn leash(&self) -> Leash {
        // In this order: a renewal in between is noticed.
        let renewed = self.inner.renewed.subscribe();
        Leash { pool: self.pool(), server: self.clone(), renewed }
    }

    /// The pool of now.
    pub(crate) fn pool(&self) -> PgPool {
        self.inner.current.read().unwrap_or_else(PoisonError::into_inner).pool.clone()
    }

    /// Runs a statement outside the pool and its statement timeout. For `VACUUM` in benchmarks.
    pub(super) async fn execute_unbounded(&self, text: &'static str) -> sqlx::Result<()> {
        let options = self.address(self.at());
        let mut connection = Box::pin(options.connect()).await?;
        sqlx::query(text).execute(&mut connection).await?;
        connection.close().await
    }

    /// Closes the pool.
    pub(super) async fn close(&self) {
        self.pool().close().await;
    }

    /// Where attempts that succeeded at the same moment are written together.
    pub(super) fn successes(&self) -> &Gather<Success, bool> {
        &self.inner.successes
    }

    pub(super) fn standing(&self) -> Standing {
        self.inner.standing.borrow().clone()
    }

    /// Why asking it is in vain, if it is. Its standing is borrowed once: a second time within the first would wait for a
    /// keeper that came between them to change it, and that one for the first, for ever.
    fn in_vain(&self) -> Option<String> {
        let standing = self.inner.standing.borrow();
        standing.is_away().then(|| standing.trouble()).flatten()
    }

    /// Which address is used.
    pub(super) fn at(&self) -> usize {
        self.inner.current.read().unwrap_or_else(PoisonError::into_inner).at
    }

    pub(super) fn addresses(&self) -> Vec<PgConnectOptions> {
        self.inner.addresses.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn address(&self, at: usize) -> PgConnectOptions {
        self.inner.addresses.read().unwrap_or_else(PoisonError::into_inner)[at].clone()
    }

    /// An address for people.
    pub(super) fn name(&self, at: usize) -> String {
        let options = self.address(at);
        match options.get_socket() {
            Some(path) => path.display().to_string(),
            None => format!("{}:{}", options.get_host(), options.get_port()),
        }
    }

    /// A new pool at an address; what waits on the old one is given up.
    pub(super) fn renew(&self, at: usize) {
        let pool = pool(&self.address(at), &self.inner.last_ended);
        *self.inner.current.write().unwrap_or_else(PoisonError::into_inner) = Current { pool, at };
        self.inner.renewed.send_modify(|count| *count += 1);
    }

    /// Notes a look. `true`: the state is another one.
    pub(super) fn stands(&self, state: &Seen, note: impl FnOnce(&mut Standing)) -> bool {
        let mut news = false;
        self.inner.standing.send_modify(|standing| {
            news = std::mem::discriminant(&standing.state) != std::mem::discriminant(&state.at(0));
            let since = match &standing.state {
                State::ReadOnly { since, .. } | State::Waiting { since } | State::Away { since, .. } => {
                    Some(*since)
                }
                State::Here | State::Unwritable { .. } => None,
            };
            standing.state = state.at(since.filter(|_| !news).unwrap_or_else(clock::now));
            note(standing);
        });
        news
    }
}

/// What a look saw.
#[derive(Debug, Clone)]
pub(super) enum Seen {
    Here,
    /// Its writes wait for a standby.
    Waiting,
    ReadOnly(String),
    Away(String),
}

impl Seen {
    fn at(&self, since: crate::model::Millis) -> State {
        match self {
            Self::Here => State::Here,
            Self::Waiting => State::Waiting { since },
            Self::ReadOnly(server) => State::ReadOnly { since, server: server.clone() },
            Self::Away(why) => State::Away { since, why: why.clone() },
        }
    }
}

/// A pool for as long as it is the one of now.
#[derive(Clone)]
pub(crate) struct Leash {
    pool: PgPool,
    server: Server,
    renewed: watch::Receiver<u64>,
}

impl std::fmt::Debug for Leash {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Leash").field("server", &self.server).finish_non_exhaustive()
    }
}

impl Leash {
    pub(crate) const fn pool(&self) -> &PgPool {
        &self.pool
    }

    /// Waits for a statement, but not past the renewal of its pool.
    pub(crate) async fn hold<T>(
        &self,
        statement: impl Future<Output = std::result::Result<T, sqlx::Error>>,
    ) -> std::result::Result<T, sqlx::Error> {
        if let Some(why) = self.server.in_vain() {
            return Err(given_up(ErrorKind::NotConnected, &why));
        }
        let mut renewed = self.renewed.clone();
        let result = tokio::select! {
            biased;
            result = statement => result,
            _ = renewed.changed() => {
                Err(given_up(ErrorKind::ConnectionAborted, "the connection was given up, another takes its place"))
            }
        };
        if result.as_ref().is_err_and(is_no_entry) {
            self.server.inner.refused.store(true, Ordering::Relaxed);
        }
        if result.as_ref().is_err_and(is_cut_off) {
            // Seldom is it one alone: whoever comes next is not to meet the others.
            let mut last = self.server.inner.last_ended.lock().unwrap_or_else(PoisonError::into_inner);
            *last = Some(Instant::now());
        }
        result
    }

    /// Begins a transaction, to its end also when nobody waits for it any more. Dropped half-way, a beginning that was
    /// sent would stand: its connection went back to the pool within a transaction, and what the next one wrote on it was
    /// undone a minute later.
    pub(crate) async fn begin(
        &self,
        text: &'static str,
    ) -> std::result::Result<Transaction<'static, Postgres>, sqlx::Error> {
        let begun = async {
            let pool = self.pool.clone();
            let beginning = self.server.inner.beginnings.spawn(async move { pool.begin_with(text).await });
            beginning.await.unwrap_or_else(|gone| Err(sqlx::Error::Io(gone.into())))
        };
        self.hold(begun).await
    }
}

fn given_up(kind: ErrorKind, why: &str) -> sqlx::Error {
    sqlx::Error::Io(std::io::Error::new(kind, why))
}

/// Whether the server refuses the role or its password.
pub(super) fn is_no_entry(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    code.is_some_and(|code| code.starts_with("28"))
}

/// Whether a connection ended under its statement, which says nothing of the next one. A database that is known to be
/// away was not asked at all.
pub(super) fn is_cut_off(error: &sqlx::Error) -> bool {
    match error {
        sqlx::Error::Io(error) => error.kind() != ErrorKind::NotConnected,
        // A server that hangs up on a new connection's first word, as one does that is shutting down: sqlx takes the end
        // of the stream for an answer of 0x00. One that cannot start a process for it answers with an error there.
        sqlx::Error::Protocol(said) => said.contains("response from SSLRequest"),
        // An administrator ended the session, or the server went down.
        sqlx::Error::Database(error) => matches!(error.code().as_deref(), Some("57P01" | "57P02")),
        _ => false,
    }
}

/// Connects when it is first used.
fn pool(options: &PgConnectOptions, last_ended: &LastEnded) -> PgPool {
    let last_ended = Arc::clone(last_ended);
    PgPoolOptions::new()
        .max_connections(CONNECTIONS)
        .acquire_timeout(PATIENCE)
        .idle_timeout(Duration::from_mins(5))
        .test_before_acquire(false)
        // Statements here take milliseconds. Where the planner believes in many rows, PostgreSQL would compile one for half
        // a second first.
        .after_connect(|connection, _| {
            Box::pin(async move {
                let text = "/* server::session, postgres */ SELECT set_config('jit', 'off', false)";
                sqlx::query(text).execute(&mut *connection).await?;
                super::timeouts::limit_postgres(connection).await
            })
        })
        .before_acquire(move |connection, meta| {
            let last = *last_ended.lock().unwrap_or_else(PoisonError::into_inner);
            let trusted = last.map_or(TRUSTED, |at| TRUSTED.min(at.elapsed()));
            Box::pin(async move {
                if meta.idle_for > trusted {
                    connection.ping().await?;
                }
                Ok(true)
            })
        })
        .connect_lazy_with(options.clone())
}

/// The place of the first server that takes writes; else of the first that answers.
async fn first(addresses: &[PgConnectOptions]) -> Result<usize> {
    let mut answers = None;
    let mut refused = sqlx::Error::PoolTimedOut;
    for (at, options) in addresses.iter().enumerate() {
        let asked = async {
            let mut connection = options.connect().await?;
            let read_only = super::keeper::is_read_only(&mut connection).await?;
            connection.close().await?;
            Ok(read_only)
        };
        match tokio::time::timeout(PATIENCE, asked).await.unwrap_or(Err(sqlx::Error::PoolTimedOut)) {
            Ok(false) => return Ok(at),
            Ok(true) => answers = answers.or(Some(at)),
            Err(error) => refused = error,
        }
    }
    answers.ok_or(refused).doing("connecting to PostgreSQL")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::tests::{end_sessions, postgres};
    use futures::FutureExt as _;

    // As when an administrator ends all sessions, before the keeper looks.
    #[tokio::test]
    async fn after_a_connection_that_ended_nobody_meets_another_one_that_did() {
        let Some(scratch) = postgres().await else { return };
        end_sessions(&scratch).await;
        if let Err(error) = scratch.database().now().await {
            assert!(error.is_cut_off(), "{error:?}");
        }
        scratch.database().now().await.unwrap();
        scratch.close().await;
    }

    // The keeper notes each second that the database is away, and all others ask for just that meanwhile.
    #[tokio::test]
    async fn who_is_told_that_the_database_is_away_and_who_says_so_never_wait_for_each_other() {
        const TIMES: usize = 20_000;
        let Some(scratch) = postgres().await else { return };
        let server = Server::open(scratch.url()).await.unwrap();
        let away = Seen::Away("it is gone".to_owned());
        server.stands(&away, |_| ());
        let (leash, keeper) = (server.leash(), server.clone());
        let says = std::thread::spawn(move || {
            for _ in 0..TIMES {
                keeper.stands(&away, |_| ());
            }
        });
        let asks = std::thread::spawn(move || {
            for _ in 0..TIMES {
                let held = leash.hold(async { Ok(()) }).now_or_never();
                assert!(held.is_some_and(|held| held.is_err()), "nothing is asked of it");
            }
        });
        let until = Instant::now() + Duration::from_secs(20);
        while !says.is_finished() || !asks.is_finished() {
            assert!(Instant::now() < until, "they wait for each other");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        says.join().unwrap();
        asks.join().unwrap();
        server.close().await;
        scratch.close().await;
    }
}
