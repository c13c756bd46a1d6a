//! Component keys, and both ends of the mutual TLS that agents require.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use std::collections::HashSet;
use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, StreamOwned};
use trued_model::grant::{Component, Credentials, GRANT_HEADER, Grant, Role};
use trued_runtime::listener::{self, ListenerSettings, Transport};
use trued_runtime::mtls::Identity;
use trued_runtime::shutdown::Shutdown;

/// Returns the identity whose secret key is 32 copies of `seed`.
pub fn identity(seed: u8) -> Identity {
    Identity::from_seed(&[seed; 32]).expect("create identity")
}

/// Returns a component with the key of [`identity`]. `name` is also its ID.
pub fn component(name: &str, role: Role, seed: u8) -> Component {
    let public_key = identity(seed).public_key();
    Component { id: name.into(), name: name.into(), role, public_key, next_public_key: None }
}

/// Returns the credentials of [`component`] in the fleet `fleet`, with no other components.
pub fn credentials(name: &str, role: Role, seed: u8) -> Credentials {
    Credentials {
        fleet: "fleet".into(),
        component: component(name, role, seed),
        secret_key: STANDARD.encode([seed; 32]),
        previous_secret_key: None,
        components: Vec::new(),
        checksum_key: None,
    }
}

/// Returns a request's grant, which must be signed with the key of [`identity`].
pub fn verified_grant(headers: &axum::http::HeaderMap, seed: u8) -> Grant {
    let text = headers[GRANT_HEADER].to_str().expect("read grant header");
    Grant::verify(text, |_| vec![identity(seed).public_key()]).expect("verify grant")
}

/// Serves `routes` like an agent, over mutual TLS with any client key. Never completes. Dropping
/// the future closes the socket and all connections.
pub async fn serve_mtls(socket: tokio::net::TcpListener, identity: Identity, routes: axum::Router) {
    let (_keys, trusted) = tokio::sync::watch::channel(HashSet::new());
    let config = identity.server_config().expect("initialize TLS");
    let settings = ListenerSettings {
        header_timeout: Duration::from_hours(1),
        send_timeout: None,
        upload: None,
        ..ListenerSettings::default()
    };
    let tasks = Shutdown::new();
    let _stop = tasks.token().drop_guard();
    listener::serve(socket, Transport::MutualTls { config, trusted }, settings, routes, tasks)
        .await;
}

/// Reads the credentials file `NAME.json` in a directory.
pub fn read_credentials(directory: &Path, name: &str) -> Credentials {
    let file = std::fs::read(directory.join(format!("{name}.json"))).expect("read credentials");
    serde_json::from_slice(&file).expect("parse credentials")
}

/// Returns a configuration that presents `caller`'s key and accepts only `agent`'s.
pub fn client_config(caller: &Credentials, agent: &Credentials) -> Arc<ClientConfig> {
    let identity = Identity::of(caller).expect("create identity");
    Arc::new(identity.client_config(&agent.component.keys()).expect("configure TLS"))
}

/// Returns a server name for the TLS library. Agents and their clients ignore it.
pub fn server_name() -> ServerName<'static> {
    ServerName::try_from("agent").expect("valid name")
}

/// Wraps a connection in TLS. The first read or write performs the handshake.
pub fn wrap(
    stream: TcpStream,
    config: &Arc<ClientConfig>,
) -> StreamOwned<ClientConnection, TcpStream> {
    let connection = ClientConnection::new(Arc::clone(config), server_name()).expect("start TLS");
    StreamOwned::new(connection, stream)
}
