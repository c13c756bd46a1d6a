//! Model-checks the routing map: no usable entry lists a replica that lacks an acknowledged push.
//!
//! The model has two replicas, two writers and a router that refills the map. The first writer
//! pushes. The second either pushes or acknowledges the current refs with "Everything up-to-date".
//!
//! Any step may be delayed forever, which covers crashes. Replicas leave and rejoin the readable
//! set at any time. Redis may return any entry that it ever stored. Writers never read the map's
//! setting, so their configuration may differ from the router's. Time is one ideal clock,
//! represented by countdowns.

use std::collections::HashSet;

/// Lease duration in ticks.
const LEASE: u8 = 2;
const PUSHES: usize = 2;
/// Index of the writer that changes nothing, but acknowledges the current version.
const UP_TO_DATE: usize = PUSHES;

/// The production rule, and simpler ones that are unsafe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// Record the lease, then read the route. Commit, then wait for outdated leases.
    Production,
    /// Delete the entry from a reliable Redis instead of waiting.
    DeleteEntry,
    /// Wait a whole lease, but only if this push left a replica behind.
    WaitIfThisPushDropped,
    /// Count the lease from the write to Redis.
    LeaseFromStore,
    /// Read the route, then record the lease.
    RecordAfterRead,
    /// Cache replicas that became readable after the lease was recorded.
    CacheUnrecordedReplicas,
    /// Acknowledge an up-to-date push without waiting for outdated leases.
    UpToDateDoesNotWait,
}

/// A set of replicas, as a bit mask.
type Replicas = usize;

fn members(set: Replicas) -> impl Iterator<Item = usize> {
    (0..2).filter(move |replica| set & (1 << replica) != 0)
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Writer {
    #[default]
    Idle,
    Committed {
        version: u8,
        dropped: bool,
    },
    Waiting {
        version: u8,
        ticks: u8,
    },
    Done,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Fill {
    /// Remaining lifetime of the entry that this fill will store.
    ticks: u8,
    recorded: Option<Replicas>,
    route: Option<Replicas>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct State {
    version: u8,
    acknowledged: u8,
    replica_versions: [u8; 2],
    readable: Replicas,
    /// Remaining ticks of each replica's row in `route_leases`.
    leases: [u8; 2],
    /// For each replica, the remaining ticks of the last entry to expire that lists it.
    entries: [u8; 2],
    writers: [Writer; PUSHES + 1],
    fill: Option<Fill>,
}

impl State {
    fn allows_stale_read(&self) -> bool {
        (0..2).any(|at| self.entries[at] > 0 && self.replica_versions[at] < self.acknowledged)
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn tick(&mut self) {
        let waits = self.writers.iter_mut().filter_map(|writer| match writer {
            Writer::Waiting { ticks, .. } => Some(ticks),
            _ => None,
        });
        let fill = self.fill.iter_mut().map(|fill| &mut fill.ticks);
        for ticks in self.leases.iter_mut().chain(&mut self.entries).chain(waits).chain(fill) {
            *ticks = ticks.saturating_sub(1);
        }
    }

    /// Commits a push on `matching`, and marks the other replicas out of sync.
    fn commit(&mut self, writer: usize, matching: Replicas, rule: Rule) {
        self.version += 1;
        let dropped = rule == Rule::WaitIfThisPushDropped && matching != self.readable;
        self.writers[writer] = Writer::Committed { version: self.version, dropped };
        self.readable = matching;
        for replica in members(matching) {
            self.replica_versions[replica] = self.version;
        }
    }

    fn advance_writer(&mut self, writer: usize, rule: Rule) {
        self.writers[writer] = match self.writers[writer] {
            Writer::Idle if writer == UP_TO_DATE => {
                Writer::Committed { version: self.version, dropped: false }
            }
            Writer::Committed { version, dropped } => {
                let ticks = match rule {
                    Rule::DeleteEntry => {
                        self.entries = [0; 2];
                        0
                    }
                    Rule::WaitIfThisPushDropped => LEASE * u8::from(dropped),
                    Rule::UpToDateDoesNotWait if writer == UP_TO_DATE => 0,
                    _ => members(!self.readable).map(|at| self.leases[at]).max().unwrap_or(0),
                };
                Writer::Waiting { version, ticks }
            }
            Writer::Waiting { version, ticks: 0 } => {
                self.acknowledged = self.acknowledged.max(version);
                Writer::Done
            }
            unchanged => unchanged,
        };
    }

    fn advance_fill(&mut self, rule: Rule) {
        let Some(fill) = self.fill else {
            self.fill = Some(Fill { ticks: LEASE, ..Fill::default() });
            return;
        };
        self.fill = match (fill.recorded, fill.route) {
            (None, None) if rule == Rule::RecordAfterRead => {
                Some(Fill { route: Some(self.readable), ..fill })
            }
            (None, route) => {
                let recorded = route.unwrap_or(self.readable);
                for replica in members(recorded) {
                    self.leases[replica] = LEASE;
                }
                Some(Fill { recorded: Some(recorded), ..fill })
            }
            (Some(recorded), None) => {
                let is_covered = self.readable & !recorded == 0;
                let route = Some(self.readable);
                let read = Fill { recorded: route, route, ..fill };
                (is_covered || rule == Rule::CacheUnrecordedReplicas).then_some(read)
            }
            (Some(_), Some(route)) => {
                let ticks = if rule == Rule::LeaseFromStore { LEASE } else { fill.ticks };
                for replica in members(route) {
                    self.entries[replica] = self.entries[replica].max(ticks);
                }
                None
            }
        };
    }

    fn successors(self, rule: Rule) -> Vec<Self> {
        let mut next = vec![self.with(Self::tick), self.with(|state| state.advance_fill(rule))];
        for replica in 0..2 {
            // A verification or a removal makes the replica unreadable, and a resync restores it.
            next.push(self.with(|state| state.readable &= !(1 << replica)));
            next.push(self.with(|state| {
                state.readable |= 1 << replica;
                state.replica_versions[replica] = state.version;
            }));
        }
        for writer in 0..=UP_TO_DATE {
            next.push(self.with(|state| state.advance_writer(writer, rule)));
        }
        if let Some(writer) = (0..PUSHES).find(|writer| self.writers[*writer] == Writer::Idle) {
            for matching in (1..4).filter(|matching: &Replicas| matching & !self.readable == 0) {
                next.push(self.with(|state| state.commit(writer, matching, rule)));
            }
        }
        // A third writer would multiply the states, and writers do not interact.
        next.retain(|state| state.writers.contains(&Writer::Idle));
        next
    }
}

/// Returns all reachable states, or the first one that allows a stale read.
fn explore(rule: Rule) -> Result<HashSet<State>, State> {
    let first = State { readable: 0b11, ..State::default() };
    let mut seen = HashSet::from([first]);
    let mut pending = vec![first];
    while let Some(state) = pending.pop() {
        if state.allows_stale_read() {
            return Err(state);
        }
        pending.extend(state.successors(rule).into_iter().filter(|next| seen.insert(*next)));
    }
    Ok(seen)
}

#[test]
fn leased_routes_never_miss_an_acknowledged_push() {
    let states = explore(Rule::Production).unwrap();
    println!("{} states", states.len());
    let is_covered = |state: &State| state.acknowledged == 2 && state.entries != [0; 2];
    assert!(states.iter().any(is_covered), "the map must be usable after both pushes");
}

#[test]
fn simpler_rules_allow_stale_reads() {
    for rule in [
        Rule::DeleteEntry,
        Rule::WaitIfThisPushDropped,
        Rule::LeaseFromStore,
        Rule::RecordAfterRead,
        Rule::CacheUnrecordedReplicas,
        Rule::UpToDateDoesNotWait,
    ] {
        assert!(explore(rule).is_err(), "{rule:?} should allow a stale read");
    }
}
