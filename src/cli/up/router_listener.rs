//! Listener and anonymous access for the router of `trued up`.

use crate::daemon::route;
use trued_config::{Config, ConfigLayers};
use trued_router::authorize::Access;
use std::net::SocketAddr;
use tokio::net::TcpListener;

/// The router's listener. An explicit address is bound immediately, so that errors surface early.
/// Otherwise the fleet's saved port is bound once it is known.
pub(super) struct RouterListener {
    bound: Option<TcpListener>,
    listen_source: String,
}

impl RouterListener {
    pub(super) async fn bind_if_configured(layers: &ConfigLayers, config: &Config) -> anyhow::Result<Self> {
        let listen_source = layers.describe_source("router.listen", Some("--router-listen"));
        let bound = if layers.is_default("router.listen") {
            None
        } else {
            Some(trued_api::bind_anywhere(config.router.listen, &listen_source).await?)
        };
        Ok(Self { bound, listen_source })
    }

    pub(super) fn port(&self) -> std::io::Result<Option<u16>> {
        Ok(self.bound.as_ref().map(TcpListener::local_addr).transpose()?.map(|at| at.port()))
    }

    pub(super) async fn open(self, saved_port: u16) -> anyhow::Result<TcpListener> {
        match self.bound {
            Some(bound) => Ok(bound),
            None => Ok(trued_api::bind_anywhere(SocketAddr::from(([127, 0, 0, 1], saved_port)), &self.listen_source).await?),
        }
    }
}

/// Returns the access for anonymous clients. A loopback router allows writes unless anonymous
/// access is configured explicitly.
pub(super) fn anonymous_access(layers: &ConfigLayers, config: &Config, address: SocketAddr) -> Option<Access> {
    let unset = |key: &str| layers.is_default(key);
    if address.ip().is_loopback() && unset("router.anonymous_reads") && unset("router.anonymous_writes") {
        return Some(Access::Write);
    }
    route::anonymous_access(&config.router)
}
