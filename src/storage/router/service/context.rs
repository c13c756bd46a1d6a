//! What authorization has established about a request, for the code that serves it.

use std::sync::Arc;

use trued_model::client::Client;

use super::recheck::{AccessClaim, Proof};
use crate::authorize::forge::UpstreamGrant;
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

impl RequestContext {
    /// Returns `None` unless the upstream of a mirror has authorized the request.
    pub(super) fn upstream_grant(&self) -> Option<&UpstreamGrant> {
        self.claim.granted.get()?.upstream.as_deref()
    }

    /// An LFS token is trued's own, so its request is never relayed.
    pub(super) fn can_relay(&self) -> bool {
        matches!(self.claim.proof, Proof::Credentials(_))
            && self.upstream_grant().is_some_and(UpstreamGrant::can_relay)
    }
}
