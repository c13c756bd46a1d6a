//! What clients know: every change that was acknowledged, refused, or left open, and which answers that allows.
//!
//! A reference that one client alone writes is a register: after an acknowledged change nothing older may be read. A
//! reference that all write is a chain: each acknowledged change builds on the one before it, and time runs along it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// What a reference names: a commit, or nothing.
pub type Value = Option<String>;

/// How a push ended, in the words of git's report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    Acknowledged,
    Refused,
    /// No report, or one that says so: it stands or it does not.
    Unknown,
}

/// A reference with one writer.
#[derive(Debug, Default)]
pub struct Register {
    /// Every acknowledged value in order, with the router that said so.
    acknowledged: Vec<(Value, usize)>,
    /// Changes of which nobody knows: from, to.
    open: Vec<(Value, Value)>,
}

impl Register {
    pub fn ends(&mut self, ended: Ended, change: (Value, Value), router: usize) {
        match ended {
            Ended::Acknowledged => self.acknowledged.push((change.1, router)),
            Ended::Unknown => self.open.push(change),
            Ended::Refused => {}
        }
    }

    /// What it may be now: the last acknowledged value, and what open changes make of it.
    pub fn possible(&self) -> BTreeSet<Value> {
        self.reached([self.acknowledged.last().and_then(|(value, _)| value.clone())].into())
    }

    /// What a router may say that goes by old rows: nothing older than what it acknowledged itself.
    pub fn possible_at(&self, router: usize) -> BTreeSet<Value> {
        let since = self.acknowledged.iter().rposition(|(_, by)| *by == router);
        let mut seen: BTreeSet<Value> =
            self.acknowledged[since.unwrap_or(0)..].iter().map(|(value, _)| value.clone()).collect();
        if since.is_none() {
            seen.insert(None);
        }
        self.reached(seen)
    }

    fn reached(&self, mut from: BTreeSet<Value>) -> BTreeSet<Value> {
        loop {
            let more: Vec<Value> = self
                .open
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

/// One change of a reference that everybody writes.
#[derive(Debug, Clone)]
pub struct Link {
    pub old: Value,
    pub new: String,
    pub began: Instant,
    pub ended: Instant,
    pub how: Ended,
    pub router: usize,
}

/// What a router showed of such a reference.
#[derive(Debug, Clone)]
pub struct Seen {
    pub value: Value,
    pub began: Instant,
    pub router: usize,
}

/// The changes that lead to a value, the first one first; and where they come from, if nobody pushed that. Every commit
/// among them is new, so there is one way back.
fn way_to<'a>(links: &'a [Link], last: &Value) -> (Vec<&'a Link>, Value) {
    let by_new: BTreeMap<&str, &'a Link> = links.iter().map(|link| (link.new.as_str(), link)).collect();
    let (mut way, mut at): (Vec<&'a Link>, Value) = (Vec::new(), last.clone());
    while let Some(value) = &at {
        let Some(link) = by_new.get(value.as_str()).filter(|_| way.len() < links.len()) else { break };
        way.push(*link);
        at.clone_from(&link.old);
    }
    way.reverse();
    (way, at)
}

/// Reads that began when a push had been acknowledged, and show what was before it. Where routers may go by old rows, only
/// what the same one acknowledged counts.
pub fn old_reads(links: &[Link], last: &Value, seen: &[Seen], stale_reads: bool) -> Vec<String> {
    let (way, _) = way_to(links, last);
    let places: BTreeMap<&str, usize> =
        way.iter().enumerate().map(|(place, link)| (link.new.as_str(), place + 1)).collect();
    let is_old = |read: &&Seen| {
        let newest = way.iter().rposition(|link| {
            let counts = !stale_reads || link.router == read.router;
            link.how == Ended::Acknowledged && link.ended <= read.began && counts
        });
        let newest = newest.map_or(0, |place| place + 1);
        match &read.value {
            None => newest > 0,
            // What never came to stand is nobody's promise.
            Some(value) => places.get(value.as_str()).is_some_and(|place| *place < newest),
        }
    };
    seen.iter().filter(is_old).map(|read| format!("an old state was read: {read:?}")).collect()
}

/// What is wrong with a chain that ends in a value; empty: nothing.
pub fn faults_of_chain(links: &[Link], last: &Value) -> Vec<String> {
    let (way, stranger) = way_to(links, last);
    let mut wrong: Vec<String> =
        stranger.iter().map(|value| format!("{value} was pushed by nobody")).collect();
    let stands: BTreeSet<&str> = way.iter().map(|link| link.new.as_str()).collect();
    let missing = |link: &&Link| link.how == Ended::Acknowledged && !stands.contains(link.new.as_str());
    wrong.extend(links.iter().filter(missing).map(|link| format!("lost: {link:?}")));
    let refused = way.iter().filter(|link| link.how == Ended::Refused);
    wrong.extend(refused.map(|link| format!("refused, and it stands: {link:?}")));
    let mut latest: Option<Instant> = None;
    for link in way {
        if link.how == Ended::Acknowledged && latest.is_some_and(|began| began > link.ended) {
            wrong.push(format!("acknowledged before the one that it builds on began: {link:?}"));
        }
        latest = latest.max(Some(link.began));
    }
    wrong
}

#[test]
fn the_ledger_tells_lost_old_and_refused_values_from_allowed_ones() {
    let value = |name: &str| Some(name.to_owned());
    let mut register = Register::default();
    register.ends(Ended::Acknowledged, (None, value("a")), 0);
    register.ends(Ended::Acknowledged, (value("a"), value("b")), 1);
    register.ends(Ended::Refused, (value("b"), value("c")), 1);
    register.ends(Ended::Unknown, (value("b"), value("d")), 1);
    assert_eq!(register.possible(), [value("b"), value("d")].into());
    assert_eq!(register.possible_at(0), [value("a"), value("b"), value("d")].into());
    assert_eq!(register.possible_at(1), register.possible());

    let now = Instant::now();
    let link = |old: Value, new: &str, began: u64, how: Ended| Link {
        old,
        new: new.to_owned(),
        began: now + crate::support::secs(began),
        ended: now + crate::support::secs(began + 1),
        how,
        router: 0,
    };
    let (first, second) =
        (link(None, "a", 0, Ended::Acknowledged), link(value("a"), "b", 2, Ended::Acknowledged));
    let beside = link(value("a"), "c", 2, Ended::Acknowledged);
    assert!(faults_of_chain(&[first.clone(), second.clone()], &value("b")).is_empty());
    assert!(faults_of_chain(&[first.clone(), second.clone()], &value("a"))[0].starts_with("lost"));
    assert!(faults_of_chain(&[first.clone(), second.clone(), beside], &value("b"))[0].starts_with("lost"));
    let late = link(None, "a", 9, Ended::Acknowledged);
    assert!(faults_of_chain(&[late, second], &value("b"))[0].starts_with("acknowledged before"));
    let refused = link(value("a"), "b", 2, Ended::Refused);
    assert!(faults_of_chain(&[first, refused], &value("b"))[0].starts_with("refused"));
}

#[test]
fn a_read_is_old_that_shows_less_than_was_acknowledged_before_it_began() {
    let (value, now) = (|name: &str| Some(name.to_owned()), Instant::now());
    let at = |seconds: u64| now + crate::support::secs(seconds);
    let link = |old: Value, new: &str, began: u64, how: Ended| Link {
        old,
        new: new.to_owned(),
        began: at(began),
        ended: at(began + 1),
        how,
        router: 0,
    };
    let links = [
        link(None, "a", 0, Ended::Acknowledged),
        link(value("a"), "b", 2, Ended::Acknowledged),
        link(value("b"), "c", 4, Ended::Unknown),
    ];
    let is_old = |shown: Value, began: u64, router: usize, stale_reads: bool| {
        let seen = [Seen { value: shown, began: at(began), router }];
        !old_reads(&links, &value("c"), &seen, stale_reads).is_empty()
    };
    assert!(!is_old(None, 0, 0, false) && is_old(None, 1, 0, false));
    assert!(!is_old(value("a"), 2, 0, false) && is_old(value("a"), 3, 0, false));
    assert!(!is_old(value("b"), 9, 0, false) && !is_old(value("c"), 9, 0, false), "nobody was told of c");
    assert!(is_old(value("a"), 9, 0, true) && !is_old(value("a"), 9, 1, true), "another router acknowledged");
}
