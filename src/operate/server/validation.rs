//! The validation that `trued config check` and every starting process share.
//!
//! Parsing checks each value on its own. This module checks combinations of values, and the files
//! and directories that they name. It connects to no server and binds no address. It does not
//! look at the stores, because a process starts without them.
//!
//! A process checks only the settings of its roles, because hosts may share a configuration file
//! without sharing certificates or mounts.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use trued_api::listen;
use trued_config::Config;
use trued_model::grant::Role;
use trued_model::rng::Rng;
use trued_runtime::shutdown::Shutdown;

use crate::error::format_chain;
use crate::listeners::api_certificate;
use crate::wiring::router;
use crate::{ProcessConfig, ServerError, dependencies, recovery_key, ssh, stores};

impl ProcessConfig {
    /// Checks the settings that components with these roles use.
    ///
    /// Returns the first problem, as [`ErrorKind::Invalid`](crate::ErrorKind::Invalid).
    pub async fn validate(&self, roles: &[Role]) -> Result<(), ServerError> {
        let config = &self.config;
        for role in roles {
            match role {
                Role::Controller => self.validate_controller()?,
                Role::Worker => self.validate_worker()?,
                Role::Router => self.validate_router()?,
                Role::Agent => trued_agent::check_fsck(&config.agent.fsck)
                    .await
                    .context("checking agent.fsck")
                    .map_err(|error| ServerError::invalid(format_chain(&error)))?,
            }
        }
        Ok(())
    }

    fn validate_controller(&self) -> anyhow::Result<()> {
        let http = &self.config.http;
        let has_tls = api_certificate(&self.config)?.is_some();
        let source = self.layers.describe_source("http.listen", Some("--listen"));
        listen::check_api(http.listen, &source, has_tls)?;
        dependencies::token_issuers(&self.config)?;
        recovery_key::load(&self.config)?;
        check_distinct(&[
            ("http.listen", Some(http.listen)),
            ("telemetry.metrics_listen", self.config.telemetry.metrics_listen),
            ("join.listen", self.config.join.listen),
        ])?;
        check_shared_services(&self.config)
    }

    fn validate_worker(&self) -> anyhow::Result<()> {
        recovery_key::load(&self.config)?;
        stores::backup_store(&self.config)?;
        check_shared_services(&self.config)
    }

    fn validate_router(&self) -> anyhow::Result<()> {
        let config = &self.config;
        if config.redis.routing_map && config.redis.url.is_empty() {
            let error = ServerError::invalid("redis.routing_map is set, but redis.url is empty");
            return Err(error.hint("set redis.url, or turn the routing map off").into());
        }
        check_distinct(&[
            ("router.listen", Some(config.router.listen)),
            ("telemetry.metrics_listen", config.telemetry.metrics_listen),
            ("ssh.listen", config.ssh.listen),
        ])?;
        router::certificate(config)?;
        ssh::configured_host_keys(config)?;
        router::authorizer(config)?;
        router::pre_receive_hook(config, &Shutdown::new())?;
        check_shared_services(config)
    }
}

/// Checks the settings of Redis and the LFS store, which all components except agents use.
fn check_shared_services(config: &Config) -> anyhow::Result<()> {
    // The transport is discarded, so its fleet ID and random seed do not matter.
    dependencies::redis_transport(config, "", &Arc::new(Rng::new(1)))?;
    stores::lfs_store(config)?;
    Ok(())
}

/// Checks that one process can bind all of these addresses.
fn check_distinct(listeners: &[(&str, Option<SocketAddr>)]) -> Result<(), ServerError> {
    let mut earlier: Vec<(&str, SocketAddr)> = Vec::new();
    for &(key, address) in listeners {
        // The kernel chooses a free port for port 0, so it never conflicts.
        let Some(address) = address.filter(|address| address.port() != 0) else { continue };
        let overlaps = |other: SocketAddr| {
            let has_wildcard = other.ip().is_unspecified() || address.ip().is_unspecified();
            let covers = has_wildcard && other.is_ipv4() == address.is_ipv4();
            other.port() == address.port() && (covers || other.ip() == address.ip())
        };
        if let Some((other, _)) = earlier.iter().find(|(_, other)| overlaps(*other)) {
            let port = address.port();
            return Err(ServerError::invalid(format!("{other} and {key} both use port {port}")));
        }
        earlier.push((key, address));
    }
    Ok(())
}
