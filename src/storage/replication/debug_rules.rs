//! Applies debug rules, which log, delay or fail a share of reads.
//!
//! A rule selects a read once, so a read that it fails without naming a fileserver fails on every
//! replica. Injected delays and failures never count against a fileserver or replica.

use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;
use trued_db::{Database, DatabaseError};
use trued_model::Timestamp;
use trued_model::debug_rule::{DebugAction, DebugRuleDefinition, ReadKind};
use trued_model::exception::{Effect, Exception, ExceptionKind};
use trued_model::rng::Rng;

/// A router's copy of the debug rules.
#[derive(Debug, Default)]
pub struct DebugRules {
    rules: RwLock<Vec<ActiveRule>>,
}

#[derive(Debug, Clone)]
struct ActiveRule {
    id: i64,
    definition: DebugRuleDefinition,
    /// On the local clock, so that the rule ends while the database is down.
    expiry: Instant,
}

impl DebugRules {
    /// Replaces the rules with those in the database.
    /// After a failure, the previous rules apply until they expire.
    pub async fn reload(&self, db: &Database) -> Result<(), DatabaseError> {
        let rules = trued_db::policy::exceptions::of_kind(db, ExceptionKind::Debug).await?;
        // Without rules the time is unused, so skip its query.
        let now = if rules.is_empty() { Timestamp::EPOCH } else { db.now().await? };
        self.replace(rules, now);
        Ok(())
    }

    /// Replaces the rules. `now` is the database's time.
    fn replace(&self, rules: Vec<Exception>, now: Timestamp) {
        let active = rules.into_iter().filter_map(|exception| {
            let Effect::Debug { rule: definition } = exception.effect else { return None };
            let expiry = Instant::now().checked_add(exception.until?.since(now))?;
            Some(ActiveRule { id: exception.id, definition, expiry })
        });
        *self.rules.write() = active.collect();
    }

    /// Returns the rules that select a read.
    pub(crate) fn select(
        &self,
        repository: &str,
        user: &str,
        kind: ReadKind,
        rng: &Rng,
    ) -> SelectedRules {
        let rules = self.rules.read();
        let now = Instant::now();
        let selected = rules.iter().filter(|active| {
            let definition = &active.definition;
            now < active.expiry
                && definition.repository.as_deref().is_none_or(|name| name == repository)
                && definition.user.as_deref().is_none_or(|name| name == user)
                && definition.kind.is_none_or(|wanted| wanted == kind)
                && rng.next() % 100 < u64::from(definition.percent)
        });
        SelectedRules(selected.cloned().collect())
    }
}

/// The rules that selected one read.
#[derive(Debug)]
pub(crate) struct SelectedRules(Vec<ActiveRule>);

/// The combined effect of debug rules on one request to a fileserver.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct DebugEffect {
    /// IDs of the rules that apply. The request is logged if there are any.
    pub(crate) rules: Vec<i64>,
    /// The longest of the rules' delays.
    pub(crate) delay: Duration,
    /// Whether the request fails after the delay, without being sent.
    pub(crate) fails: bool,
}

impl SelectedRules {
    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the effect on a request to `fileserver`.
    pub(crate) fn effect(&self, fileserver: &str) -> DebugEffect {
        let mut effect = DebugEffect::default();
        for ActiveRule { id, definition, .. } in &self.0 {
            if definition.fileserver.as_deref().is_none_or(|name| name == fileserver) {
                let delay = definition.delay_ms.unwrap_or_default().to_duration();
                effect.rules.push(*id);
                effect.delay = effect.delay.max(delay);
                effect.fails |= definition.action == DebugAction::Fail;
            }
        }
        effect
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_rule_selects_its_share_of_matching_reads_until_it_expires() {
        let definition = DebugRuleDefinition {
            action: DebugAction::Fail,
            delay_ms: None,
            percent: 10,
            repository: Some("a".into()),
            user: Some("ci".into()),
            fileserver: Some("fs-1".into()),
            kind: Some(ReadKind::Fetch),
        };
        let effect = Effect::Debug { rule: definition };
        let author = String::new();
        let reason = String::new();
        let rules = DebugRules::default();
        let rng = Rng::new(1);
        let now = Timestamp::from_millis(400);
        let until = Some(Timestamp::from_millis(900));
        rules.replace(vec![Exception { id: 1, effect, author, reason, since: now, until }], now);
        let failures = |repository: &str, user: &str, kind, fileserver: &str| {
            let fails = || rules.select(repository, user, kind, &rng).effect(fileserver).fails;
            (0..5_000).filter(|_| fails()).count()
        };
        assert!((400..600).contains(&failures("a", "ci", ReadKind::Fetch, "fs-1")));
        assert_eq!(failures("b", "ci", ReadKind::Fetch, "fs-1"), 0);
        assert_eq!(failures("a", "ann", ReadKind::Fetch, "fs-1"), 0);
        assert_eq!(failures("a", "ci", ReadKind::List, "fs-1"), 0);
        assert_eq!(failures("a", "ci", ReadKind::Fetch, "fs-2"), 0);
        tokio::time::advance(Duration::from_millis(500)).await;
        assert_eq!(failures("a", "ci", ReadKind::Fetch, "fs-1"), 0);
    }
}
