//! The components that this agent trusts: initially those in its credentials, later the list last
//! sent by a controller.
//!
//! The received list is persisted with the digest of the credentials' list. A new credentials file,
//! which only a local operator can install, therefore takes precedence.

use super::durable::{self, Durability};
use super::layout::RootLayout;
use ed25519_dalek::VerifyingKey;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::io;
use trued_model::grant::{Component, Credentials, Role};
use trued_model::wire::{RpcError, RpcErrorCode, TrustedComponents};

/// Exceeds the size of any fleet. Limits the memory that one request can consume.
const MAX_COMPONENTS: usize = 20_000;

/// Roles and public keys of the components that may sign grants.
#[derive(Debug)]
pub(super) struct TrustedKeys {
    layout: RootLayout,
    credentials_digest: String,
    index: RwLock<KeyIndex>,
}

/// A component list with its digest and its parsed keys by component ID.
#[derive(Debug, Default)]
struct KeyIndex {
    list: Vec<Component>,
    digest: String,
    keys: HashMap<String, (Role, VerifyingKey)>,
}

/// Contents of `parts.json`.
#[derive(Debug, Serialize, Deserialize)]
struct PersistedKeys {
    #[serde(rename = "enrolment")]
    credentials_digest: String,
    #[serde(rename = "parts")]
    components: Vec<Component>,
}

impl TrustedKeys {
    /// Loads the list last received, or falls back to the one in the credentials.
    pub(super) fn load(layout: &RootLayout, credentials: &Credentials) -> io::Result<Self> {
        let initial = sorted(credentials.components.clone());
        let digest = initial.digest();
        let persisted: Option<PersistedKeys> = match std::fs::read(layout.trusted_keys_file()) {
            Ok(bytes) => Some(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let list = match persisted {
            Some(persisted) if persisted.credentials_digest == digest => {
                sorted(persisted.components)
            }
            _ => initial,
        };
        let index = RwLock::new(KeyIndex::from_list(&list));
        Ok(Self { layout: layout.clone(), credentials_digest: digest, index })
    }

    /// Returns a component's role and public key.
    pub(super) fn find(&self, component: &str) -> Option<(Role, VerifyingKey)> {
        self.index.read().keys.get(component).copied()
    }

    /// Returns the digest of the current list.
    pub(super) fn digest(&self) -> String {
        self.index.read().digest.clone()
    }

    /// Returns the current list.
    pub(super) fn list(&self) -> TrustedComponents {
        TrustedComponents { components: self.index.read().list.clone() }
    }

    /// Replaces and persists the list.
    pub(super) fn replace(&self, list: TrustedComponents) -> Result<(), RpcError> {
        let bad_request = |reason: String| RpcError::new(RpcErrorCode::BadRequest, reason);
        if list.components.len() > MAX_COMPONENTS {
            return Err(bad_request(format!(
                "{} components exceed the limit of {MAX_COMPONENTS}",
                list.components.len()
            )));
        }
        if let Some(component) = list.components.iter().find(|component| component.key().is_none())
        {
            return Err(bad_request(format!("the key of component {} is malformed", component.id)));
        }
        if !list.components.iter().any(|component| component.role == Role::Controller) {
            return Err(bad_request(
                "the list must contain a controller, or it could never be replaced".to_owned(),
            ));
        }
        let list = sorted(list.components);
        let index = KeyIndex::from_list(&list);
        if index.digest == self.digest() {
            return Ok(());
        }
        let persisted = PersistedKeys {
            credentials_digest: self.credentials_digest.clone(),
            components: list.components,
        };
        let mut current = self.index.write();
        serde_json::to_vec(&persisted)
            .map_err(io::Error::from)
            .and_then(|text| {
                durable::write(&self.layout.trusted_keys_file(), &text, Durability::Durable)
            })
            .map_err(|error| {
                RpcError::new(
                    RpcErrorCode::Failed,
                    format!("cannot persist the trusted keys: {error}"),
                )
            })?;
        *current = index;
        Ok(())
    }
}

impl KeyIndex {
    fn from_list(list: &TrustedComponents) -> Self {
        let keys = list.components.iter().filter_map(|component| {
            Some((component.id.clone(), (component.role, component.key()?)))
        });
        Self { list: list.components.clone(), digest: list.digest(), keys: keys.collect() }
    }
}

fn sorted(mut components: Vec<Component>) -> TrustedComponents {
    components.sort_by(|a, b| a.id.cmp(&b.id));
    TrustedComponents { components }
}

#[cfg(test)]
mod tests {
    use super::super::testing::{component, credentials};
    use super::*;

    #[test]
    fn received_list_persists_until_credentials_change() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let mut own_credentials = credentials("fleet", "alpha");
        let keys = TrustedKeys::load(&layout, &own_credentials).unwrap();
        assert!(keys.find("worker").is_some());

        let list =
            TrustedComponents { components: vec![component("controller", Role::Controller)] };
        keys.replace(list.clone()).unwrap();
        assert!(keys.find("worker").is_none());
        assert_eq!(keys.digest(), list.digest());
        assert!(TrustedKeys::load(&layout, &own_credentials).unwrap().find("worker").is_none());

        own_credentials.components.push(component("second-controller", Role::Controller));
        let keys = TrustedKeys::load(&layout, &own_credentials).unwrap();
        assert!(keys.find("second-controller").is_some() && keys.find("worker").is_some());
    }

    #[test]
    fn rejects_list_without_controller() {
        let directory = tempfile::tempdir().unwrap();
        let keys =
            TrustedKeys::load(&RootLayout::new(directory.path()), &credentials("fleet", "alpha"))
                .unwrap();
        let error = keys
            .replace(TrustedComponents { components: vec![component("worker", Role::Worker)] })
            .unwrap_err();
        assert_eq!(error.code, RpcErrorCode::BadRequest);
        assert!(keys.find("controller").is_some());
    }
}
