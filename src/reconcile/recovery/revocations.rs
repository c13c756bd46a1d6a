//! Keeps the revocations of the database and of every fileserver equal to their union.
//!
//! Each is signed with the recovery key, so a fileserver cannot forge one, and one copy suffices to
//! restore it. A heartbeat only compares the end of the agent's log with its [`Cursor`], and an
//! exchange carries only what follows that. Both sides only add, so no lease is needed.

pub(crate) mod rebuild;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use trued_db::access::revocations::{self, NumberedRevocation};
use trued_db::reconcile::revocation_cursors::{self, Cursor, Exchange};
use trued_db::topology::fileservers;
use trued_db::{Database, DatabaseError};
use trued_model::fleet::Fileserver;
use trued_model::grant::Endpoint;
use trued_model::revocation::Revocation;
use trued_model::wire::{LogPosition, REVOCATIONS_PER_CALL, RevocationExchange, calls, scope};
use trued_rpc::{AgentClient, CallError};
use trued_runtime::recovery_key::{Purpose, RecoveryKeys, SignError, Unauthentic};
use trued_runtime::telemetry::with_causes;

/// How long an API request waits for one agent.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Ends an exchange with an agent whose log seems endless. The next one continues at the cursor.
const EXCHANGE_TIMEOUT: Duration = Duration::from_mins(5);
/// Limits the memory for the bodies of requests and responses.
const MAX_CONCURRENT_CALLS: usize = 128;
/// Exceeds the recovery keys that a fleet has lost, and bounds a cursor against invented ones.
const MAX_UNKNOWN_KEYS: usize = 32;

#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Sign(#[from] SignError),
    #[error("the agent does not keep its log of revocations")]
    UnstableLog,
    #[error("the database went back during the exchange")]
    DatabaseWentBack,
    #[error("timed out")]
    TimedOut,
}

/// When an exchange is complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// The database has the agent's revocations. None are sent.
    Collected,
    /// Also, the agent has those of the database up to this number.
    Stored(i64),
}

#[derive(Clone)]
pub struct RevocationDistributor {
    pub database: Database,
    pub agents: AgentClient,
    pub keys: RecoveryKeys,
}

impl RevocationDistributor {
    /// Sends the revocations to every fileserver. Returns the names of those that still lack any.
    pub async fn deliver(&self) -> trued_db::Result<Vec<String>> {
        let target = Target::Stored(revocations::last_number(&self.database).await?);
        let active = fileservers::active(&self.database).await?;
        let agents: Vec<_> = active.iter().map(Fileserver::endpoint).collect();
        let failures = self.exchange_with_all(&agents, target, DELIVERY_TIMEOUT).await;
        Ok(failures.into_keys().collect())
    }

    /// Applies the revocations on these fileservers that the database lacks. Skips those that do
    /// not respond, which a controller reads once they do.
    pub async fn collect(&self, agents: &[Endpoint]) -> trued_db::Result<()> {
        for (name, error) in
            self.exchange_with_all(agents, Target::Collected, EXCHANGE_TIMEOUT).await
        {
            if let ExchangeError::Database(error) = error {
                return Err(error);
            }
            tracing::debug!(
                fileserver.name = name,
                error = with_causes(&error),
                "cannot read revocations"
            );
        }
        Ok(())
    }

    /// Like [`Self::collect`], for an agent that has reported the `end` of its log.
    pub async fn collect_through(
        &self,
        agent: &Endpoint,
        end: LogPosition,
    ) -> Result<(), ExchangeError> {
        if self.resume(revocation_cursors::find(&self.database, &agent.name).await?).read == end {
            return Ok(());
        }
        self.exchange(agent, Target::Collected).await
    }

    /// Returns whether the database and the `end` of an agent's log need an exchange.
    pub fn is_due(&self, cursor: Cursor, end: LogPosition, last_number: i64) -> bool {
        let cursor = self.resume(cursor);
        cursor.read != end || (self.can_sign() && cursor.sent < last_number)
    }

    /// Exchanges revocations with one agent, until it has those up to `last_number`.
    pub async fn synchronize(
        &self,
        agent: &Endpoint,
        last_number: i64,
    ) -> Result<(), ExchangeError> {
        let target = if self.can_sign() { Target::Stored(last_number) } else { Target::Collected };
        self.exchange_within(agent, target, EXCHANGE_TIMEOUT).await
    }

    /// A health code reports a missing key.
    fn can_sign(&self) -> bool {
        self.keys.signing_key().is_ok()
    }

    async fn exchange_with_all(
        &self,
        agents: &[Endpoint],
        target: Target,
        timeout: Duration,
    ) -> BTreeMap<String, ExchangeError> {
        let mut exchanges = Vec::new();
        for agent in agents {
            exchanges.push(async move {
                let error = self.exchange_within(agent, target, timeout).await.err()?;
                Some((agent.name.clone(), error))
            });
        }
        let results = futures::stream::iter(exchanges).buffer_unordered(MAX_CONCURRENT_CALLS);
        results.collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    async fn exchange_within(
        &self,
        agent: &Endpoint,
        target: Target,
        timeout: Duration,
    ) -> Result<(), ExchangeError> {
        let result = tokio::time::timeout(timeout, self.exchange(agent, target)).await;
        result.unwrap_or(Err(ExchangeError::TimedOut))
    }

    async fn exchange(&self, agent: &Endpoint, target: Target) -> Result<(), ExchangeError> {
        let db = &self.database;
        let mut restarts = 0;
        loop {
            let before = revocation_cursors::find(db, &agent.name).await?;
            let mut cursor = self.resume(before.clone());
            let sent = match target {
                Target::Collected => Vec::new(),
                Target::Stored(_) => revocations::after(db, cursor.sent).await?,
            };
            let request = RevocationExchange {
                append: self.sign(&sent)?,
                revokes_nothing: sent.iter().all(|row| row.revocation.is_creation()),
                after: cursor.read,
            };
            let call = calls::ExchangeRevocations;
            let page = self.agents.call(call, agent, scope::Fileserver, &request).await?;

            // Concurrent exchanges can each see a replaced log once or twice.
            restarts += u8::from(!page.continues);
            if restarts > 3 || page.entries.len() > REVOCATIONS_PER_CALL {
                return Err(ExchangeError::UnstableLog);
            }
            if !page.continues {
                cursor = self.resume(Cursor::default());
            } else if let Some(last) = sent.last().filter(|_| !page.more) {
                // Only once `read` covers them would the loss of these entries be noticed.
                cursor.sent = last.number;
            }
            cursor.read = page.through;
            let received = self.authenticate(&page.entries, &mut cursor);

            let fileserver = agent.name.as_str();
            let exchange = Exchange {
                fileserver,
                before: &before,
                after: &cursor,
                sent: &sent,
                received: &received,
            };
            let count = revocation_cursors::record(db, exchange).await?;
            if count > 0 {
                tracing::warn!(
                    fileserver.name = fileserver,
                    count,
                    "merged entries of the revocation log that the database had lost"
                );
            }

            let has_sent_all = match target {
                Target::Collected => true,
                Target::Stored(number) if cursor.sent >= number => true,
                Target::Stored(_) if page.continues && sent.is_empty() && !page.more => {
                    return Err(ExchangeError::DatabaseWentBack);
                }
                Target::Stored(_) => false,
            };
            if has_sent_all && !page.more {
                return Ok(());
            }
        }
    }

    /// Rewinds a cursor as far as a change of the recovery keys requires.
    fn resume(&self, mut cursor: Cursor) -> Cursor {
        if cursor.unknown_keys.iter().any(|key| self.keys.contains(key)) {
            cursor = Cursor::default();
        }
        // The previous key may be deleted, so everything is signed again.
        if let Ok(key) = self.keys.signing_key()
            && cursor.signed_with.as_ref() != Some(&key)
        {
            cursor.sent = 0;
            cursor.signed_with = Some(key);
        }
        cursor
    }

    fn sign(&self, rows: &[NumberedRevocation]) -> Result<Vec<String>, SignError> {
        let fleet = self.agents.fleet();
        rows.iter().map(|row| self.keys.sign(Purpose::Revocation, fleet, &row.revocation)).collect()
    }

    /// Returns the authentic entries, and notes the keys that are needed to check others.
    fn authenticate(&self, entries: &[String], cursor: &mut Cursor) -> Vec<Revocation> {
        let mut authentic = Vec::new();
        let fleet = self.agents.fleet();
        for entry in entries {
            match self.keys.open_accepted(Purpose::Revocation, fleet, entry.as_bytes(), false) {
                Ok(Ok(revocation)) => authentic.push(revocation),
                Ok(Err(Unauthentic::UnknownKey(key)))
                    if !cursor.unknown_keys.contains(&key)
                        && cursor.unknown_keys.len() < MAX_UNKNOWN_KEYS =>
                {
                    cursor.unknown_keys.push(key);
                }
                Ok(Err(_)) | Err(_) => {}
            }
        }
        authentic
    }
}
