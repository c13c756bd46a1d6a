//! Request authorization. Every request carries a grant, which is verified before any work starts.
//!
//! A grant must be unexpired, signed by a trusted component whose role permits the action, and
//! issued for this fleet, fileserver and repository. It is valid only from the TLS peer that it was
//! issued to, so a stolen grant is useless. Epochs are checked separately, in
//! [`crate::replica::fencing`].
//! Errors name the mismatch but never include the grant.
//!
//! Nothing extends a grant. A transfer that outlasts its grant fails, and the next attempt resumes
//! it with a new one.

use super::trusted_keys::TrustedKeys;
use hashlink::LruCache;
use parking_lot::Mutex;
use trued_model::Timestamp;
use trued_model::grant::{Action, Grant, Role};
use trued_model::id::RepositoryId;
use trued_model::key::PublicKey;
use trued_model::wire::{RpcError, RpcErrorCode};

/// Exceeds the length of any legitimate grant. Limits the cost of verification.
const MAX_GRANT_LEN: usize = 8 * 1024;
/// Limit on remembered signatures.
const MAX_SIGNATURES: usize = 1_024;

/// A grant, and the keys that its component had when its signature was verified.
type Signed = (Grant, Vec<PublicKey>);

#[derive(Debug)]
pub(crate) struct Authorizer {
    fleet: String,
    fileserver: String,
    trusted_keys: TrustedKeys,
    /// Recent grants, by the hash of their text.
    signatures: Mutex<LruCache<blake3::Hash, Signed>>,
}

/// A verified grant and its encoded form, which is forwarded to the source of a transfer.
#[derive(Debug, Clone)]
pub(crate) struct VerifiedGrant {
    pub(crate) grant: Grant,
    pub(crate) text: String,
}

impl Authorizer {
    pub(crate) fn new(fleet: String, fileserver: String, trusted_keys: TrustedKeys) -> Self {
        let signatures = Mutex::new(LruCache::new(MAX_SIGNATURES));
        Self { fleet, fileserver, trusted_keys, signatures }
    }

    pub(crate) fn trusted_keys(&self) -> &TrustedKeys {
        &self.trusted_keys
    }

    /// Verifies that the grant permits `peer` to perform `action` on the repository, or on the
    /// fileserver if `repository` is `None`.
    ///
    /// # Errors
    /// Returns `Forbidden` with a description of the mismatch.
    pub(crate) fn check(
        &self,
        peer: PublicKey,
        text: Option<&str>,
        action: Action,
        repository: Option<RepositoryId>,
        now: Timestamp,
    ) -> Result<VerifiedGrant, RpcError> {
        let text = text.ok_or_else(|| forbidden("the request has no grant"))?;
        if text.len() > MAX_GRANT_LEN {
            return Err(forbidden("the grant is too long"));
        }

        let (grant, role) = self.verify(text)?;

        if grant.fleet != self.fleet {
            return Err(forbidden("the grant is for another fleet"));
        }
        if !role.allows(grant.action) {
            return Err(forbidden(format!("role {role} is not authorized for {}", grant.action)));
        }
        self.check_target(&grant, action)?;
        self.check_peer(&grant, action, peer)?;
        if grant.repository != repository {
            return Err(forbidden("the grant is for another repository"));
        }
        if grant.expires_at < now {
            return Err(forbidden("the grant has expired"));
        }
        Ok(VerifiedGrant { grant, text: text.to_owned() })
    }

    /// Checks the signature and returns the signer's current role. The computation is skipped if it
    /// has succeeded for the same text and the same keys.
    fn verify(&self, text: &str) -> Result<(Grant, Role), RpcError> {
        let hash = blake3::hash(text.as_bytes());
        let known = self.signatures.lock().get(&hash).cloned();
        if let Some((grant, keys)) = known
            && let Some(signer) = self.trusted_keys.find(&grant.component)
            && signer.keys == keys
        {
            return Ok((grant, signer.role));
        }

        let mut found = None;
        let grant = Grant::verify(text, |component| {
            let Some(signer) = self.trusted_keys.find(component) else {
                return Vec::new();
            };
            found = Some((signer.role, signer.keys.clone()));
            signer.keys
        })
        .map_err(|error| forbidden(format!("grant rejected: {error}")))?;
        let (role, keys) = found.ok_or_else(|| forbidden("the grant names no component"))?;
        self.signatures.lock().insert(hash, (grant.clone(), keys));
        Ok((grant, role))
    }

    /// Checks that the grant was issued to `peer`: its holder if it has one, the destination if it
    /// reads from the source, and otherwise the signer.
    fn check_peer(&self, grant: &Grant, action: Action, peer: PublicKey) -> Result<(), RpcError> {
        if let Some(holder) = grant.holder {
            return if holder == peer {
                Ok(())
            } else {
                Err(forbidden("the grant was issued to another client"))
            };
        }
        let owner =
            if is_source_read(grant, action) { &grant.destination.name } else { &grant.component };
        match self.trusted_keys.find(owner) {
            Some(trusted) if trusted.keys.contains(&peer) => Ok(()),
            _ => Err(forbidden(format!(
                "the grant was issued to {owner}, but key {peer} is not a trusted key of {owner}"
            ))),
        }
    }

    /// Checks that the grant is for this action and names this fileserver in the matching role.
    fn check_target(&self, grant: &Grant, action: Action) -> Result<(), RpcError> {
        if is_source_read(grant, action) {
            let source = grant.source.as_ref().map(|endpoint| endpoint.name.as_str());
            return if source == Some(self.fileserver.as_str()) {
                Ok(())
            } else {
                Err(forbidden(format!("the grant does not name {} as its source", self.fileserver)))
            };
        }
        if grant.action != action {
            return Err(forbidden(format!(
                "the grant is for {}, but the request is for {action}",
                grant.action
            )));
        }
        if grant.destination.name != self.fileserver {
            return Err(forbidden(format!(
                "the grant is for fileserver {}, but this is the agent of {}",
                grant.destination.name, self.fileserver
            )));
        }
        Ok(())
    }
}

/// Whether the destination of a transfer is reading from the source, with the grant that authorized
/// the transfer.
fn is_source_read(grant: &Grant, action: Action) -> bool {
    action == Action::Read && matches!(grant.action, Action::Repair | Action::RecoverPush)
}

fn forbidden(reason: impl Into<String>) -> RpcError {
    RpcError::new(RpcErrorCode::Forbidden, reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::layout::RootLayout;
    use crate::testing::{credentials, endpoint, grant, key, public_key};
    use std::time::Duration;

    const NOW: Timestamp = Timestamp::from_secs(1_000);
    const INSTANT: Duration = Duration::from_millis(1);

    fn authorizer() -> (tempfile::TempDir, Authorizer) {
        let directory = tempfile::tempdir().unwrap();
        let trusted_keys =
            TrustedKeys::load(&RootLayout::new(directory.path()), &credentials("fleet", "alpha"))
                .unwrap();
        (directory, Authorizer::new("fleet".into(), "alpha".into(), trusted_keys))
    }

    fn valid_grant(role: Role, action: Action) -> Grant {
        Grant { expires_at: NOW + INSTANT, ..grant(role, action, Some(RepositoryId(7)), "alpha") }
    }

    fn authorize(
        authorizer: &Authorizer,
        grant: &Grant,
        action: Action,
    ) -> Result<VerifiedGrant, RpcError> {
        authorize_as(&grant.component, authorizer, grant, action)
    }

    fn authorize_as(
        peer: &str,
        authorizer: &Authorizer,
        grant: &Grant,
        action: Action,
    ) -> Result<VerifiedGrant, RpcError> {
        let text = grant.sign(&key(&grant.component));
        authorizer.check(public_key(peer), Some(&text), action, Some(RepositoryId(7)), NOW)
    }

    #[test]
    fn enforces_role_matrix() {
        let (_directory, authorizer) = authorizer();
        for role in Role::ALL {
            for granted in Action::ALL {
                for requested in Action::ALL {
                    let result = authorize(&authorizer, &valid_grant(*role, *granted), *requested);
                    let expected = role.allows(*granted) && granted == requested;
                    assert_eq!(
                        result.is_ok(),
                        expected,
                        "{role} with a {granted} grant requests {requested}"
                    );
                    if let Err(error) = result {
                        assert_eq!(error.code, RpcErrorCode::Forbidden);
                    }
                }
            }
        }
    }

    // Checks the role matrix itself, which the previous test takes as given.
    #[test]
    fn routers_cannot_repair_and_agents_cannot_write() {
        let (_directory, authorizer) = authorizer();
        for (role, action, allowed) in [
            (Role::Router, Action::Read, true),
            (Role::Router, Action::Push, true),
            (Role::Router, Action::RecoverPush, true),
            (Role::Router, Action::Repair, false),
            (Role::Worker, Action::Read, true),
            (Role::Worker, Action::Repair, true),
            (Role::Worker, Action::RecoverPush, true),
            // Workers commit the pulls of mirrors.
            (Role::Worker, Action::Push, true),
            (Role::Worker, Action::Configure, false),
            (Role::Agent, Action::Repair, false),
            (Role::Agent, Action::Push, false),
        ] {
            assert_eq!(
                authorize(&authorizer, &valid_grant(role, action), action).is_ok(),
                allowed,
                "{role}: {action}"
            );
        }
    }

    #[test]
    fn repair_grant_permits_reads_only_from_source() {
        let (_directory, authorizer) = authorizer();
        let mut grant = valid_grant(Role::Worker, Action::Repair);
        grant.destination.name = "beta".into();
        grant.source = Some(endpoint("alpha", ""));
        authorize_as("beta", &authorizer, &grant, Action::Read).unwrap();
        authorize(&authorizer, &grant, Action::Repair).unwrap_err();
        authorize(&authorizer, &grant, Action::Verify).unwrap_err();
        grant.source = Some(endpoint("gamma", ""));
        authorize_as("beta", &authorizer, &grant, Action::Read).unwrap_err();
        grant.source = None;
        authorize_as("beta", &authorizer, &grant, Action::Read).unwrap_err();
        // The same applies to a recovery grant: replicas are resynced from a replica that has the
        // push.
        let mut recovery_grant = valid_grant(Role::Router, Action::RecoverPush);
        recovery_grant.destination.name = "beta".into();
        recovery_grant.source = Some(endpoint("alpha", ""));
        authorize_as("beta", &authorizer, &recovery_grant, Action::Read).unwrap();
        authorize(&authorizer, &recovery_grant, Action::RecoverPush).unwrap_err();
    }

    #[test]
    fn both_keys_identify_a_component_during_rotation() {
        let directory = tempfile::tempdir().unwrap();
        let mut credentials = credentials("fleet", "alpha");
        let worker = credentials.components.iter_mut().find(|entry| entry.id == "worker").unwrap();
        worker.next_public_key = Some(public_key("next"));
        let keys = TrustedKeys::load(&RootLayout::new(directory.path()), &credentials).unwrap();
        let authorizer = Authorizer::new("fleet".into(), "alpha".into(), keys);
        let grant = valid_grant(Role::Worker, Action::Read);
        for (name, accepted) in [("worker", true), ("next", true), ("router", false)] {
            let peer = public_key(name);
            let text = grant.sign(&key(name));
            let result = authorizer.check(peer, Some(&text), Action::Read, grant.repository, NOW);
            assert_eq!(result.is_ok(), accepted, "{name}");
        }
    }

    #[test]
    fn remembered_signature_outlives_neither_grant_nor_key() {
        let (_directory, mut authorizer) = authorizer();
        let grant = valid_grant(Role::Worker, Action::Read);
        let text = grant.sign(&key("worker"));
        let check = |authorizer: &Authorizer, now| {
            authorizer.check(public_key("worker"), Some(&text), Action::Read, grant.repository, now)
        };
        check(&authorizer, NOW).unwrap();
        assert_eq!(authorizer.signatures.lock().len(), 1);
        let error = check(&authorizer, grant.expires_at + INSTANT).unwrap_err();
        assert!(error.message.contains("has expired"), "{error}");

        let directory = tempfile::tempdir().unwrap();
        let mut credentials = credentials("fleet", "alpha");
        let worker = credentials.components.iter_mut().find(|entry| entry.id == "worker").unwrap();
        worker.public_key = public_key("next");
        authorizer.trusted_keys =
            TrustedKeys::load(&RootLayout::new(directory.path()), &credentials).unwrap();
        let error = check(&authorizer, NOW).unwrap_err();
        assert!(error.message.contains("signature does not match"), "{error}");
    }

    #[test]
    fn rejects_invalid_grants_with_reason() {
        let (_directory, authorizer) = authorizer();
        let good = valid_grant(Role::Worker, Action::Read);
        authorize(&authorizer, &good, Action::Read).unwrap();
        let cases = [
            (Grant { fleet: "other".into(), ..good.clone() }, "another fleet"),
            (Grant { repository: Some(RepositoryId(8)), ..good.clone() }, "another repository"),
            (Grant { repository: None, ..good.clone() }, "another repository"),
            (Grant { expires_at: NOW - INSTANT, ..good.clone() }, "has expired"),
            (Grant { component: "stranger".into(), ..good.clone() }, "unknown component"),
            (Grant { destination: endpoint("beta", ""), ..good.clone() }, "fileserver beta"),
        ];
        for (grant, reason) in cases {
            let error = authorize(&authorizer, &grant, Action::Read).unwrap_err();
            assert!(error.message.contains(reason), "{error}");
        }
        let forged = good.sign(&key("impostor"));
        let check = |text: Option<&str>| {
            authorizer.check(public_key("worker"), text, Action::Read, Some(RepositoryId(7)), NOW)
        };
        let error = check(Some(&forged)).unwrap_err();
        assert!(
            error.message.contains("signature does not match") && !error.message.contains(&forged)
        );
        assert!(check(None).is_err());
        assert!(check(Some("x")).is_err());
    }
}
