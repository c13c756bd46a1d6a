//! Builds the query source for goals: the fleet's database under the goals role, plus other
//! configured databases.

use super::super::failure::CliError;
use trued_config::Config;
use trued_db::{Database, Engine, address, goals_role, repositories};
use trued_goals::session::{RepositoryResolver, GoalError, GoalEvaluator};
use trued_model::id::RepositoryId;
use anyhow::Context as _;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Warning shown in `status` and the log when goals have no dedicated role.
const NO_ROLE_WARNING: &str = "goals run read-only as the main role; run `trued migrate` as a role that can create roles to add a dedicated one, or set database.goals_url";

/// Builds the query source.
///
/// # Errors
/// Fails on an unsupported URL or a database error.
pub async fn source(config: &Config, db: &Database) -> anyhow::Result<GoalEvaluator> {
    let usage_error = |problem: GoalError| CliError::usage(problem.message);
    // Any host works for parsing the rest of the URL. Sessions connect to whichever server is
    // current.
    let first_url = address::split_hosts(db.url()).swap_remove(0);
    let mut source = GoalEvaluator::new(&first_url).map_err(usage_error)?.with_names(Arc::new(DatabaseNameResolver(db.clone())));
    let is_configured_database = config.database_url.is_empty() || config.database_url == db.url();
    if is_configured_database && !config.goals_url.is_empty() {
        source = source.with_url(&address::split_hosts(&config.goals_url).swap_remove(0)).map_err(|problem| {
            usage_error(problem).hint("database.goals_url must point to the fleet's PostgreSQL database, with another role")
        })?;
    } else if db.engine() == Engine::Postgres {
        let login = goals_role::credentials(db).await.context("reading the goals role")?;
        let login = login.and_then(role_and_password);
        let has_dedicated_role = login.is_some();
        source = if let Some((role, password)) = login {
            source.with_login(&role, &password)
        } else {
            tracing::warn!("{NO_ROLE_WARNING}");
            source.with_note(Some(NO_ROLE_WARNING.to_owned()))
        };
        let login_db = db.clone();
        source = source.with_login_provider(Arc::new(move || {
            let db = login_db.clone();
            async move {
                match goals_role::credentials(&db).await.ok().flatten().and_then(role_and_password) {
                    None if !has_dedicated_role => db.current_credentials().await,
                    login => login,
                }
            }
            .boxed()
        }));
    }
    let main_db = db.clone();
    source = source.with_admin_login_provider(Arc::new(move || {
        let db = main_db.clone();
        async move { db.current_credentials().await }.boxed()
    }));
    if address::split_hosts(db.url()).len() > 1 {
        let host_db = db.clone();
        source = source.with_host(Arc::new(move || host_db.host()));
    }
    for (name, url) in &config.databases {
        source = source.with_database(name, url).map_err(usage_error)?;
    }
    Ok(source)
}

fn role_and_password(login: goals_role::RoleCredentials) -> Option<(String, String)> {
    Some((login.role, login.password?))
}

/// Resolves repository names and IDs from the fleet's database.
struct DatabaseNameResolver(Database);

impl RepositoryResolver for DatabaseNameResolver {
    fn ids<'a>(
        &'a self,
        names: &'a [String],
    ) -> BoxFuture<'a, Result<BTreeMap<String, RepositoryId>, String>> {
        async move {
            let ids = repositories::ids_by_name(&self.0, names).await;
            ids.map_err(|error| super::super::failure::format_chain(&error.into()))
        }
        .boxed()
    }

    fn name(&self, id: RepositoryId) -> BoxFuture<'_, Result<Option<String>, String>> {
        async move {
            let found = repositories::by_id(&self.0, id).await;
            let found = found.map_err(|error| super::super::failure::format_chain(&error.into()))?;
            Ok(found.map(|repository| repository.name))
        }
        .boxed()
    }
}
