//! Applies debug rules, which log, delay or fail a share of reads.
//!
//! A rule selects a read once, so a read that it fails without naming a fileserver fails on every
//! replica. Injected delays and failures never count against a fileserver or replica.

use std::time::Duration;

use parking_lot::RwLock;
use tokio::time::Instant;
use trued_db::{Database, DatabaseError};
use trued_model::Timestamp;
use trued_model::debug_rule::{DebugAction, DebugRule, ReadKind};
use trued_model::rng::Rng;

/// A router's copy of the debug rules.
#[derive(Debug, Default)]
pub struct DebugRules {
    /// Each rule with its expiry on the local clock, so that it ends while the database is down.
    rules: RwLock<Vec<(DebugRule, Instant)>>,
}

impl DebugRules {
    /// Replaces the rules with those in the database.
    ///
    /// # Errors
    /// Fails on a database error. The previous rules then apply until they expire.
    pub async fn reload(&self, db: &Database) -> Result<(), DatabaseError> {
        let rules = trued_db::debug_rules::current(db).await?;
        let now = if rules.is_empty() { 0 } else { db.now().await? };
        self.replace(rules, now);
        Ok(())
    }

    /// Replaces the rules. `now` is the database's time.
    fn replace(&self, rules: Vec<DebugRule>, now: Timestamp) {
        let with_expiry = rules.into_iter().filter_map(|rule| {
            let remaining = u64::try_from(rule.expires_at.saturating_sub(now)).ok()?;
            Some((rule, Instant::now().checked_add(Duration::from_millis(remaining))?))
        });
        *self.rules.write() = with_expiry.collect();
    }

    /// Returns the rules that select a read.
    pub(crate) fn select(
        &self,
        repository: &str,
        user: &str,
        kind: ReadKind,
        rng: &Rng,
    ) -> SelectedRules {
        let (rules, now) = (self.rules.read(), Instant::now());
        let selected = rules.iter().filter(|(DebugRule { definition, .. }, expiry)| {
            now < *expiry
                && definition.repository.as_deref().is_none_or(|name| name == repository)
                && definition.user.as_deref().is_none_or(|name| name == user)
                && definition.kind.is_none_or(|wanted| wanted == kind)
                && rng.next() % 100 < u64::from(definition.percent)
        });
        SelectedRules(selected.map(|(rule, _)| rule.clone()).collect())
    }
}

/// The rules that selected one read.
#[derive(Debug)]
pub(crate) struct SelectedRules(Vec<DebugRule>);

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
        for DebugRule { id, definition, .. } in &self.0 {
            if definition.fileserver.as_deref().is_none_or(|name| name == fileserver) {
                let delay_ms = definition.delay_ms.unwrap_or(0).unsigned_abs();
                effect.rules.push(*id);
                effect.delay = effect.delay.max(Duration::from_millis(delay_ms));
                effect.fails |= definition.action == DebugAction::Fail;
            }
        }
        effect
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::debug_rule::DebugRuleDefinition;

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
        let (set_by, reason) = (String::new(), String::new());
        let (rules, rng) = (DebugRules::default(), Rng::new(1));
        rules.replace(vec![DebugRule { id: 1, definition, expires_at: 900, set_by, reason }], 400);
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
