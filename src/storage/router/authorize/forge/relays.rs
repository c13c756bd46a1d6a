//! Connects a relay to the very address that has accepted the client's credentials. Whoever
//! controls the forge's name could otherwise point it at a service in the router's network.

use std::net::SocketAddr;
use std::time::Duration;

use hashlink::LruCache;
use parking_lot::Mutex;
use reqwest::{Client, Method, RequestBuilder, Url};
use trued_runtime::http::{TrustedRoots, client_builder};

pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Addresses whose connections stay open.
const MAX_CLIENTS: usize = 16;

/// Where a forge has advertised a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Peer {
    /// The URL of the advertisement.
    pub(super) url: Url,
    /// Behind a proxy, this is the proxy's, and the name is never resolved here.
    pub(super) address: Option<SocketAddr>,
}

#[derive(Debug)]
pub(super) struct RelayClients {
    roots: TrustedRoots,
    /// By origin and address.
    clients: Mutex<LruCache<(String, SocketAddr), Client>>,
}

impl RelayClients {
    pub(super) fn new(roots: TrustedRoots) -> Self {
        Self { roots, clients: LruCache::new(MAX_CLIENTS).into() }
    }

    /// Begins a request for `path` below the repository. It follows no redirect.
    pub(super) fn request(
        &self,
        peer: &Peer,
        method: Method,
        path: &str,
    ) -> Option<RequestBuilder> {
        let repository = peer.url.as_str().rsplit_once("/info/refs?")?.0;
        let key = (peer.url.origin().ascii_serialization(), peer.address?);
        let known = self.clients.lock().get(&key).cloned();
        let client = known.or_else(|| {
            let builder = client_builder(&peer.url, &self.roots).ok()?;
            let builder = builder.resolve(peer.url.host_str()?, peer.address?);
            let client = builder.connect_timeout(CONNECT_TIMEOUT).build().ok()?;
            self.clients.lock().insert(key, client.clone());
            Some(client)
        })?;
        Some(client.request(method, format!("{repository}{path}")))
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::response::Redirect;
    use axum::routing::get;

    use super::*;

    #[tokio::test]
    async fn relay_neither_resolves_the_name_again_nor_follows_a_redirect() {
        let routes = Router::new().route("/a.git/x", get(async || Redirect::temporary("/other")));
        let address = trued_testkit::http::serve_http(routes).await;
        let url = format!("http://forge.localhost:{}/a.git/info/refs?service=s", address.port());
        let peer = Peer { url: url.parse().unwrap(), address: Some(address) };
        let clients = RelayClients::new(TrustedRoots::default());
        let response = clients.request(&peer, Method::GET, "/x").unwrap().send().await.unwrap();
        assert_eq!(response.status(), reqwest::StatusCode::TEMPORARY_REDIRECT);

        // The server listens only on the first address of this machine.
        let other = SocketAddr::new([127, 0, 0, 2].into(), address.port());
        let peer = Peer { address: Some(other), ..peer };
        let error = clients.request(&peer, Method::GET, "/x").unwrap().send().await.unwrap_err();
        assert!(error.is_connect(), "{error}");
    }
}
