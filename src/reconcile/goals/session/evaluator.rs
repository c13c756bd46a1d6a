//! How goal sessions connect and log in to the fleet's database.

use std::str::FromStr;
use std::sync::Arc;

use sqlx::postgres::PgConnectOptions;
use sqlx::sqlite::SqliteConnectOptions;

use super::postgres::{self, AddressProvider, LoginProvider};
use super::{GoalError, sqlite};
use crate::data::DataTables;
use crate::{Goal, SqlEngine};

/// Runs goal queries. Never shares a connection with the `db` crate.
#[derive(Clone)]
pub struct GoalEvaluator {
    pub(super) database: GoalDatabase,
    pub(super) placement_rules: Arc<[Arc<Goal>]>,
    pub(crate) data: DataTables,
    note: Option<String>,
}

/// Connection settings for each engine.
#[derive(Clone)]
pub(super) enum GoalDatabase {
    Sqlite(Box<sqlite::SqliteConnector>),
    Postgres(Box<postgres::PgConnector>),
}

/// Omits secrets.
impl std::fmt::Debug for GoalEvaluator {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GoalEvaluator").field("engine", &self.engine()).finish_non_exhaustive()
    }
}

impl GoalDatabase {
    fn new(url: &str) -> Result<Self, GoalError> {
        let invalid = |error: sqlx::Error| {
            GoalError::unavailable(format!("invalid database URL for goals: {error}"))
        };
        if url.starts_with("sqlite:") {
            let options = SqliteConnectOptions::from_str(url).map_err(invalid)?;
            Ok(Self::Sqlite(Box::new(sqlite::SqliteConnector::new(options))))
        } else if url.starts_with("postgres:") || url.starts_with("postgresql:") {
            let options = PgConnectOptions::from_str(url).map_err(invalid)?;
            Ok(Self::Postgres(Box::new(postgres::PgConnector::new(options))))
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
    pub fn new(url: &str) -> Result<Self, GoalError> {
        let database = GoalDatabase::new(url)?;
        Ok(Self { database, placement_rules: Arc::default(), data: DataTables::new(), note: None })
    }

    /// Runs goals under a dedicated role. The URL's role is still used to terminate runaway
    /// sessions.
    pub fn with_login(mut self, role: &str, password: &str) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.database {
            connector.update_login(|options| options.username(role).password(password));
        }
        self
    }

    /// Sets the provider of fresh credentials, used when the server rejects the goal role's login.
    pub fn with_login_provider(mut self, login: Arc<LoginProvider>) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.database {
            connector.set_login_provider(login);
        }
        self
    }

    /// Sets the provider of fresh credentials for the URL's role, which terminates sessions.
    pub fn with_admin_login_provider(mut self, login: Arc<LoginProvider>) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.database {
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
        match &mut self.database {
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

    /// Names the PostgreSQL schema that has the fleet's tables, which the search path of another
    /// role may lack.
    pub fn with_schema(mut self, schema: Option<&str>) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.database {
            connector.set_schema(schema);
        }
        self
    }

    /// Sets the provider of the fleet database's current host and port.
    pub fn with_host(mut self, host: Arc<AddressProvider>) -> Self {
        if let GoalDatabase::Postgres(connector) = &mut self.database {
            connector.set_address_provider(host);
        }
        self
    }

    /// Enables session reuse, for callers that evaluate repeatedly.
    pub fn with_session_reuse(mut self) -> Self {
        match &mut self.database {
            GoalDatabase::Sqlite(connector) => connector.enable_reuse(),
            GoalDatabase::Postgres(connector) => connector.enable_reuse(),
        }
        self
    }

    /// Sets the placement rules that the moves of balance goals must respect.
    pub fn with_placement_rules(mut self, rules: Vec<Arc<Goal>>) -> Self {
        self.placement_rules = rules.into();
        self
    }

    /// Sets the data tables for queries that are given as text. A [`Goal`] brings its own.
    pub fn with_data(mut self, data: DataTables) -> Self {
        self.data = data;
        self
    }

    /// Sets a note for operators about how goals are run.
    pub fn with_note(mut self, note: Option<String>) -> Self {
        self.note = note;
        self
    }

    /// Returns the note for operators about how goals are run, if any.
    pub fn note(&self) -> Option<&str> {
        self.note.as_deref()
    }

    /// Returns the engine of the fleet database, which selects the variant of goal files.
    pub const fn engine(&self) -> SqlEngine {
        self.database.engine()
    }
}
