//! The properties of one read that rules can match.

use trued_db::serving::routing::Route;
use trued_model::client::Client;
use trued_model::route_override::{OverrideError, RouteOverride};

use super::{ReadError, ReadRouter, Silence};

/// The properties of a read that rules match on. See [`ReadRouter::context`].
#[derive(Debug, Clone)]
pub struct ReadContext {
    /// The repository's current name.
    pub repository: String,
    /// The authorized client.
    pub client: Client,
    /// A verified override, which replaces the routing rules.
    pub route_override: Option<RouteOverride>,
    /// Valid until the response has started.
    pub silence: Silence,
}

impl ReadRouter {
    /// Builds the context of an authorized read, and verifies the override that the client sent.
    ///
    /// # Errors
    /// [`ReadError::InvalidRequest`] if the override is invalid or cannot be followed.
    pub async fn context(
        &self,
        route: &Route,
        client: &Client,
        route_override: Option<&str>,
    ) -> Result<ReadContext, ReadError> {
        let mut context = ReadContext {
            repository: route.name.clone(),
            client: client.clone(),
            route_override: None,
            silence: Silence::begin(),
        };
        if let Some(token) = route_override {
            // Boxed to keep the future small; few reads have an override.
            let verified = Box::pin(self.verify_override(route, token))
                .await
                .map_err(|error| ReadError::InvalidRequest(error.to_string()))?;
            tracing::info!(
                repository.id = route.id.0,
                fileserver.name = verified.fileserver,
                %client,
                "read uses a routing override"
            );
            context.route_override = Some(verified);
        }
        Ok(context)
    }

    async fn verify_override(
        &self,
        route: &Route,
        token: &str,
    ) -> Result<RouteOverride, OverrideError> {
        let key = self.rules.override_key().await.map_err(|_| OverrideError::DatabaseDown)?;
        let key = key.ok_or(OverrideError::Invalid)?;
        let verified = RouteOverride::verify(token, &key, route.id, self.agents.now())?;
        let mut readable = route.replicas.iter().filter(|replica| !replica.root_replaced);
        if readable.any(|replica| replica.endpoint.name == verified.fileserver) {
            Ok(verified)
        } else {
            Err(OverrideError::NoReplica(verified.fileserver))
        }
    }
}
