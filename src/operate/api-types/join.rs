//! API types for joining a fleet.

use serde::{Deserialize, Serialize};
use trued_model::grant::Role;

/// Request to join a fleet. The component's public key is that of the TLS client certificate.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinRequest {
    /// The join token.
    pub token: String,
    /// Name of the new component, or of the fileserver that the token was created for.
    pub name: String,
    /// Its role, which must be the token's.
    pub role: Role,
    /// Required for an agent, and forbidden for other roles.
    pub fileserver: Option<JoiningFileserver>,
    /// ID of the fleet that owns the agent's storage root, if the root was used before.
    pub fleet: Option<String>,
}

/// The location of a joining agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoiningFileserver {
    /// Rack that the fileserver is in.
    pub rack: String,
    /// Zone that the rack is in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// URL at which other components reach the agent.
    pub url: String,
}
