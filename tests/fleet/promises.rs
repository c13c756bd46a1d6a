//! What trued promises to its users, and the judge that records each broken promise.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use trued_testkit::secs;

/// How long a repository may fail its clients under `HEALTH_OK`.
pub const MAX_UNREPORTED: Duration = secs(30);
/// After a longer pause between requests, a repository may have worked in the meantime.
const MAX_PAUSE: Duration = secs(10);
/// Fewer failures in a row may be requests that an earlier fault left hanging.
const MIN_FAILURES: usize = 3;

/// To add a promise, name it here and [report](Judge::report) where it is broken. `sabotage` is the
/// place to show that its check works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promise {
    /// Nothing acknowledged is lost, and no read is stale. A squash outlives its head branch.
    NothingLost,
    /// A request that is documented to work does, when no fault is active.
    RequestsWork,
    /// If a repository keeps failing its clients for [`MAX_UNREPORTED`], other than by a deliberate
    /// refusal, status is not `HEALTH_OK`. Nor is it while a leftover waits for a person.
    HealthIsTrue,
    /// The history shows a fileserver's outage, with about its real duration.
    HistoryIsTrue,
    /// After the faults stop, the fleet converges unaided.
    Converges,
    /// No replica is created where a strict rule forbids it, and no operator can change that.
    StrictRulesHold,
    /// An owner is refused growth, with the reason, from soon after it exceeds its limit until soon
    /// after it no longer does. Even under faults, the limit refuses nothing else.
    StorageLimitsHold,
    /// Reads soon avoid the only replica that fails them.
    GoodReplicaServes,
    /// The memory and file descriptors of an idle process stop growing.
    NothingLeaks,
}

/// Consecutive observations with the same result.
#[derive(Clone, Copy)]
struct Streak {
    first: Instant,
    last: Instant,
    count: usize,
}

impl Streak {
    fn extended(earlier: Option<Self>, at: Instant) -> Self {
        let earlier = earlier.unwrap_or(Self { first: at, last: at, count: 0 });
        Self { first: earlier.first, last: at, count: earlier.count + 1 }
    }
}

/// Compares the failures that clients see with the health that the fleet reports.
#[derive(Default)]
struct Outages {
    health_ok: Option<Streak>,
    /// By repository and kind of request, so that working listings do not hide failing clones.
    failures: BTreeMap<String, Streak>,
}

impl Outages {
    fn record_health(&mut self, is_ok: bool, at: Instant) {
        self.health_ok = is_ok.then(|| Streak::extended(self.health_ok, at));
    }

    /// Returns whether status should have reported this failure.
    fn record_failure(
        &mut self,
        key: &str,
        started: Instant,
        at: Instant,
        limit: Duration,
    ) -> bool {
        let earlier = self.failures.remove(key).filter(|streak| started < streak.last + MAX_PAUSE);
        let failures = Streak::extended(earlier, at);
        self.failures.insert(key.to_owned(), failures);
        let due = failures.first + limit;
        // A moment of health between two faults is no false report.
        let is_denied =
            self.health_ok.is_some_and(|ok| ok.last >= due && ok.last >= ok.first + limit / 3);
        is_denied && started >= due && failures.count >= MIN_FAILURES
    }
}

/// Collects the violations of a run.
pub struct Judge {
    max_unreported: Duration,
    outages: Mutex<Outages>,
    violations: Mutex<Vec<(Promise, String)>>,
}

impl Judge {
    pub fn new(max_unreported: Duration) -> Self {
        Self { max_unreported, outages: Mutex::default(), violations: Mutex::default() }
    }

    /// Records and immediately prints a violation, ignoring duplicates.
    pub fn report(&self, promise: Promise, message: String) {
        let violation = (promise, message);
        let mut violations = self.violations.lock().unwrap();
        if !violations.contains(&violation) {
            let now = trued_runtime::clock::now().as_millis();
            eprintln!("VIOLATION of {promise:?} at {now}: {}", violation.1);
            violations.push(violation);
        }
    }

    pub fn violations(&self) -> Vec<(Promise, String)> {
        self.violations.lock().unwrap().clone()
    }

    pub fn record_health(&self, is_ok: bool, asked_at: Instant) {
        self.outages.lock().unwrap().record_health(is_ok, asked_at);
    }

    /// Records that a request was served or deliberately refused.
    pub fn record_answer(&self, request: &str) {
        self.outages.lock().unwrap().failures.remove(request);
    }

    pub fn record_failure(&self, request: &str, started: Instant, reason: &str) {
        let limit = self.max_unreported;
        let mut outages = self.outages.lock().unwrap();
        if outages.record_failure(request, started, Instant::now(), limit) {
            outages.failures.remove(request);
            let message = format!("{request} failed for {limit:?} under HEALTH_OK: {reason}");
            self.report(Promise::HealthIsTrue, message);
        }
    }
}

#[test]
fn only_lasting_failures_contradict_health_ok() {
    let start = Instant::now();
    let first_violation = |fails: fn(u64) -> bool, is_ok: fn(u64) -> bool| {
        let mut outages = Outages::default();
        (0..100).find(|second| {
            let at = start + secs(*second);
            outages.record_health(is_ok(*second), at);
            fails(*second) && outages.record_failure("clone", at, at, MAX_UNREPORTED)
        })
    };
    assert_eq!(first_violation(|_| true, |_| true), Some(30));
    assert_eq!(first_violation(|_| true, |second| second >= 50), Some(60), "a warning ended early");
    assert_eq!(first_violation(|_| true, |second| second < 30), None, "reported in time");
    assert_eq!(first_violation(|second| second < 30, |_| true), None, "repaired in time");
    assert_eq!(first_violation(|second| second % 20 == 0, |_| true), None, "separate failures");
}
