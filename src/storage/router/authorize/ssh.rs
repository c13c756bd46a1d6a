//! Authenticates SSH keys and OpenSSH user certificates, and authorizes their requests.
//!
//! The SSH server verifies that the client has the private key. Everything that can change while a
//! connection is open is checked again for each request: removal, revocation, expiry and CA trust.

mod trust;

use super::tokens::{CredentialId, CredentialStatus};
use super::{Access, AuthDecision, AuthTarget, Authorizer, ClientCredentials};
use ipnet::IpNet;
use russh::keys::ssh_key::public::KeyData;
use russh::keys::{Algorithm, Certificate, HashAlg, PublicKey};
use serde::{Deserialize, Serialize};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use trued_git::ssh_key::MIN_RSA_BITS;
use trued_model::Timestamp;
use trued_model::operator::Operator;
use trued_model::permissions::ANONYMOUS_USER;
use trued_model::permissions::Permissions;
use trust::TrustLists;

pub use trust::SshTrust;

/// Stands for each of a certificate's principals in the patterns of a CA.
const PRINCIPAL_PLACEHOLDER: &str = "{principal}";
/// Maximum length of a principal, in bytes.
const MAX_PRINCIPAL_LEN: usize = 128;

/// Why a key or certificate was rejected. The message is shown to the client.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SshAuthError {
    /// Neither the database nor the forge has a valid key with this fingerprint.
    #[error("SSH key {0} is unknown, removed or expired; add it with `trued ssh-key add`")]
    UnknownKey(String),
    /// The key, the certificate or its CA is in `ssh.revoked_keys_file`.
    #[error("the SSH key or certificate is revoked")]
    Revoked,
    /// The key or the CA's signature uses a weak algorithm.
    #[error("DSA, SHA-1 and RSA keys under {MIN_RSA_BITS} bits are too weak; use Ed25519")]
    Weak,
    /// The database or the forge is unavailable.
    #[error("the SSH key cannot be verified at the moment; try again later")]
    Unavailable,
    /// The CA is not in `ssh.user_ca_file`, or the signature is invalid.
    #[error("the certificate is not signed by a trusted CA")]
    UntrustedCa,
    #[error("the certificate is not a user certificate")]
    HostCertificate,
    /// The current time is outside the certificate's validity period.
    #[error("the certificate has expired or is not yet valid")]
    Expired,
    /// The certificate has no principal, or one that cannot be a user name.
    #[error("the certificate's principals are missing or are not valid user names")]
    InvalidPrincipals,
    /// The certificate has a critical option other than `source-address`.
    #[error("the certificate has the unsupported critical option {0:?}")]
    UnsupportedOption(String),
    /// The certificate's `source-address` excludes the client.
    #[error("the certificate is not valid from the address {0}")]
    SourceAddress(IpAddr),
    /// The CA has no patterns, and no forge accepts the certificate.
    #[error(
        "the certificate grants no access: its CA has no patterns and no authorizer accepts it"
    )]
    UnknownPrincipal,
}

/// The key or certificate of an SSH connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshIdentity {
    /// Fingerprint of the client's key, also if it has a certificate.
    fingerprint: String,
    source: IdentitySource,
}

/// What vouches for a key. It is fixed for the connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum IdentitySource {
    Database,
    Forge,
    /// The fields of a verified certificate that later requests check.
    Certificate {
        ca_fingerprint: String,
        key_id: String,
        principals: Vec<String>,
        /// In Unix seconds.
        validity: Range<u64>,
    },
}

/// The access of a certificate whose CA has patterns.
struct CertificateAccess<'a> {
    user: &'a str,
    permissions: Permissions,
}

impl SshIdentity {
    /// Returns the fingerprint of the client's key, as printed by `ssh-keygen -l`.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Returns the query parameters that identify the client to the forge.
    pub(super) fn forge_parameters(&self) -> Vec<(&'static str, &str)> {
        let mut parameters = vec![("ssh_key", self.fingerprint())];
        if let IdentitySource::Certificate { ca_fingerprint, principals, .. } = &self.source {
            parameters.push(("ssh_ca", ca_fingerprint.as_str()));
            parameters.extend(principals.iter().map(|name| ("ssh_principal", name.as_str())));
        }
        parameters
    }

    /// Checks revocation, and a certificate's CA and validity period. Returns `None` if the
    /// database or the forge decides on access.
    fn check(
        &self,
        trust: &TrustLists,
        now: Timestamp,
    ) -> Result<Option<CertificateAccess<'_>>, SshAuthError> {
        if trust.revoked_keys.contains(&self.fingerprint) {
            return Err(SshAuthError::Revoked);
        }
        let IdentitySource::Certificate { ca_fingerprint, key_id, principals, validity } =
            &self.source
        else {
            return Ok(None);
        };

        let patterns = trust.authorities.get(ca_fingerprint).ok_or(SshAuthError::UntrustedCa)?;
        if trust.revoked_keys.contains(ca_fingerprint) || trust.revoked_ids.contains(key_id) {
            return Err(SshAuthError::Revoked);
        }
        let now = u64::try_from(now.as_secs()).unwrap_or(0);
        if !validity.contains(&now) {
            return Err(SshAuthError::Expired);
        }

        let user = principals.first().ok_or(SshAuthError::InvalidPrincipals)?;
        let Some(patterns) = patterns else { return Ok(None) };
        let permissions = Permissions {
            read: expand(&patterns.read, principals),
            write: expand(&patterns.write, principals),
            admin: Vec::new(),
        };
        Ok(Some(CertificateAccess { user, permissions }))
    }
}

impl Authorizer {
    /// Returns whether any certificate authority is trusted.
    pub(crate) async fn accepts_ssh_certificates(&self) -> bool {
        !self.ssh_trust_lists().await.authorities.is_empty()
    }

    /// Returns why no certificate can be verified, if that is so.
    pub(crate) fn ssh_trust_failure(&self) -> Option<String> {
        self.ssh_trust.as_ref()?.unreadable_authorities()
    }

    /// Looks up a key in the database, then in the forge. The caller must use the credentials only
    /// after the client has signed with this key. Does not count as a use of the key.
    pub async fn authenticate_ssh_key(
        &self,
        key: &PublicKey,
        address: IpAddr,
    ) -> Result<ClientCredentials, SshAuthError> {
        check_strength(key.key_data())?;
        let fingerprint = fingerprint(key.key_data());
        let id = CredentialId::SshKey(fingerprint.clone());
        let identity = SshIdentity { fingerprint, source: IdentitySource::Database };
        let trust = self.ssh_trust_lists().await;
        identity.check(&trust, self.clock.fleet_time())?;

        let status = match &self.tokens {
            Some(cache) => cache.look_up(&id, Access::Read, address).await,
            None => CredentialStatus::Invalid,
        };
        let error = match status {
            CredentialStatus::Valid(_) => return Ok(ClientCredentials::Ssh(Arc::new(identity))),
            CredentialStatus::Invalid => SshAuthError::UnknownKey(identity.fingerprint.clone()),
            CredentialStatus::Unverifiable => SshAuthError::Unavailable,
        };

        let identity = SshIdentity { source: IdentitySource::Forge, ..identity };
        self.authenticate_by_forge(identity, error).await
    }

    /// Verifies a user certificate. The caller must use the credentials only after the client has
    /// signed with the certified key.
    pub async fn authenticate_ssh_certificate(
        &self,
        certificate: &Certificate,
        address: IpAddr,
    ) -> Result<ClientCredentials, SshAuthError> {
        let identity = SshIdentity {
            fingerprint: fingerprint(certificate.public_key()),
            source: IdentitySource::Certificate {
                ca_fingerprint: fingerprint(certificate.signature_key()),
                key_id: certificate.key_id().to_owned(),
                principals: certificate.valid_principals().to_vec(),
                validity: certificate.valid_after()..certificate.valid_before(),
            },
        };
        let trust = self.ssh_trust_lists().await;
        let has_patterns = identity.check(&trust, self.clock.fleet_time())?.is_some();
        check_certificate(certificate, address)?;
        if has_patterns {
            return Ok(ClientCredentials::Ssh(Arc::new(identity)));
        }
        self.authenticate_by_forge(identity, SshAuthError::UnknownPrincipal).await
    }

    /// Returns `unknown` unless there is a forge that recognizes the identity or is unavailable.
    async fn authenticate_by_forge(
        &self,
        identity: SshIdentity,
        unknown: SshAuthError,
    ) -> Result<ClientCredentials, SshAuthError> {
        let Some(forge) = &self.forge else { return Err(unknown) };
        let credentials = ClientCredentials::Ssh(Arc::new(identity));
        let decision = forge.authenticate(&credentials).await;
        match decision {
            AuthDecision::Allowed(_) => Ok(credentials),
            AuthDecision::Unavailable => Err(SshAuthError::Unavailable),
            _ => Err(unknown),
        }
    }

    /// Authorizes one request of an authenticated connection.
    pub(super) async fn authorize_ssh(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        identity: &Arc<SshIdentity>,
        address: IpAddr,
    ) -> AuthDecision {
        let trust = self.ssh_trust_lists().await;
        let decision = match identity.check(&trust, self.clock.fleet_time()) {
            Ok(Some(CertificateAccess { user, permissions })) => {
                self.authorize_by_patterns(access, target.name, user, &permissions)
            }
            Ok(None) => self.authorize_by_source(access, target, identity, address).await,
            Err(_) => AuthDecision::Unauthenticated,
        };
        // A key never has less access than an anonymous client.
        if !matches!(decision, AuthDecision::Allowed(_)) && self.allows_anonymous(access) {
            return AuthDecision::Allowed(ANONYMOUS_USER.into());
        }
        decision
    }

    /// Asks the database about its own keys, and the forge about any other identity.
    async fn authorize_by_source(
        &self,
        access: Access,
        target: AuthTarget<'_>,
        identity: &Arc<SshIdentity>,
        address: IpAddr,
    ) -> AuthDecision {
        if identity.source == IdentitySource::Database
            && let Some(cache) = &self.tokens
        {
            let id = CredentialId::SshKey(identity.fingerprint.clone());
            return match cache.verify_and_record_use(&id, access, address).await {
                CredentialStatus::Valid(key) => {
                    let permissions = &key.permissions.0;
                    self.authorize_by_patterns(access, target.name, &key.user_name, permissions)
                }
                CredentialStatus::Invalid => AuthDecision::Unauthenticated,
                CredentialStatus::Unverifiable => AuthDecision::Unavailable,
            };
        }
        let Some(forge) = &self.forge else { return AuthDecision::Unauthenticated };
        let credentials = ClientCredentials::Ssh(Arc::clone(identity));
        self.authorize_by_forge(forge, access, target, Some(&credentials), address).await
    }

    async fn ssh_trust_lists(&self) -> Arc<TrustLists> {
        match &self.ssh_trust {
            Some(trust) => trust.current().await,
            None => Arc::default(),
        }
    }
}

fn fingerprint(key: &KeyData) -> String {
    key.fingerprint(HashAlg::Sha256).to_string()
}

fn check_strength(key: &KeyData) -> Result<(), SshAuthError> {
    if key.is_dsa() || key.rsa().is_some_and(|rsa| rsa.key_size() < MIN_RSA_BITS) {
        return Err(SshAuthError::Weak);
    }
    Ok(())
}

/// Runs the checks whose result cannot change during a connection.
fn check_certificate(certificate: &Certificate, address: IpAddr) -> Result<(), SshAuthError> {
    check_strength(certificate.public_key())?;
    // RSA without a named hash is `ssh-rsa`, which signs with SHA-1.
    if matches!(certificate.signature().algorithm(), Algorithm::Rsa { hash: None }) {
        return Err(SshAuthError::Weak);
    }
    certificate.verify_signature().map_err(|_| SshAuthError::UntrustedCa)?;
    if !certificate.cert_type().is_user() {
        return Err(SshAuthError::HostCertificate);
    }

    let is_user_name = |name: &String| {
        (1..=MAX_PRINCIPAL_LEN).contains(&name.len())
            && ![ANONYMOUS_USER, Operator::LOCAL].contains(&name.as_str())
            && !name.contains(char::is_control)
    };
    if !certificate.valid_principals().iter().all(is_user_name) {
        return Err(SshAuthError::InvalidPrincipals);
    }

    for (name, value) in &certificate.critical_options().0 {
        if name != "source-address" {
            return Err(SshAuthError::UnsupportedOption(name.clone()));
        }
        if !allows_source_address(value, address) {
            return Err(SshAuthError::SourceAddress(address));
        }
    }
    Ok(())
}

/// Returns whether the comma-separated addresses and networks in `list` include `address`.
fn allows_source_address(list: &str, address: IpAddr) -> bool {
    let parse = |entry: &str| {
        entry.parse::<IpNet>().or_else(|_| entry.parse::<IpAddr>().map(IpNet::from)).ok()
    };
    // As in OpenSSH, one malformed entry invalidates the list.
    let Some(networks) = list.split(',').map(parse).collect::<Option<Vec<_>>>() else {
        return false;
    };
    networks.iter().any(|network| network.contains(&address.to_canonical()))
}

/// Replaces the placeholder with each principal that matches only itself, as one path component.
fn expand(patterns: &[String], principals: &[String]) -> Vec<String> {
    let mut expanded = Vec::new();
    for pattern in patterns {
        if pattern.contains(PRINCIPAL_PLACEHOLDER) {
            let literal = principals.iter().filter(|name| !name.contains(['*', '/']));
            expanded.extend(literal.map(|name| pattern.replace(PRINCIPAL_PLACEHOLDER, name)));
        } else {
            expanded.push(pattern.clone());
        }
    }
    expanded
}

#[cfg(test)]
mod tests;
