//! The dependencies that a component can run without: the LFS store, the backup store, Redis, the
//! recovery key and the issuers of signed tokens.

use std::path::PathBuf;
use std::sync::Arc;

use trued_config::Config;
use trued_db::Database;
use trued_db::access::component_status::dependency_errors::DependencyErrors;
use trued_jwt::Issuers;
use trued_model::rng::Rng;
use trued_notify::{RedisTransport, SendBuffer, TransportStatus};
use trued_object_store::Store;
use trued_runtime::recovery_key::RecoveryKeys;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::tls::ServerCertificate;

use crate::{ServerError, lfs_choice, recovery_key};

/// What one component uses. Its heartbeats report their state.
#[derive(Debug, Clone)]
pub(crate) struct Dependencies {
    pub lfs_store: Option<Store>,
    pub backup_store: Option<Store>,
    pub redis: Option<SendBuffer>,
    /// The key file, and the keys that were last read from it.
    pub recovery_keys: Option<(PathBuf, RecoveryKeys)>,
    /// The certificate that it serves to clients.
    pub certificate: Option<Arc<ServerCertificate>>,
}

impl Dependencies {
    /// Reloads the recovery keys, and returns what the component cannot use.
    pub(crate) async fn refresh(
        &self,
        db: &Database,
        component: &str,
    ) -> trued_db::Result<DependencyErrors> {
        let recovery_key = match &self.recovery_keys {
            Some((path, keys)) => recovery_key::reload(db, path, keys).await?,
            None => None,
        };
        let redis =
            self.redis.as_ref().and_then(|send_buffer| match send_buffer.transport_status() {
                TransportStatus::Down { reason, .. } => Some(reason),
                TransportStatus::Unknown | TransportStatus::Up => None,
            });
        Ok(DependencyErrors {
            component: component.to_owned(),
            lfs_store: lfs_choice::problem(db, self.lfs_store.as_ref()).await?,
            backup_store: self
                .backup_store
                .as_ref()
                .and_then(|store| store.problem().or_else(|| store.content_problem())),
            redis,
            recovery_key,
        })
    }
}

/// Loads `jwt.issuers_file`, if it is set. Fetches no keys.
pub(crate) fn token_issuers(config: &Config) -> Result<Issuers, ServerError> {
    let Some(path) = &config.jwt.issuers_file else { return Ok(Issuers::default()) };
    Issuers::load(path, &config.outbound.roots)
        .map_err(|error| ServerError::invalid(format!("jwt.issuers_file: {error}")))
}

/// Creates the Redis client, if Redis is configured. Does not connect.
pub fn redis_transport(
    config: &Config,
    fleet: &str,
    rng: &Arc<Rng>,
) -> anyhow::Result<Option<RedisTransport>> {
    if config.redis.url.is_empty() {
        return Ok(None);
    }
    let transport =
        RedisTransport::new(&config.redis, &config.outbound.roots, fleet, Arc::clone(rng))
            .map_err(|problem| ServerError::invalid(problem.to_string()).hint("check redis.url"))?;
    Ok(Some(transport))
}

/// Sends the messages in the transport's send buffer until shutdown.
pub(crate) fn start_redis_sender(redis: Option<&RedisTransport>, shutdown: &Shutdown) {
    let Some(redis) = redis.cloned() else { return };
    shutdown.spawn("Redis", move |stop| redis.clone().send(stop));
}
