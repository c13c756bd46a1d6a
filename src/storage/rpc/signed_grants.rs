//! Lets the calls that need the same grant share a signature, such as the reads of one replica, or
//! the steps of one push.
//!
//! Signing is deterministic, so the text of an equal grant is what signing would produce again.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use ed25519_dalek::SigningKey;
use hashlink::LruCache;
use parking_lot::Mutex;
use trued_model::grant::{Action, Grant};
use trued_model::id::RepositoryId;

/// The expiry is rounded up to a multiple of this, which makes successive grants equal.
const EXPIRY_STEP: Duration = Duration::from_secs(1);
/// Limit on remembered grants.
const MAX_GRANTS: usize = 1_024;

/// A repository, the name of an agent, an action, and whether there is an epoch.
type Target = (Option<RepositoryId>, String, Discriminant<Action>, bool);

/// The latest grant for each target, and its signed text.
pub(super) struct SignedGrants(Mutex<LruCache<Target, (Grant, String)>>);

impl Default for SignedGrants {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(MAX_GRANTS)))
    }
}

impl SignedGrants {
    /// `key` must be the same in every call.
    pub(super) fn sign(&self, mut grant: Grant, key: &SigningKey) -> String {
        grant.expires_at = (grant.expires_at + EXPIRY_STEP).floor(EXPIRY_STEP);
        let agent = grant.destination.name.clone();
        let target = (grant.repository, agent, discriminant(&grant.action), grant.epoch.is_some());
        if let Some((known, text)) = self.0.lock().get(&target)
            && *known == grant
        {
            return text.clone();
        }

        let text = grant.sign(key);
        self.0.lock().insert(target, (grant, text.clone()));
        text
    }
}
