//! What authorization has established about a request, for the code that serves it.

use std::sync::Arc;

use trued_model::client::Client;

use super::recheck::AccessClaim;
use crate::target::GitRequestTarget;

/// The client of an authorized request, and its parameters.
pub(super) struct RequestContext {
    pub(super) target: GitRequestTarget,
    pub(super) client: Client,
    pub(super) claim: Arc<AccessClaim>,
    pub(super) protocol: Option<&'static str>,
    pub(super) route_override: Option<String>,
    pub(super) arrived: tokio::time::Instant,
}
