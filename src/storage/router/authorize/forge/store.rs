//! Keeps the authorizer's allowances in the database, where every router finds them in an outage.

use std::collections::HashSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use trued_db::Database;
use trued_db::access::forge_readers::{self, Reader, Standing};
use trued_db::access::secrets::{self, Secret};
use trued_model::id::RepositoryId;

use crate::authorize::ClientCredentials;
use crate::queries::quickly;

/// A secret of this length is taken for a token, which needs no user and cannot be guessed.
const MIN_TOKEN_LEN: usize = 20;
/// A reader who is forgotten needs one more pull.
const MIN_LIFETIME: Duration = Duration::from_hours(24);
const MAX_UNWRITTEN: usize = 10_000;

/// Who the client is to the forge, in whichever form the header says so.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Login {
    digest: blake3::Hash,
    pub(super) is_guessable: bool,
}

impl std::fmt::Debug for Login {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Login { … }")
    }
}

impl Login {
    pub(super) fn of(credentials: Option<&ClientCredentials>) -> Self {
        let mut hasher = blake3::Hasher::new();
        let mut is_guessable = false;
        match credentials {
            None => {}
            Some(ClientCredentials::Ssh(key)) => {
                hasher.update(b"key ").update(key.fingerprint().as_bytes());
            }
            Some(ClientCredentials::Http { header, secret }) => {
                let basic = header.split_once(' ').filter(|(s, _)| s.eq_ignore_ascii_case("basic"));
                let pair = basic.and_then(|(_, rest)| STANDARD.decode(rest.trim()).ok());
                let pair = String::from_utf8_lossy(pair.as_deref().unwrap_or(secret.as_bytes()));
                // GitHub also takes a token for the user.
                let token = match pair.split_once(':') {
                    Some((user, "" | "x-oauth-basic")) if basic.is_some() => user,
                    _ => secret,
                };
                is_guessable = token.len() < MIN_TOKEN_LEN;
                hasher.update(b"http ").update(if is_guessable { &pair } else { token }.as_bytes());
            }
        }
        Self { digest: hasher.finalize(), is_guessable }
    }

    /// Unlike the stored digest, this has no key, so it must stay in memory.
    pub(super) fn unkeyed(&self) -> String {
        self.digest.to_string()
    }
}

#[derive(Debug)]
pub(super) struct Store {
    pub(super) db: Database,
    key: OnceCell<[u8; 32]>,
    /// Denials that met an outage of the database. `None` stands for all repositories.
    unwritten: Mutex<HashSet<(Login, Option<RepositoryId>)>>,
}

impl Store {
    pub(super) fn new(db: Database) -> Self {
        Self { db, key: OnceCell::new(), unwritten: Mutex::default() }
    }

    async fn credential(&self, login: Login) -> Option<String> {
        let load = async || {
            let new = trued_runtime::random::secret().map_err(drop)?;
            quickly(&self.db, secrets::ensure(&self.db, Secret::ForgeReader, new)).await.ok_or(())
        };
        let key = self.key.get_or_try_init(load).await.ok()?;
        Some(blake3::keyed_hash(key, login.digest.as_bytes()).to_string())
    }

    async fn reader(&self, login: Login, question: &str) -> Option<Reader> {
        self.write_denials().await?;
        // Within one repository, each spelling of its name is the same question.
        Some(Reader {
            credential: self.credential(login).await?,
            question: question.to_lowercase(),
        })
    }

    pub(super) async fn standing(
        &self,
        login: Login,
        question: &str,
        id: RepositoryId,
    ) -> Option<Standing> {
        let reader = self.reader(login, question).await?;
        quickly(&self.db, forge_readers::standing(&self.db, &reader, id)).await?
    }

    pub(super) async fn is_known(&self, login: Login) -> bool {
        let Some(credential) = self.credential(login).await else { return false };
        quickly(&self.db, forge_readers::is_known(&self.db, &credential)).await == Some(true)
    }

    /// A failure costs the reader only its grace, or another pull.
    pub(super) async fn allow(
        &self,
        allowed: &Allowed,
        user: &str,
        id: RepositoryId,
        grace: Duration,
    ) {
        let Some(reader) = self.reader(allowed.login, &allowed.question).await else { return };
        let age = allowed.asked_at.elapsed();
        let write = forge_readers::allow(&self.db, &reader, id, user, age, grace.max(MIN_LIFETIME));
        quickly(&self.db, write).await;
    }

    pub(super) async fn deny(&self, login: Login, id: Option<RepositoryId>) {
        if self.write_denial(login, id).await.is_none() {
            let mut unwritten = self.unwritten.lock();
            if unwritten.len() < MAX_UNWRITTEN {
                unwritten.insert((login, id));
            }
        }
    }

    async fn write_denial(&self, login: Login, id: Option<RepositoryId>) -> Option<()> {
        let credential = self.credential(login).await?;
        quickly(&self.db, forge_readers::deny(&self.db, &credential, id)).await
    }

    /// Returns `None` while any denial is not written.
    async fn write_denials(&self) -> Option<()> {
        // Further ones were dropped.
        if self.unwritten.lock().len() >= MAX_UNWRITTEN {
            quickly(&self.db, forge_readers::clear(&self.db)).await?;
            self.unwritten.lock().clear();
        }
        loop {
            let Some(denial) = self.unwritten.lock().iter().next().copied() else {
                return Some(());
            };
            self.write_denial(denial.0, denial.1).await?;
            self.unwritten.lock().remove(&denial);
        }
    }
}

/// A request that the authorizer has allowed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Allowed {
    pub(super) login: Login,
    pub(super) question: String,
    pub(super) asked_at: Instant,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn basic(pair: &str) -> Login {
        Login::of(ClientCredentials::parse(&format!("Basic {}", STANDARD.encode(pair))).as_ref())
    }

    #[test]
    fn token_is_one_login_in_every_form_but_a_password_needs_its_user() {
        let token = "0123456789abcdefghij";
        let bearer = Login::of(ClientCredentials::parse(&format!("Bearer {token}")).as_ref());
        for pair in ["ci:TOKEN", "x-access-token:TOKEN", "TOKEN:", "TOKEN:x-oauth-basic"] {
            assert_eq!(basic(&pair.replace("TOKEN", token)), bearer, "{pair}");
        }
        assert!(!bearer.is_guessable && basic("ann:secret").is_guessable);
        assert_ne!(basic("ann:secret"), basic("bob:secret"));
        assert_ne!(basic(":"), Login::of(None));
    }
}
