//! Model-checks the push, recovery and resync protocols by a breadth-first search over all event
//! orders.
//!
//! The model has two to four replicas and two pushes. It covers delayed and lost messages, paused
//! routers, agents that abort prepared updates, recovery with any subset of voters, and concurrent
//! resyncs. Decisions use the production functions. In every reachable state, no acknowledged push
//! is lost and in-sync replicas agree. Disabling fencing, the fixed voter count or the base check
//! must produce a counterexample.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests may panic")]

mod content;
mod events;
mod group_commit;
mod index_relay;
mod invariants;
mod kept_checksum;
mod notation;
mod repeats;
mod restore;
mod roll_forward;
mod route_leases;
mod state;

use events::successors;
use invariants::violated_invariant;
use state::{CatchUp, Commits, ModelConfig, State};
use std::collections::{HashMap, VecDeque};

/// Result of a search.
struct SearchResult {
    states: usize,
    /// Whether any state had a push acknowledged, recovered as committed, or recovered as aborted.
    coverage: [bool; 3],
    counterexample: Option<(String, Vec<String>)>,
}

/// Visits every reachable state, stopping at the first invariant violation.
fn explore(first: State, rules: &ModelConfig) -> SearchResult {
    let mut came_from: HashMap<State, Option<(State, String)>> = HashMap::from([(first, None)]);
    let mut queue = VecDeque::from([first]);
    let mut explored = SearchResult { states: 0, coverage: [false; 3], counterexample: None };
    while let Some(state) = queue.pop_front() {
        explored.states += 1;
        state.record_coverage(&mut explored.coverage);
        if let Some(violation) = violated_invariant(&state, rules) {
            explored.counterexample = Some((violation, event_trace(&came_from, state)));
            break;
        }
        for (event, next) in successors(&state, rules) {
            let next = next.canonical();
            if let std::collections::hash_map::Entry::Vacant(slot) = came_from.entry(next) {
                slot.insert(Some((state, event.to_string())));
                queue.push_back(next);
            }
        }
    }
    explored
}

fn event_trace(came_from: &HashMap<State, Option<(State, String)>>, end: State) -> Vec<String> {
    let mut at = end;
    let mut events = vec![format!("{end:?}")];
    while let Some(Some((before, event))) = came_from.get(&at) {
        events.push(event.clone());
        at = *before;
    }
    events.reverse();
    events
}

fn assert_safe(rules: &ModelConfig) {
    let explored = explore(State::initial(rules), rules);
    if let Some((violation, event_trace)) = &explored.counterexample {
        panic!("{violation}\n  {}", event_trace.join("\n  "));
    }
    println!("{} states", explored.states);
    assert!(explored.states > 1_000, "only {} states were explored", explored.states);
    assert_eq!(
        explored.coverage, [true; 3],
        "the search must cover acknowledgement and both recovery outcomes"
    );
}

fn expect_violation(rules: &ModelConfig) -> String {
    let explored = explore(State::initial(rules), rules);
    let (violation, event_trace) =
        explored.counterexample.expect("disabling the rule should violate an invariant");
    println!("{} states, then: {violation}\n  {}", explored.states, event_trace.join("\n  "));
    violation
}

#[test]
fn safe_with_two_replicas() {
    assert_safe(&ModelConfig { takeovers: 2, resyncs: 2, ..ModelConfig::of(2, 2) });
}

#[test]
fn safe_with_three_replicas() {
    assert_safe(&ModelConfig {
        takeovers: 1,
        resyncs: 1,
        catch_up: CatchUp::Enabled,
        ..ModelConfig::of(3, 3)
    });
}

#[test]
fn safe_when_recovery_is_taken_over() {
    assert_safe(&ModelConfig { takeovers: 2, resyncs: 0, ..ModelConfig::of(3, 3) });
}

#[test]
fn safe_with_four_replicas() {
    assert_safe(&ModelConfig { takeovers: 1, resyncs: 0, ..ModelConfig::of(4, 4) });
}

#[test]
fn safe_with_non_voting_follower() {
    assert_safe(&ModelConfig { takeovers: 1, resyncs: 0, ..ModelConfig::of(4, 3) });
}

#[test]
fn safe_when_commits_stop_halfway() {
    let commits = Commits::Settled;
    assert_safe(&ModelConfig { commits, takeovers: 2, ..ModelConfig::of(2, 2) });
    assert_safe(&ModelConfig { commits, ..ModelConfig::of(3, 3) });
}

#[test]
fn push_that_stops_halfway_on_all_voters_ends_only_if_agents_settle_it() {
    for (commits, ends) in [(Commits::Settled, true), (Commits::Abandoned, false)] {
        let rules = ModelConfig { commits, resyncs: 0, ..ModelConfig::of(3, 3) };
        let mut state = State::initial(&rules);
        for (event, times) in [
            ("a router reads the refs", 1),
            ("a push is opened", 1),
            ("a replica votes", 3),
            ("a quorum agrees and the router sends commit", 1),
            ("a replica stops halfway", 3),
        ] {
            for _ in 0..times {
                // The last way to open a push includes every replica.
                state = successors(&state, &rules).iter().rfind(|next| next.0 == event).unwrap().1;
            }
        }
        let explored = explore(state, &rules);
        assert_eq!(explored.counterexample, None);
        assert_eq!(explored.coverage, [ends; 3], "{commits:?}");
    }
}

#[test]
fn unsafe_without_fencing() {
    expect_violation(&ModelConfig {
        fence: false,
        takeovers: 1,
        resyncs: 0,
        ..ModelConfig::of(3, 3)
    });
}

#[test]
fn unsafe_without_fixed_voter_count() {
    let violation = expect_violation(&ModelConfig {
        fixed_voter_count: false,
        takeovers: 1,
        resyncs: 1,
        ..ModelConfig::of(4, 4)
    });
    assert!(violation.contains("acknowledged"), "{violation}");
}

#[test]
fn unsafe_without_base_check() {
    expect_violation(&ModelConfig {
        base: false,
        takeovers: 0,
        resyncs: 0,
        ..ModelConfig::of(3, 3)
    });
}

#[test]
fn without_the_write_barrier_catch_up_does_not_converge() {
    let violation = expect_violation(&ModelConfig {
        catch_up: CatchUp::BarrierIgnored,
        takeovers: 0,
        ..ModelConfig::of(3, 3)
    });
    assert!(violation.contains("did not converge"), "{violation}");
}
