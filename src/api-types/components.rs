//! API types for controllers, workers and routers in the fleet status.

use serde::{Deserialize, Serialize};
use trued_model::Timestamp;
use trued_model::grant::Role;
use utoipa::ToSchema;

/// Status of a controller, worker or router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ComponentStatus {
    /// Component name.
    pub name: String,
    /// The component's role.
    pub role: Role,
    /// Time of its last heartbeat; null if it never sent one.
    pub seen_at: Option<Timestamp>,
    /// Whether its heartbeat is overdue.
    pub down: bool,
    /// Whether it is the controller that served this request.
    pub is_self: bool,
}
