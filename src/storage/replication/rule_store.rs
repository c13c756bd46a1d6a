//! A router's copy of the rules that operators store in the database, and the one task that polls
//! for changes. Reads never wait for rules: the previous ones apply while the database is down or
//! the stored ones are invalid.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;
use trued_db::access::secrets::{self, Secret};
use trued_db::policy::routing_rules;
use trued_db::serving::routing::{self, ReadReplica};
use trued_db::{Database, DatabaseError};
use trued_model::id::FileserverId;
use trued_model::rng::Rng;
use trued_model::routing_rules::{Attributes, Reader, RuleSet, Tiers};
use trued_runtime::periodic::Ticker;
use trued_runtime::telemetry::with_causes;

use crate::debug_rules::DebugRules;

/// Interval between polls. A change takes this long to reach a router.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The rules in effect on this router.
#[derive(Debug)]
pub struct RuleStore {
    database: Database,
    routing: RwLock<Arc<Routing>>,
    /// The routing rules last read, valid or not, so that each text is parsed and logged once.
    routing_text: Mutex<String>,
    override_key: OnceLock<[u8; 32]>,
    /// Rules that log, delay or fail reads.
    pub(crate) debug: DebugRules,
}

/// Routing rules with the fileserver attributes that they select on.
#[derive(Debug, Default)]
struct Routing {
    rules: Arc<RuleSet>,
    attributes: BTreeMap<FileserverId, Attributes>,
}

impl RuleStore {
    pub fn new(database: Database) -> Self {
        Self {
            database,
            routing: RwLock::default(),
            routing_text: Mutex::default(),
            override_key: OnceLock::new(),
            debug: DebugRules::default(),
        }
    }

    /// Loads the rules now and then every two seconds, until stopped.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut ticker = Ticker::immediate(&stop);
        while ticker.tick(POLL_INTERVAL).await {
            stop.run_until_cancelled(self.refresh()).await;
        }
    }

    /// Loads each kind of rule once.
    async fn refresh(&self) {
        if let Err(error) = self.refresh_routing().await {
            tracing::debug!(
                error = with_causes(&error),
                "cannot load routing rules; using the previous ones"
            );
        }
        if let Err(error) = self.debug.reload(&self.database).await {
            tracing::debug!(
                error = with_causes(&error),
                "cannot load debug rules; using the previous ones"
            );
        }
    }

    async fn refresh_routing(&self) -> Result<(), DatabaseError> {
        let text = routing_rules::current(&self.database).await?;

        let mut rules = Arc::clone(&self.routing.read().rules);
        if *self.routing_text.lock() != text {
            match RuleSet::parse(&text) {
                Ok(parsed) => {
                    tracing::info!(rules = parsed.len(), "routing rules updated");
                    rules = Arc::new(parsed);
                }
                Err(error) => {
                    tracing::warn!(%error, "invalid routing rules; using the previous ones");
                }
            }
        }

        // Attributes can change while the rules do not, so every poll reads them.
        let attributes = if rules.needs_attributes() {
            routing_rules::attributes(&self.database).await?
        } else {
            BTreeMap::new()
        };

        // The text is stored last, so that the next poll parses it again if a query failed.
        *self.routing.write() = Arc::new(Routing { rules, attributes });
        *self.routing_text.lock() = text;
        Ok(())
    }

    /// Applies the routing rules to `replicas`. Returns `None` if there are no rules.
    pub(crate) fn tiers(
        &self,
        reader: Reader<'_>,
        replicas: &[ReadReplica],
        rng: &Rng,
    ) -> Option<Tiers> {
        let routing = Arc::clone(&self.routing.read());
        if routing.rules.is_empty() {
            return None;
        }
        let sources = routing::sources(replicas, &routing.attributes);
        Some(routing.rules.resolve(reader, &sources, rng))
    }

    /// Returns the key that signs routing overrides, or `None` if none was ever issued. It is read
    /// on first use, so the first override works without waiting for a poll.
    pub(crate) async fn override_key(&self) -> Result<Option<[u8; 32]>, DatabaseError> {
        if let Some(key) = self.override_key.get() {
            return Ok(Some(*key));
        }
        let key = secrets::find(&self.database, Secret::RouteOverride).await?;
        Ok(key.map(|key| *self.override_key.get_or_init(|| key)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::balancer::tests::test_replica;
    use trued_db::scratch::ScratchDatabase;

    #[tokio::test]
    async fn the_previous_rules_stay_if_the_stored_ones_are_invalid_or_unreadable() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database().clone();
        let store = RuleStore::new(db.clone());
        let replicas = [test_replica(1, "r1"), test_replica(2, "r2")];
        let tiers = || store.tiers(Reader { repository: "a", user: "u" }, &replicas, &Rng::new(1));
        for (text, expected) in [
            ("/read => /rack/r1", Some(vec![vec![0], vec![1]])),
            ("", None),
            ("/read => /rack/r2 | /fail", Some(vec![vec![1]])),
            ("/read => /nowhere", Some(vec![vec![1]])),
        ] {
            let sql = "UPDATE fleet_settings SET routing_rules = $1";
            trued_db::testing::query(&db, sql).bind(text).execute().await.unwrap();
            store.refresh().await;
            assert_eq!(tiers(), expected, "{text}");
        }
        db.close().await;
        store.refresh().await;
        assert_eq!(tiers(), Some(vec![vec![1]]));
        scratch.close().await;
    }
}
