//! The databases that goals run on: the fleet's own and any external ones in the configuration.

use super::{GoalError, postgres, sqlite};
use crate::diagnostic::did_you_mean;
use crate::file::{self, FLEET_DATABASE};
use crate::{Goal, SqlEngine};
use futures::future::BoxFuture;
use sqlx::postgres::PgConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use trued_model::id::RepositoryId;

/// Maps between repository names and IDs, for goals on databases that know only names.
pub trait RepositoryResolver: Send + Sync {
    /// Returns the IDs for these names, omitting unknown ones.
    fn ids<'a>(
        &'a self,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<BTreeMap<String, RepositoryId>, String>>;

    /// Returns a repository's name, or `None` if it does not exist.
    fn name(&self, id: RepositoryId) -> BoxFuture<'_, Result<Option<String>, String>>;
}

/// Provides a database's current host and port. `None` means the configured address.
pub type AddressProvider = dyn Fn() -> Option<(String, u16)> + Send + Sync;

/// Provides the current role and password. `None` means that no newer credentials are known.
pub type LoginProvider = dyn Fn() -> BoxFuture<'static, Option<(String, String)>> + Send + Sync;

/// Runs goal queries on the configured databases. Never shares a connection with the `db`
/// crate.
#[derive(Clone)]
pub struct GoalEvaluator {
    fleet: GoalDatabase,
    others: Arc<BTreeMap<String, GoalDatabase>>,
    pub(super) names: Option<Arc<dyn RepositoryResolver>>,
    pub(super) placement_rules: Arc<[Arc<Goal>]>,
    note: Option<String>,
}

/// Connection settings for one database.
#[derive(Clone)]
pub(super) enum GoalDatabase {
    Sqlite(Box<sqlite::SqliteConnector>),
    Postgres(Box<postgres::PgConnector>),
}

/// Omits secrets.
impl std::fmt::Debug for GoalEvaluator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let others: Vec<_> = self.others.keys().collect();
        f.debug_struct("GoalEvaluator")
            .field("engine", &self.engine())
            .field("others", &others)
            .finish_non_exhaustive()
    }
}

impl GoalDatabase {
    fn new(url: &str, fleet: bool) -> Result<Self, GoalError> {
        let invalid = |error: sqlx::Error| {
            GoalError::unavailable(format!("invalid database URL for goals: {error}"))
        };
        if url.starts_with("sqlite:") {
            let options = SqliteConnectOptions::from_str(url).map_err(invalid)?;
            Ok(Self::Sqlite(Box::new(sqlite::SqliteConnector::new(options, fleet))))
        } else if url.starts_with("postgres:") || url.starts_with("postgresql:") {
            let options = PgConnectOptions::from_str(url).map_err(invalid)?;
            Ok(Self::Postgres(Box::new(postgres::PgConnector::new(options, fleet))))
        } else {
            Err(GoalError::unavailable(
                "a database URL must begin with sqlite: or postgres:".to_owned(),
            ))
        }
    }

    const fn engine(&self) -> SqlEngine {
        match self {
            Self::Sqlite(_) => SqlEngine::Sqlite,
            Self::Postgres(_) => SqlEngine::Postgres,
        }
    }
}

impl GoalEvaluator {
    /// Creates an evaluator for the fleet database at `url` (`sqlite:PATH` or `postgres://…`).
    /// Goals use the URL's role unless [`with_login`](Self::with_login) or [`Self::with_url`]
    /// changes it.
    ///
    /// # Errors
    /// Fails if the URL is invalid or has another scheme.
    pub fn new(url: &str) -> Result<Self, GoalError> {
        Ok(Self {
            fleet: GoalDatabase::new(url, true)?,
            others: Arc::default(),
            names: None,
            placement_rules: Arc::default(),
            note: None,
        })
    }

    /// Runs goals under a dedicated role. The URL's role is still used to terminate runaway
    /// sessions.
    #[must_use]
    pub fn with_login(mut self, role: &str, password: &str) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.fleet {
            connector.update_login(|options| options.username(role).password(password));
        }
        self
    }

    /// Sets the provider of fresh credentials, used when the server rejects the goal role's login.
    #[must_use]
    pub fn with_login_provider(mut self, login: Arc<LoginProvider>) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.fleet {
            connector.set_login_provider(login);
        }
        self
    }

    /// Sets the provider of fresh credentials for the URL's role, which terminates sessions.
    #[must_use]
    pub fn with_admin_login_provider(mut self, login: Arc<LoginProvider>) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.fleet {
            connector.set_admin_login_provider(login);
        }
        self
    }

    /// Runs goals through another URL of the same database, with its own role.
    ///
    /// # Errors
    /// Fails if the URL or the fleet database is not PostgreSQL.
    pub fn with_url(mut self, url: &str) -> Result<Self, GoalError> {
        let invalid = |error: sqlx::Error| {
            GoalError::unavailable(format!("invalid URL for goal sessions: {error}"))
        };
        let options = PgConnectOptions::from_str(url).map_err(invalid)?;
        match &mut self.fleet {
            GoalDatabase::Postgres(connector) => {
                connector.update_login(|_| postgres::session_options(options));
            }
            GoalDatabase::Sqlite(_) => {
                return Err(GoalError::unavailable(
                    "SQLite has no roles, so goals cannot use a separate URL".to_owned(),
                ));
            }
        }
        Ok(self)
    }

    /// Sets the provider of the fleet database's current host and port.
    #[must_use]
    pub fn with_host(mut self, host: Arc<AddressProvider>) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.fleet {
            connector.set_address_provider(host);
        }
        self
    }

    /// Enables session reuse on the fleet database, for callers that evaluate repeatedly.
    #[must_use]
    pub fn with_session_reuse(mut self) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.fleet {
            connector.enable_reuse();
        }
        self
    }

    /// Adds an external database under the name that goal headers use.
    ///
    /// # Errors
    /// Fails if the name is reserved or the URL is invalid.
    pub fn with_database(mut self, name: &str, url: &str) -> Result<Self, GoalError> {
        if name == FLEET_DATABASE {
            return Err(GoalError::unavailable(format!(
                "the database name {FLEET_DATABASE} is reserved"
            )));
        }
        let database = GoalDatabase::new(url, false)?;
        Arc::make_mut(&mut self.others).insert(name.to_owned(), database);
        Ok(self)
    }

    /// Sets the placement rules that the moves of balance goals must respect.
    #[must_use]
    pub fn with_placement_rules(mut self, rules: Vec<Arc<Goal>>) -> Self {
        self.placement_rules = rules.into();
        self
    }

    /// Sets the resolver for repository names.
    #[must_use]
    pub fn with_names(mut self, names: Arc<dyn RepositoryResolver>) -> Self {
        self.names = Some(names);
        self
    }

    /// Sets a note for operators about how goals are run.
    #[must_use]
    pub fn with_note(mut self, note: Option<String>) -> Self {
        self.note = note;
        self
    }

    /// Returns the note for operators about how goals are run, if any.
    #[must_use]
    pub fn note(&self) -> Option<&str> {
        self.note.as_deref()
    }

    /// Returns the engine of the fleet database, which selects the variant of goal files.
    #[must_use]
    pub const fn engine(&self) -> SqlEngine {
        self.fleet.engine()
    }

    /// Returns the engine of the database named in a goal's header.
    #[must_use]
    pub fn engine_of(&self, text: &str) -> SqlEngine {
        self.others.get(file::database(text)).map_or(self.engine(), GoalDatabase::engine)
    }

    pub(super) fn database(&self, goal: &Goal) -> Result<&GoalDatabase, GoalError> {
        if goal.uses_fleet_database() {
            return Ok(&self.fleet);
        }
        self.others.get(&goal.database).ok_or_else(|| {
            let known =
                || std::iter::once(FLEET_DATABASE).chain(self.others.keys().map(String::as_str));
            let near = did_you_mean(&goal.database, known());
            let all = known().collect::<Vec<_>>().join(", ");
            let message = format!(
                "unknown database \"{}\"{near} (databases: {all}); add [databases.{}] with a url \
                 to the configuration",
                goal.database, goal.database
            );
            GoalError::definition(
                goal.format_error(goal.text.find("database:").unwrap_or(0), message),
            )
        })
    }
}
