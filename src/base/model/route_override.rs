//! Signed tokens that send a client's reads of one repository to one fileserver.
//!
//! A token grants no access. The client is authorized as usual before the token is read.

use crate::Timestamp;
use crate::id::RepositoryId;

/// The content of a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteOverride {
    /// The only repository for which the token is valid.
    pub repository: RepositoryId,
    /// The name of the fileserver that must serve the reads.
    pub fileserver: String,
    pub expires_at: Timestamp,
}

/// Why an override is rejected. The `Display` form is meant for the Git user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OverrideError {
    /// The token is malformed or its signature is wrong.
    #[error("the routing override is invalid: it was not issued by `trued repo route-override`")]
    Invalid,
    #[error("the routing override has expired; remove it or issue a new one")]
    Expired,
    #[error("the routing override was issued for another repository")]
    OtherRepository,
    /// The named fileserver has no readable replica.
    #[error("the routing override names {0}, which has no in-sync replica of this repository")]
    NoReplica(String),
    /// The signing key could not be read.
    #[error("the routing override cannot be verified while the database is down")]
    DatabaseDown,
}

impl RouteOverride {
    /// Returns the token: `REPOSITORY.EXPIRY.FILESERVER.SIGNATURE`.
    pub fn sign(&self, key: &[u8; 32]) -> String {
        let expiry = self.expires_at.as_millis();
        let content = format!("{}.{expiry}.{}", self.repository, self.fileserver);
        format!("{content}.{}", blake3::keyed_hash(key, content.as_bytes()))
    }

    /// Verifies a token for a read of `repository` at the time `now`.
    pub fn verify(
        token: &str,
        key: &[u8; 32],
        repository: RepositoryId,
        now: Timestamp,
    ) -> Result<Self, OverrideError> {
        let decoded = Self::decode(token, key).ok_or(OverrideError::Invalid)?;
        if decoded.repository != repository {
            Err(OverrideError::OtherRepository)
        } else if decoded.expires_at <= now {
            Err(OverrideError::Expired)
        } else {
            Ok(decoded)
        }
    }

    fn decode(token: &str, key: &[u8; 32]) -> Option<Self> {
        let (content, signature) = token.rsplit_once('.')?;
        // `Hash` compares in constant time.
        if blake3::Hash::from_hex(signature).ok()? != blake3::keyed_hash(key, content.as_bytes()) {
            return None;
        }
        let mut fields = content.splitn(3, '.');
        let repository = RepositoryId(fields.next()?.parse().ok()?);
        let expires_at = Timestamp::from_millis(fields.next()?.parse().ok()?);
        Some(Self { repository, fileserver: fields.next()?.to_owned(), expires_at })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_valid_only_unchanged_for_its_repository_until_it_expires() {
        let key = [1; 32];
        let repository = RepositoryId(7);
        let expires_at = Timestamp::from_millis(100);
        let issued = RouteOverride { repository, fileserver: "fs-1.eu".into(), expires_at };
        let token = issued.sign(&key);
        let verify = |token: &str, id, now| {
            RouteOverride::verify(token, &key, id, Timestamp::from_millis(now))
        };
        assert_eq!(verify(&token, repository, 99).as_ref(), Ok(&issued));
        assert_eq!(verify(&token, repository, 100), Err(OverrideError::Expired));
        assert_eq!(verify(&token, RepositoryId(8), 99), Err(OverrideError::OtherRepository));
        for forged in [
            String::new(),
            issued.sign(&[2; 32]),
            token.replace(".100.", ".900."),
            token.replace("fs-1", "fs-2"),
        ] {
            assert_eq!(verify(&forged, repository, 99), Err(OverrideError::Invalid), "{forged}");
        }
    }
}
