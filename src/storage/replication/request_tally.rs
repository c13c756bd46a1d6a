//! Counts how a router's requests end, and decides from that whether it is failing its clients.
//!
//! Only served and failed requests take part in the decision. A client can cause any number of
//! refusals, so these must neither raise a warning nor dilute one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use trued_model::id::RepositoryId;
use trued_model::request_counts::{RequestCounts, RequestKind, RequestOutcome};

/// The period in which failures count, and the resolution of its totals.
const WINDOW: Duration = Duration::from_mins(10);
const SLOT: Duration = Duration::from_secs(10);
/// A crash of one fileserver may break this many transfers, less one, without a warning.
const MIN_FAILURES: usize = 5;
/// More than one failure in this many requests of a kind is too many.
const TOLERATED_ONE_IN: u64 = 50;
/// A failure stops counting once this many requests of its kind have been served after it. Earlier
/// requests excuse nothing, or a busy period would hide the outage that follows it.
const EXCUSED_AFTER: u64 = (MIN_FAILURES as u64 - 1) * (TOLERATED_ONE_IN - 1);
/// One repository is failing once its failures span this long, which a failover does not, with no
/// gap as long as the second value.
const FAILING_AFTER: Duration = Duration::from_secs(15);
const RECOVERED_AFTER: Duration = Duration::from_secs(30);
const MAX_REPOSITORIES: usize = 10_000;
/// How long a report outlasts its last failure. It must reach alerts and webhooks.
const REPORTED_FOR: Duration = Duration::from_mins(2);
/// The same while no request has been served since, so that nothing shows a recovery.
const REPORTED_WHILE_IDLE: Duration = Duration::from_mins(9);

/// What a request was for and why it ended, as far as its counter knows.
#[derive(Debug, Clone, Copy, Default)]
pub struct Circumstances<'a> {
    pub repository: Option<RepositoryId>,
    /// The message for the client.
    pub cause: &'a str,
}

impl<'a> Circumstances<'a> {
    pub const fn new(repository: RepositoryId, cause: &'a str) -> Self {
        Self { repository: Some(repository), cause }
    }

    pub const fn because(cause: &'a str) -> Self {
        Self { repository: None, cause }
    }
}

/// Evidence that the router is failing its clients, as of the last failure that showed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailureReport {
    pub kind: RequestKind,
    /// Requests of that kind in the ten minutes before.
    pub failed: u64,
    pub served: u64,
    pub repository: Option<RepositoryId>,
    pub cause: String,
    at: Instant,
}

/// The requests of one kind that ended within one [`SLOT`].
#[derive(Debug)]
struct Slot {
    start: Instant,
    served: u64,
    failed: u64,
}

#[derive(Debug, Default)]
struct Series {
    /// Not yet stored for the charts.
    counts: RequestCounts,
    /// Oldest first.
    slots: VecDeque<Slot>,
    /// Requests served since the router started.
    served: u64,
    /// The time of each of the last [`MIN_FAILURES`] failures, and `served` at that time.
    failures: VecDeque<(Instant, u64)>,
}

impl Series {
    fn add(&mut self, has_failed: bool, now: Instant) {
        if self.slots.back().is_none_or(|slot| now - slot.start >= SLOT) {
            self.slots.retain(|slot| now - slot.start < WINDOW + SLOT);
            self.slots.push_back(Slot { start: now, served: 0, failed: 0 });
        }
        if let Some(slot) = self.slots.back_mut() {
            *if has_failed { &mut slot.failed } else { &mut slot.served } += 1;
        }
        if has_failed {
            self.failures.truncate(MIN_FAILURES - 1);
            self.failures.push_front((now, self.served));
        } else {
            self.served += 1;
        }
    }

    fn unexcused_failures(&self, now: Instant) -> usize {
        let counts = |(at, served): &&(Instant, u64)| {
            now - *at <= WINDOW && self.served - served < EXCUSED_AFTER
        };
        self.failures.iter().filter(counts).count()
    }
}

#[derive(Debug, Default)]
struct State {
    reads: Series,
    pushes: Series,
    has_last_failed: bool,
    /// The first and the last failure of each repository.
    repositories: BTreeMap<RepositoryId, (Instant, Instant)>,
    report: Option<FailureReport>,
}

impl State {
    const fn series(&mut self, kind: RequestKind) -> &mut Series {
        match kind {
            RequestKind::Read => &mut self.reads,
            RequestKind::Push => &mut self.pushes,
        }
    }

    fn add(&mut self, kind: RequestKind, has_failed: bool) {
        self.series(kind).add(has_failed, Instant::now());
        self.has_last_failed = has_failed;
    }

    /// Renews the report if the failure that was just added is one too many.
    fn judge(&mut self, kind: RequestKind, circumstances: Circumstances<'_>) {
        let Circumstances { repository, cause } = circumstances;
        let at = Instant::now();
        let unexcused = self.reads.unexcused_failures(at) + self.pushes.unexcused_failures(at);
        let is_lasting = repository.is_some_and(|id| self.keeps_failing(id, at));
        if unexcused >= MIN_FAILURES || is_lasting {
            let slots = &self.series(kind).slots;
            let failed = slots.iter().map(|slot| slot.failed).sum();
            let served = slots.iter().map(|slot| slot.served).sum();
            let cause = cause.to_owned();
            self.report = Some(FailureReport { kind, failed, served, repository, cause, at });
        }
    }

    /// Notices a repository whose failures the traffic of all others would hide.
    fn keeps_failing(&mut self, id: RepositoryId, now: Instant) -> bool {
        let earlier = self.repositories.remove(&id);
        let earlier = earlier.filter(|(_, last)| now - *last < RECOVERED_AFTER);
        let first = earlier.map_or(now, |(first, _)| first);
        if self.repositories.len() < MAX_REPOSITORIES {
            self.repositories.insert(id, (first, now));
        }
        now - first >= FAILING_AFTER
    }
}

/// One router's reads and pushes. Clones share their counts.
#[derive(Debug, Clone, Default)]
pub struct RequestTally(Arc<Mutex<State>>);

impl RequestTally {
    pub fn count(
        &self,
        kind: RequestKind,
        outcome: RequestOutcome,
        circumstances: Circumstances<'_>,
    ) {
        use RequestOutcome::{
            Abandoned, Aborted, Broken, Committed, Overloaded, Refused, Served, Unavailable,
            Unknown,
        };

        let mut state = self.0.lock();
        state.series(kind).counts.requests += 1;
        match outcome {
            Served | Committed => state.add(kind, false),
            // A client can cause any number of these.
            Refused | Overloaded | Abandoned => {}
            Unavailable | Broken | Aborted | Unknown => {
                state.series(kind).counts.failed += 1;
                state.add(kind, true);
                state.judge(kind, circumstances);
            }
        }
    }

    /// Counts a served request that the charts omit, such as an LFS transfer.
    pub fn count_uncharted(&self, kind: RequestKind) {
        self.0.lock().add(kind, false);
    }

    pub fn add_latency(&self, kind: RequestKind, latency: Duration) {
        self.0.lock().series(kind).counts.add_latency(latency);
    }

    /// Returns the counts since the last call.
    pub fn take(&self, kind: RequestKind) -> RequestCounts {
        std::mem::take(&mut self.0.lock().series(kind).counts)
    }

    /// Returns the report, if the router is failing. Forgets the repositories that have recovered.
    pub fn failure_report(&self) -> Option<FailureReport> {
        let mut state = self.0.lock();
        state.repositories.retain(|_, (_, last)| last.elapsed() < RECOVERED_AFTER);
        let lifetime = if state.has_last_failed { REPORTED_WHILE_IDLE } else { REPORTED_FOR };
        state.report.take_if(|report| report.at.elapsed() >= lifetime);
        state.report.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use RequestKind::{Push, Read};
    use tokio::time::advance;
    use trued_testkit::rng::TestRng;

    fn serve(tally: &RequestTally, count: usize) {
        for _ in 0..count {
            tally.count(Read, RequestOutcome::Served, Circumstances::default());
        }
    }

    fn fail(tally: &RequestTally, kind: RequestKind, id: i64) {
        tally.count(
            kind,
            RequestOutcome::Unavailable,
            Circumstances::new(RepositoryId(id), "no route"),
        );
    }

    #[tokio::test(start_paused = true)]
    async fn five_failures_in_a_row_are_reported_whatever_surrounds_them() {
        for seed in 0..200 {
            let mut rng = TestRng::new(seed);
            let tally = RequestTally::default();
            serve(&tally, rng.index(5_000));
            for id in 1..=5 {
                assert_eq!(tally.failure_report(), None, "seed {seed}");
                advance(Duration::from_secs(rng.below(30))).await;
                serve(&tally, rng.index(4));
                for _ in 0..rng.index(100) {
                    tally.count(Read, RequestOutcome::Refused, Circumstances::default());
                }
                fail(&tally, [Read, Push][rng.index(2)], id);
            }
            serve(&tally, rng.index(5_000));
            advance(Duration::from_mins(1)).await;
            assert_eq!(tally.failure_report().unwrap().cause, "no route", "seed {seed}");
            advance(Duration::from_mins(8)).await;
            assert_eq!(tally.failure_report(), None, "seed {seed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn scattered_failures_are_reported_above_two_percent_of_their_kind() {
        for (kind, between, is_reported) in [(Read, 48, true), (Read, 49, false), (Push, 999, true)]
        {
            let tally = RequestTally::default();
            for id in 1..=5 {
                advance(Duration::from_mins(2)).await;
                serve(&tally, between);
                fail(&tally, kind, id);
            }
            assert_eq!(tally.failure_report().is_some(), is_reported, "{kind} {between}");
        }
    }

    /// A router that still reaches one fileserver serves some clones, of four requests each.
    #[tokio::test(start_paused = true)]
    async fn partial_outage_is_reported_however_much_was_served_before() {
        for seed in 0..200 {
            let mut rng = TestRng::new(seed);
            let tally = RequestTally::default();
            serve(&tally, 1_000 + rng.index(5_000));
            let random = [0; 5].map(|_| rng.index(12));
            let served_clones = if seed == 0 { [0, 3, 6, 0, 3] } else { random };
            for (id, clones) in (1..).zip(served_clones) {
                assert_eq!(tally.failure_report(), None, "seed {seed}");
                advance(Duration::from_secs(10)).await;
                serve(&tally, 4 * clones);
                fail(&tally, Read, id);
            }
            assert!(tally.failure_report().is_some(), "seed {seed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rare_failures_and_refusals_are_not_reported() {
        let tally = RequestTally::default();
        for _ in 0..20 {
            advance(Duration::from_mins(3)).await;
            fail(&tally, Read, 1);
            for outcome in
                [RequestOutcome::Refused, RequestOutcome::Overloaded, RequestOutcome::Abandoned]
            {
                tally.count(Read, outcome, Circumstances::new(RepositoryId(1), "no"));
            }
            assert_eq!(tally.failure_report(), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_repository_that_keeps_failing_is_reported_on_a_busy_router() {
        let tally = RequestTally::default();
        for _ in 0..2 {
            assert_eq!(tally.failure_report(), None);
            fail(&tally, Read, 7);
            serve(&tally, 1_000);
            advance(FAILING_AFTER).await;
        }
        assert_eq!(tally.failure_report().unwrap().repository, Some(RepositoryId(7)));
        advance(REPORTED_FOR).await;
        assert_eq!(tally.failure_report(), None);
    }
}
