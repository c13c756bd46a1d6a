//! Records every acknowledged, rejected and in-doubt update, and derives which read results are
//! valid.
//!
//! A single-writer ref is a register: after an acknowledged update, no older value may be read. A
//! multi-writer ref is a chain: each acknowledged update builds on the previous one, in real-time
//! order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// A ref's commit ID, or `None` if the ref does not exist.
pub type RefValue = Option<String>;

/// Result of a push according to Git's report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PushOutcome {
    Acknowledged,
    Rejected,
    /// There was no report, or it said the outcome is unknown. The push may have been committed.
    Unknown,
}

/// A ref, or a name, with one writer at a time.
#[derive(Debug)]
pub struct Register {
    /// Acknowledged values in order.
    acknowledged: Vec<RefValue>,
    /// Updates with an unknown outcome, as (old, new).
    in_doubt: Vec<(RefValue, RefValue)>,
}

impl Register {
    pub fn new(initial: RefValue) -> Self {
        Self { acknowledged: vec![initial], in_doubt: Vec::new() }
    }

    pub fn record(&mut self, outcome: PushOutcome, change: (RefValue, RefValue)) {
        match outcome {
            PushOutcome::Acknowledged => self.acknowledged.push(change.1),
            PushOutcome::Unknown => self.in_doubt.push(change),
            PushOutcome::Rejected => {}
        }
    }

    /// Valid current values: the last acknowledged one, and any reachable from it through in-doubt
    /// updates.
    pub fn allowed_values(&self) -> BTreeSet<RefValue> {
        self.reachable_from([self.acknowledged.last().cloned().flatten()].into())
    }

    fn reachable_from(&self, mut from: BTreeSet<RefValue>) -> BTreeSet<RefValue> {
        loop {
            let more: Vec<RefValue> = self
                .in_doubt
                .iter()
                .filter(|(old, new)| from.contains(old) && !from.contains(new))
                .map(|(_, new)| new.clone())
                .collect();
            if more.is_empty() {
                return from;
            }
            from.extend(more);
        }
    }
}

/// One update of a multi-writer ref.
#[derive(Debug, Clone)]
pub struct ChainUpdate {
    pub old: RefValue,
    pub new: String,
    pub started: Instant,
    pub finished: Instant,
    pub outcome: PushOutcome,
    #[expect(dead_code, reason = "shown in violations")]
    pub router: usize,
}

/// One read of a multi-writer ref.
#[derive(Debug, Clone)]
pub struct ObservedRead {
    pub value: RefValue,
    pub started: Instant,
    #[expect(dead_code, reason = "shown in violations")]
    pub origin: String,
}

/// Returns the updates leading to `last`, oldest first, and the starting value if no client pushed
/// it. Every commit is unique, so the path is unambiguous.
fn path_to<'a>(links: &'a [ChainUpdate], last: &RefValue) -> (Vec<&'a ChainUpdate>, RefValue) {
    let by_new: BTreeMap<&str, &'a ChainUpdate> =
        links.iter().map(|link| (link.new.as_str(), link)).collect();
    let mut path: Vec<&'a ChainUpdate> = Vec::new();
    let mut at = last.clone();
    while let Some(value) = &at {
        let Some(link) = by_new.get(value.as_str()).filter(|_| path.len() < links.len()) else {
            break;
        };
        path.push(*link);
        at.clone_from(&link.old);
    }
    path.reverse();
    (path, at)
}

/// Reports reads that started after a push was acknowledged but returned an earlier value.
pub fn find_stale_reads(
    links: &[ChainUpdate],
    last: &RefValue,
    observed: &[ObservedRead],
) -> Vec<String> {
    let (path, _) = path_to(links, last);
    let positions: BTreeMap<&str, usize> =
        path.iter().enumerate().map(|(position, link)| (link.new.as_str(), position + 1)).collect();
    let is_stale = |read: &&ObservedRead| {
        let newest = path.iter().rposition(|link| {
            link.outcome == PushOutcome::Acknowledged && link.finished <= read.started
        });
        let newest = newest.map_or(0, |position| position + 1);
        match &read.value {
            None => newest > 0,
            // Values that are not in the final chain carry no guarantee.
            Some(value) => positions.get(value.as_str()).is_some_and(|position| *position < newest),
        }
    };
    observed.iter().filter(is_stale).map(|read| format!("stale read: {read:?}")).collect()
}

/// Lists the consistency violations in the chain that ends at `last`.
pub fn check_chain(links: &[ChainUpdate], last: &RefValue) -> Vec<String> {
    let (path, unknown_base) = path_to(links, last);
    let mut violations: Vec<String> =
        unknown_base.iter().map(|value| format!("no client pushed {value}")).collect();
    let committed: BTreeSet<&str> = path.iter().map(|link| link.new.as_str()).collect();
    let missing = |link: &&ChainUpdate| {
        link.outcome == PushOutcome::Acknowledged && !committed.contains(link.new.as_str())
    };
    violations.extend(links.iter().filter(missing).map(|link| format!("lost: {link:?}")));
    let rejected = path.iter().filter(|link| link.outcome == PushOutcome::Rejected);
    violations.extend(rejected.map(|link| format!("rejected but committed: {link:?}")));
    let mut latest: Option<Instant> = None;
    for link in path {
        if link.outcome == PushOutcome::Acknowledged
            && latest.is_some_and(|started| started > link.finished)
        {
            violations.push(format!("acknowledged before its predecessor started: {link:?}"));
        }
        latest = latest.max(Some(link.started));
    }
    violations
}

#[test]
fn detects_lost_reordered_and_rejected_updates() {
    let value = |name: &str| Some(name.to_owned());
    let mut register = Register::new(None);
    register.record(PushOutcome::Acknowledged, (None, value("a")));
    register.record(PushOutcome::Acknowledged, (value("a"), value("b")));
    register.record(PushOutcome::Rejected, (value("b"), value("c")));
    register.record(PushOutcome::Unknown, (value("b"), value("d")));
    assert_eq!(register.allowed_values(), [value("b"), value("d")].into());

    let now = Instant::now();
    let link = |old: RefValue, new: &str, started: u64, outcome: PushOutcome| ChainUpdate {
        old,
        new: new.to_owned(),
        started: now + trued_testkit::secs(started),
        finished: now + trued_testkit::secs(started + 1),
        outcome,
        router: 0,
    };
    let first = link(None, "a", 0, PushOutcome::Acknowledged);
    let second = link(value("a"), "b", 2, PushOutcome::Acknowledged);
    let concurrent = link(value("a"), "c", 2, PushOutcome::Acknowledged);
    assert!(check_chain(&[first.clone(), second.clone()], &value("b")).is_empty());
    assert!(check_chain(&[first.clone(), second.clone()], &value("a"))[0].starts_with("lost"));
    assert!(
        check_chain(&[first.clone(), second.clone(), concurrent], &value("b"))[0]
            .starts_with("lost")
    );
    let late = link(None, "a", 9, PushOutcome::Acknowledged);
    assert!(check_chain(&[late, second], &value("b"))[0].starts_with("acknowledged before"));
    let rejected = link(value("a"), "b", 2, PushOutcome::Rejected);
    assert!(check_chain(&[first, rejected], &value("b"))[0].starts_with("rejected"));
}

#[test]
fn detects_stale_reads() {
    let value = |name: &str| Some(name.to_owned());
    let now = Instant::now();
    let at = |seconds: u64| now + trued_testkit::secs(seconds);
    let link = |old: RefValue, new: &str, started: u64, outcome: PushOutcome| ChainUpdate {
        old,
        new: new.to_owned(),
        started: at(started),
        finished: at(started + 1),
        outcome,
        router: 0,
    };
    let links = [
        link(None, "a", 0, PushOutcome::Acknowledged),
        link(value("a"), "b", 2, PushOutcome::Acknowledged),
        link(value("b"), "c", 4, PushOutcome::Unknown),
    ];
    let is_stale = |shown: RefValue, started: u64| {
        let observed = [ObservedRead { value: shown, started: at(started), origin: String::new() }];
        !find_stale_reads(&links, &value("c"), &observed).is_empty()
    };
    assert!(!is_stale(None, 0) && is_stale(None, 1));
    assert!(!is_stale(value("a"), 2) && is_stale(value("a"), 3));
    assert!(!is_stale(value("b"), 9) && !is_stale(value("c"), 9), "c was never acknowledged");
}
