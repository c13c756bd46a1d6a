//! The listener on which new components join. It uses TLS with the controller's own key, so it
//! needs no certificate, and it serves nothing but `POST /join`.

use super::error::{ApiError, normalize_rejection};
use axum::extract::{DefaultBodyLimit, State};
use axum::middleware::map_response;
use axum::routing::post;
use axum::{Extension, Json, Router};
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use trued_admin::Admin;
use trued_api_types::{JoinRequest, JoinResponse};
use trued_model::key::PublicKey;
use trued_runtime::listener::{self, ClientAddress, ListenerSettings, Transport, UploadLimit};
use trued_runtime::mtls::Identity;
use trued_runtime::shutdown::Shutdown;
use trued_runtime::telemetry::LogLimit;

/// Maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 64;
/// Maximum number of requests that use the database at once, so that unauthenticated clients cannot
/// exhaust the controller's pool.
const MAX_RUNNING: usize = 2;
/// Maximum request body size in bytes. Fits a token that pins 300 keys.
const MAX_BODY_BYTES: usize = 16 * 1024;
/// Longest pause in a request body.
const MAX_PAUSE: Duration = Duration::from_secs(10);

#[derive(Clone)]
struct JoinState {
    admin: Admin,
    running: Arc<Semaphore>,
}

/// Starts serving join requests in `tasks`, as the controller with this `identity`.
pub fn start(
    socket: TcpListener,
    identity: &Identity,
    admin: Admin,
    tasks: &Shutdown,
) -> anyhow::Result<()> {
    let (trusted_sender, trusted) = watch::channel(HashSet::new());
    let transport = Transport::MutualTls { config: identity.server_config()?, trusted };
    let settings = ListenerSettings {
        connections: MAX_CONNECTIONS,
        upload: Some(UploadLimit { max_pause: MAX_PAUSE, ..UploadLimit::default() }),
        ..ListenerSettings::default()
    };

    let routes = Router::new()
        .route("/join", post(join))
        .route_layer(map_response(normalize_rejection))
        .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
        .with_state(JoinState { admin, running: Arc::new(Semaphore::new(MAX_RUNNING)) });

    let serve = listener::serve(socket, transport, settings, routes, tasks.clone());
    tasks.spawn_once(async move {
        serve.await;
        // No key is trusted here, but the listener closes every connection without the sender.
        drop(trusted_sender);
    });
    Ok(())
}

/// `POST /join`
async fn join(
    State(JoinState { admin, running }): State<JoinState>,
    Extension(public_key): Extension<PublicKey>,
    Extension(ClientAddress(client)): Extension<ClientAddress>,
    Json(request): Json<JoinRequest>,
) -> Result<Json<JoinResponse>, ApiError> {
    static REFUSALS: LogLimit = LogLimit::new();

    let _permit = running.acquire().await.map_err(|error| ApiError::failed(error.to_string()))?;
    let result =
        trued_admin::access::join::join(&admin, public_key, request).await.map_err(ApiError::from);
    if let Err(error) = &result
        && let Some(suppressed) = REFUSALS.allow(client)
    {
        tracing::warn!(%client, reason = error.body.message, suppressed, "join refused");
    }
    result.map(Json)
}
