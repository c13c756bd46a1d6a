//! Revocations: facts that end a credential, and that no recovery may drop.
//!
//! They form a set that only grows, so copies merge by union, in any order. Each names one issue of
//! a credential, and never affects a later one with the same name. None contains a secret or the
//! hash of one, because every fileserver stores them.
//!
//! The set also has the creation of each token and SSH key, so that their loss can be noticed.

use serde::{Deserialize, Serialize};

use crate::Timestamp;
use crate::grant::Role;
use crate::key::PublicKey;
use crate::token::TokenKind;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "revokes", rename_all = "kebab-case")]
pub enum Revocation {
    Token {
        kind: TokenKind,
        name: String,
        created_at: Timestamp,
    },
    SshKey {
        fingerprint: String,
        created_at: Timestamp,
    },
    /// Ends the component that has this key.
    Component {
        id: String,
        role: Role,
        key: PublicKey,
    },
    /// Ends one key of a component.
    ComponentKey {
        id: String,
        key: PublicKey,
        successor: PublicKey,
    },
    /// Ends a component's key at the first use of its successor.
    Rotation {
        id: String,
        key: PublicKey,
        successor: PublicKey,
    },
    /// Ends nothing. A database that lacks it has lost the token or SSH key with this name or
    /// fingerprint.
    #[serde(rename = "nothing")]
    Creation {
        name: String,
        created_at: Timestamp,
    },
}

impl Revocation {
    /// Returns the token's name, the SSH key's fingerprint or the component's ID.
    pub fn name(&self) -> &str {
        match self {
            Self::Token { name, .. } | Self::Creation { name, .. } => name,
            Self::SshKey { fingerprint, .. } => fingerprint,
            Self::Component { id, .. }
            | Self::ComponentKey { id, .. }
            | Self::Rotation { id, .. } => id,
        }
    }

    pub const fn is_creation(&self) -> bool {
        matches!(self, Self::Creation { .. })
    }
}

/// The keys under which a component is registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, sqlx_macros::FromRow)]
pub struct ComponentKeys {
    pub public_key: PublicKey,
    /// Awaits its first use. It equals `public_key` if the old key was revoked before that.
    pub next_public_key: Option<PublicKey>,
}

impl ComponentKeys {
    pub fn contains(self, key: PublicKey) -> bool {
        self.public_key == key || self.next_public_key == Some(key)
    }

    /// Returns the revocations that a change from these keys to `after` amounts to.
    pub fn revocations(self, id: &str, after: Self) -> Vec<Revocation> {
        let successor = after.next_public_key.unwrap_or(after.public_key);
        let next = self.next_public_key.filter(|next| *next != self.public_key);
        let dropped = [self.public_key].into_iter().chain(next).filter(|key| !after.contains(*key));
        let mut found: Vec<_> = dropped
            .map(|key| Revocation::ComponentKey { id: id.to_owned(), key, successor })
            .collect();
        if successor != after.public_key {
            let key = after.public_key;
            found.push(Revocation::Rotation { id: id.to_owned(), key, successor });
        }
        found
    }
}

/// All revocations of one name, oldest first.
#[derive(Debug, Clone, Copy)]
pub struct KeyHistory<'a>(pub &'a [Revocation]);

impl KeyHistory<'_> {
    /// Returns the key that has replaced `old`, if that is revoked.
    pub fn successor(self, old: PublicKey) -> Option<PublicKey> {
        self.0.iter().rev().find_map(|entry| match entry {
            Revocation::ComponentKey { key, successor, .. } if *key == old => Some(*successor),
            _ => None,
        })
    }

    /// Returns the keys that a component with the `registered` ones has after these revocations.
    pub fn roll_forward(self, registered: ComponentKeys) -> ComponentKeys {
        let public_key = self.latest(registered.public_key);
        let announced = self.0.iter().rev().find_map(|entry| match entry {
            Revocation::Rotation { key, successor, .. } if *key == public_key => Some(*successor),
            _ => None,
        });
        let candidates = registered.next_public_key.into_iter().chain(announced);
        let next = candidates.map(|key| self.latest(key)).find(|key| *key != public_key);
        let awaits_first_use =
            registered.next_public_key.filter(|_| public_key == registered.public_key);
        ComponentKeys {
            public_key,
            next_public_key: next.or(awaits_first_use.map(|key| self.latest(key))),
        }
    }

    /// Returns whether the component with these keys is revoked as a whole.
    pub fn ends(self, keys: ComponentKeys) -> bool {
        self.0.iter().any(|entry| match entry {
            Revocation::Component { key, .. } => keys.contains(*key),
            _ => false,
        })
    }

    /// The bound ends a cycle, which the union of two diverged histories could contain.
    fn latest(self, key: PublicKey) -> PublicKey {
        let chain = std::iter::successors(Some(key), |key| self.successor(*key));
        chain.take(self.0.len() + 1).last().unwrap_or(key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(public: u8, next: Option<u8>) -> ComponentKeys {
        let key = |byte| PublicKey([byte; 32]);
        ComponentKeys { public_key: key(public), next_public_key: next.map(key) }
    }

    #[test]
    fn every_earlier_state_rolls_forward_to_the_last_in_any_order() {
        let states = [
            keys(1, None),
            keys(1, Some(2)),
            keys(1, Some(3)),
            keys(3, None),
            keys(4, Some(4)),
            keys(4, None),
            keys(4, Some(5)),
            keys(4, Some(6)),
        ];
        let mut history: Vec<_> =
            states.windows(2).flat_map(|pair| pair[0].revocations("a", pair[1])).collect();
        for _ in 0..history.len() {
            history.rotate_left(1);
            for state in states {
                assert_eq!(KeyHistory(&history).roll_forward(state), keys(4, Some(6)), "{state:?}");
            }
        }
        let unrelated = keys(9, None);
        assert_eq!(KeyHistory(&history).roll_forward(unrelated), unrelated);
    }
}
