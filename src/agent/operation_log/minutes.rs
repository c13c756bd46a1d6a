//! Totals of the last few minutes, in bounded memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use tokio::time::Instant;
use trued_model::traffic::{
    Account, Dimension, Operation, OperationRecord, TrafficMinute, TrafficTotals,
};
use trued_model::{DurationMs, Timestamp};

const MINUTE: DurationMs = 60_000;
/// Minutes with traffic that are kept. A longer outage of the controllers leaves a gap.
pub(super) const MAX_MINUTES: usize = 5;
/// Accounts counted per minute and dimension. At the limit, the lighter half is discarded.
pub(super) const MAX_ACCOUNTS: usize = 1_024;
/// Accounts reported per minute and dimension.
pub(super) const REPORTED_ACCOUNTS: usize = 20;

type AccountTotals = BTreeMap<Account, TrafficTotals>;

/// The totals that controllers collect.
#[derive(Debug, Default)]
pub(super) struct RecentMinutes {
    buckets: VecDeque<Bucket>,
    /// Number of records added.
    revision: i64,
}

/// The requests that ended in one minute of the agent's clock.
#[derive(Debug)]
struct Bucket {
    id: i64,
    /// Time of the first record, by the system clock and the monotonic clock.
    opened: (Timestamp, Instant),
    /// Start of the minute by the database's clock. Fixed at the first report, so that all
    /// controllers write the same rows.
    minute: Option<Timestamp>,
    /// The value of [`RecentMinutes::revision`] after the last change.
    revision: i64,
    accounts: BTreeMap<Dimension, AccountTotals>,
    operations: BTreeMap<Operation, TrafficTotals>,
}

impl RecentMinutes {
    /// Adds a request that ended at `now`, by the agent's clock.
    pub(super) fn add(&mut self, record: &OperationRecord, now: Timestamp) {
        if self.buckets.back().is_none_or(|bucket| bucket.opened.0 / MINUTE != now / MINUTE) {
            if self.buckets.len() == MAX_MINUTES {
                self.buckets.pop_front();
            }
            self.buckets.push_back(Bucket {
                // An agent cannot restart within a millisecond.
                id: now,
                opened: (now, Instant::now()),
                minute: None,
                revision: 0,
                accounts: BTreeMap::new(),
                operations: BTreeMap::new(),
            });
        }
        let Some(bucket) = self.buckets.back_mut() else { return };
        self.revision += 1;
        bucket.revision = self.revision;
        bucket.operations.entry(record.operation).or_default().add(record);
        for account in [
            Account::Repository(record.repository),
            Account::User(record.user.clone()),
            Account::Address(record.address),
        ] {
            let accounts = bucket.accounts.entry(account.dimension()).or_default();
            accounts.entry(account).or_default().add(record);
            if accounts.len() >= MAX_ACCOUNTS {
                *accounts = heaviest(accounts, MAX_ACCOUNTS / 2);
            }
        }
    }

    /// Returns the minutes that changed after the first `since` records. `now` is the database's
    /// time.
    pub(super) fn report(&mut self, since: i64, now: Timestamp) -> Vec<TrafficMinute> {
        let changed = self.buckets.iter_mut().filter(|bucket| bucket.revision > since);
        changed.map(|bucket| bucket.report(now)).collect()
    }

    /// Returns the number of accounts in memory.
    #[cfg(test)]
    pub(super) fn account_count(&self) -> usize {
        self.buckets.iter().flat_map(|bucket| bucket.accounts.values()).map(BTreeMap::len).sum()
    }
}

impl Bucket {
    fn report(&mut self, now: Timestamp) -> TrafficMinute {
        let (opened_at, opened) = self.opened;
        let age = DurationMs::try_from(opened.elapsed().as_millis()).unwrap_or(0);
        // Rounding to the nearest minute hides latency and a skew of under 30 seconds.
        let start = now.saturating_sub(age + opened_at % MINUTE);
        let minute = *self.minute.get_or_insert(start.saturating_add(MINUTE / 2) / MINUTE * MINUTE);
        let accounts = self.accounts.values().flat_map(|all| heaviest(all, REPORTED_ACCOUNTS));
        TrafficMinute {
            minute,
            bucket: self.id,
            accounts: accounts.collect(),
            operations: self.operations.clone().into_iter().collect(),
        }
    }
}

/// Selects up to `limit` accounts, taking the next heaviest by CPU time, bytes and requests in
/// turn. Requests count because a client that is being shed has no other cost.
fn heaviest(accounts: &AccountTotals, limit: usize) -> AccountTotals {
    let entries: Vec<_> = accounts.iter().collect();
    let measures: [fn(&TrafficTotals) -> i64; 3] =
        [|totals| totals.cpu_ms, |totals| totals.bytes, |totals| totals.requests];
    let rankings = measures.map(|measure| {
        let mut ranking: Vec<_> = (0..entries.len()).collect();
        ranking.sort_by_key(|index| Reverse(measure(entries[*index].1)));
        ranking
    });
    let mut seen = BTreeSet::new();
    (0..entries.len())
        .flat_map(|rank| rankings.iter().map(move |ranking| ranking[rank]))
        .filter(|index| seen.insert(*index))
        .take(limit)
        .map(|index| (entries[index].0.clone(), *entries[index].1))
        .collect()
}
