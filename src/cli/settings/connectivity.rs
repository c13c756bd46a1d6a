//! `trued config check --connect`: tests the configured services before a component is started.
//!
//! It connects as startup does, so it reports the same errors. The database is not modified. One
//! Redis key is written with a one-minute expiry, because only a write shows that Redis accepts
//! writes.

use super::super::failure::{Exit, CliError};
use super::super::daemon::wiring;
use super::super::{credentials, migrate};
use trued_config::Config;
use trued_model::rng::Rng;
use std::sync::Arc;

/// Placeholder fleet ID for Redis key names, so that no fleet reads the test key.
const PLACEHOLDER_FLEET_ID: &str = "check";

/// Connects to the database and Redis, and describes their status.
///
/// # Errors
/// Returns the error of the first check that fails.
pub async fn check_all(config: &Config) -> anyhow::Result<String> {
    let mut results = Vec::new();
    if config.database_url.is_empty() {
        results.push("no database is configured");
    } else {
        migrate::open_ready(&config.database_url).await?.close().await;
        results.push("the database is reachable and its schema is up to date");
    }
    let rng = Arc::new(Rng::new(credentials::seed()?));
    if let Some(redis) = wiring::redis(config, PLACEHOLDER_FLEET_ID, &rng)? {
        Box::pin(redis.check_writable()).await.map_err(|problem| {
            CliError::new(Exit::Unreachable, format!("Redis: {problem}"))
                .hint("check queue.redis; components start without Redis, but repairs begin slightly later")
        })?;
        results.push("Redis accepts writes");
    }
    Ok(results.join("; "))
}
