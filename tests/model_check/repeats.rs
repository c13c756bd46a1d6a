//! Model-checks idempotency keys: however the tries of one write overlap, at most one commits, and
//! none is refused because of what another has committed.
//!
//! The push protocol is a black box here: a push opens if the ref has not moved and no other is
//! open, and later commits or aborts. Its router may die at any step.

use std::collections::HashSet;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Try {
    New,
    /// It has found no push with the key.
    Unseen,
    /// It has built on the ref as of this many commits.
    Built(u8),
    Open,
    Failed,
    /// It has answered with an error that only an earlier commit explains.
    Misled,
    Ended,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct State {
    tries: [Try; 3],
    /// Stays set when the router of the open push dies.
    is_open: bool,
    commits: u8,
}

#[derive(Clone, Copy)]
struct Rules {
    has_unique_index: bool,
    looks_again: bool,
}

fn successors(state: State, rules: Rules) -> Vec<State> {
    let has_row = state.is_open || state.commits > 0;
    let mut next = Vec::new();
    for (index, current) in state.tries.into_iter().enumerate() {
        let mut step = |to: Try, is_open: bool| {
            let mut tries = state.tries;
            tries[index] = to;
            next.push(State { tries, is_open, ..state });
        };
        let mut go = |to: Try| step(to, state.is_open);
        match current {
            // A lookup and a push both wait for an open push.
            Try::New | Try::Failed | Try::Built(_) if state.is_open => {}
            Try::New => go(if has_row { Try::Ended } else { Try::Unseen }),
            Try::Unseen => {
                go(Try::Built(state.commits));
                // A patch may no longer apply, or an expected value no longer match.
                if state.commits > 0 {
                    go(Try::Failed);
                }
            }
            Try::Built(base) if base != state.commits => go(Try::Unseen),
            Try::Built(_) if has_row && rules.has_unique_index => go(Try::Failed),
            Try::Built(_) => step(Try::Open, true),
            Try::Failed => go(if rules.looks_again && has_row { Try::Ended } else { Try::Misled }),
            Try::Open | Try::Misled | Try::Ended => {}
        }
        if current != Try::Misled {
            let mut tries = state.tries;
            tries[index] = Try::Ended;
            next.push(State { tries, ..state });
        }
    }
    if state.is_open {
        next.extend([0, 1].map(|n| State { is_open: false, commits: state.commits + n, ..state }));
    }
    next
}

fn violation(rules: Rules) -> Option<&'static str> {
    let mut pending = vec![State { tries: [Try::New; 3], is_open: false, commits: 0 }];
    let mut seen = HashSet::new();
    while let Some(state) = pending.pop() {
        if state.commits > 1 {
            return Some("committed twice");
        }
        if state.tries.contains(&Try::Misled) {
            return Some("refused by its own commit");
        }
        pending.extend(successors(state, rules).into_iter().filter(|next| seen.insert(*next)));
    }
    assert!(seen.iter().any(|state| state.commits == 1 && state.tries.contains(&Try::Failed)));
    None
}

#[test]
fn a_keyed_write_commits_once_and_needs_both_checks() {
    let safe = Rules { has_unique_index: true, looks_again: true };
    assert_eq!(violation(safe), None);
    assert_eq!(violation(Rules { has_unique_index: false, ..safe }), Some("committed twice"));
    assert_eq!(violation(Rules { looks_again: false, ..safe }), Some("refused by its own commit"));
}
