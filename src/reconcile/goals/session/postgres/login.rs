//! Logs in to PostgreSQL. Credentials are reloaded after an authentication failure, because
//! `trued migrate` may have changed the role's password.

use std::sync::Arc;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use sqlx::postgres::PgConnectOptions;
use sqlx::{ConnectOptions as _, PgConnection};

/// SQLSTATE class `invalid_authorization_specification`.
const AUTH_ERROR_CLASS: &str = "28";

/// Provides the current role and password. `None` means that no newer credentials are known.
pub type LoginProvider = dyn Fn() -> BoxFuture<'static, Option<(String, String)>> + Send + Sync;

/// Connection options with refreshable credentials. Clones share the latest credentials.
#[derive(Clone)]
pub struct PgLogin {
    options: Arc<Mutex<PgConnectOptions>>,
    login: Option<Arc<LoginProvider>>,
    /// Statements that a connection keeps prepared.
    pub cached_statements: usize,
}

impl PgLogin {
    pub fn new(options: PgConnectOptions) -> Self {
        Self { options: Arc::new(Mutex::new(options)), login: None, cached_statements: 0 }
    }

    pub fn options(&self) -> PgConnectOptions {
        self.options.lock().clone()
    }

    /// Sets the provider of the current role and password.
    pub fn set_provider(&mut self, login: Arc<LoginProvider>) {
        self.login = Some(login);
    }

    /// Connects to the database, using `address` instead of the configured host and port if given.
    pub async fn connect(
        &self,
        address: Option<(String, u16)>,
    ) -> Result<PgConnection, sqlx::Error> {
        let with_address = |options: PgConnectOptions| {
            let options = options.statement_cache_capacity(self.cached_statements);
            match &address {
                Some((host, port)) => options.host(host).port(*port),
                None => options,
            }
        };
        let auth_error = match with_address(self.options()).connect().await {
            Err(error) if is_auth_error(&error) => error,
            result => return result,
        };

        let Some(login) = &self.login else { return Err(auth_error) };
        let Some((role, password)) = login().await else { return Err(auth_error) };
        let options = self.options().username(&role).password(&password);
        let connection = with_address(options.clone()).connect().await?;
        // Keep the new credentials only after the server has accepted them.
        *self.options.lock() = options;
        Ok(connection)
    }
}

/// Whether the server rejected the role or its password.
pub fn is_auth_error(error: &sqlx::Error) -> bool {
    let code = error.as_database_error().and_then(sqlx::error::DatabaseError::code);
    code.is_some_and(|code| code.starts_with(AUTH_ERROR_CLASS))
}
