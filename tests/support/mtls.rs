//! Direct connections to agents, which require mutual TLS.

use std::net::TcpStream;
use std::path::Path;
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection, StreamOwned};
use trued_model::grant::Credentials;
use trued_runtime::mtls::Identity;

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
