//! Model-checks group commit: batches are indistinguishable from pushes that run one at a time.
//!
//! The model has three pushes. It covers every arrival order and batch boundary, and clients that
//! disconnect while they wait. Any vote may fail, which includes a member that the replicas reject.
//! A batch is one step, because the main model shows that it commits or aborts as a whole.
//!
//! In every state, the reported results and the refs equal a serial execution of the pushes that
//! have a result. No result can therefore depend on a push that failed or was abandoned.

use std::collections::{HashMap, HashSet};

use trued_model::push::{
    CommandDecision, CommandRules, PushBatch, RefListing, checksum_after, decide, first_branch_head,
};
use trued_model::wire::push::RefCommand;

use crate::notation::{CLIENT, KEY, applied, checksum, commands, listing};

const PUSHES: usize = 3;

/// The initial refs, and the pushes from which three are drawn.
type Universe = (&'static str, &'static [&'static str]);

const ONE_REF: Universe = ("main - 1, link - >main", &["main 1 2", "main 1 3", "link 1 4"]);
const DIRECTORIES: Universe =
    ("main - 1, a - 1", &["a 1 -", "a 1 -, a/b - 2", "a/b - 3, c - 3", "c/d - 4", "a - 5"]);
const NO_OPS: Universe = (
    "main - 1, a - 1",
    &["atomic main 1 1, a 1 2", "atomic a 1 1, main 1 2", "a 2 3, b - 3", "b - 4", "c - 5"],
);
const SYMBOLIC: Universe = (
    "main - 1, a - 1, link - >a",
    &["link 1 2", "a 1 -", "main 1 -, b - 3", "server link >a >main", "server HEAD >main >a"],
);
const FIRST_BRANCH: Universe = ("", &["main - 1", "a - 2", "b - 3", "a 2 -"]);
const LAST_BRANCH: Universe = ("a - 1", &["a 1 -", "b - 2", "c - 3", "a 1 -, main - 4"]);
/// A branch rule refuses a ref while another one exists, such as a tag with a branch's short name.
const SHADOWING: Universe =
    ("main - 1", &["a - 2 unless b", "b - 3 unless a", "b - 4", "a 2 -", "c - 5 unless b"]);

/// The production rule, and simpler ones that are unsafe.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// Validate against the committed refs, batch independent pushes and retry members alone.
    Production,
    /// Batch all waiting pushes.
    NoIndependence,
    /// Ignore the refs that a push only reads.
    IndependentWrites,
    /// Validate against the refs that the earlier members will produce.
    ValidateAgainstBatch,
    /// Fail all members if the vote fails.
    NoRetryAlone,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    NotSerializable,
    WrongChecksum,
    FailedByAnotherPush,
}

/// The rejection message of each command.
type Results = Vec<Option<&'static str>>;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
enum Status {
    #[default]
    Waiting,
    /// The push's last batch failed.
    WaitingAlone,
    Reported(Results),
    Abandoned,
    Failed {
        shared: bool,
    },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct State {
    /// Index into [`Model::listings`].
    refs: usize,
    /// A waiting push that is not queued has yet to arrive.
    queue: Vec<usize>,
    pushes: [Status; PUSHES],
}

impl State {
    fn results(&self) -> [Option<Results>; PUSHES] {
        self.pushes.clone().map(|status| match status {
            Status::Reported(results) => Some(results),
            _ => None,
        })
    }
}

/// How the pushes that were offered to a batch are divided.
#[derive(Clone, Default)]
struct Plan {
    /// Pushes without updates, which get their results before the vote.
    unchanged: Vec<(usize, Results)>,
    members: Vec<(usize, Results)>,
    deferred: Vec<usize>,
    /// The refs after a commit.
    refs: usize,
}

struct Model {
    rule: Rule,
    pushes: [&'static str; PUSHES],
    listings: Vec<RefListing>,
    /// Plans by refs and offered pushes. The production functions are slow without optimization.
    plans: HashMap<(usize, Vec<usize>), Plan>,
    serial_outcomes: HashSet<(usize, [Option<Results>; PUSHES])>,
}

/// Returns the requested commands, the accepted updates and the results of a push.
fn validate(push: &str, refs: &RefListing) -> (Vec<RefCommand>, Vec<RefCommand>, Results) {
    if let Some((push, other)) = push.split_once(" unless ") {
        // As in the router, a no-op stands for the ref that is only looked up.
        let lookup = commands(&format!("{other} - -"));
        let (mut requested, updates, results) = validate(push, refs);
        if lookup.iter().any(|command| refs.get(&command.name).is_some()) {
            return (requested, Vec::new(), vec![Some("ambiguous name")]);
        }
        requested.extend(lookup);
        return (requested, updates, results);
    }
    let atomic = push.starts_with("atomic ");
    let by_server = push.starts_with("server ");
    let requested = commands(push.trim_start_matches("atomic ").trim_start_matches("server "));
    let decided = decide(&requested, refs, CommandRules { atomic, by_server, ..CLIENT });
    let mut updates = decided.commands;
    let head = first_branch_head(refs, &updates).filter(|_| !by_server);
    updates.extend(head);
    let results = decided.decisions.into_iter().map(|decision| match decision {
        CommandDecision::Accept => None,
        CommandDecision::Reject(reason) => Some(reason.message()),
    });
    (requested, updates, results.collect())
}

impl Model {
    fn new(rule: Rule, initial: &str, pushes: [&'static str; PUSHES]) -> Self {
        let plans = HashMap::new();
        let serial_outcomes = HashSet::new();
        let mut model =
            Self { rule, pushes, listings: vec![listing(initial)], plans, serial_outcomes };
        model.run_serially(0, &[None, None, None]);
        model
    }

    fn intern(&mut self, refs: RefListing) -> usize {
        self.listings.iter().position(|known| *known == refs).unwrap_or_else(|| {
            self.listings.push(refs);
            self.listings.len() - 1
        })
    }

    /// Records the outcomes of every order of every subset of the remaining pushes.
    fn run_serially(&mut self, refs: usize, results: &[Option<Results>; PUSHES]) {
        self.serial_outcomes.insert((refs, results.clone()));
        for push in (0..PUSHES).filter(|push| results[*push].is_none()) {
            let (_, updates, result) = validate(self.pushes[push], &self.listings[refs]);
            let after = applied(&self.listings[refs], &updates);
            let after = self.intern(after);
            let mut results = results.clone();
            results[push] = Some(result);
            self.run_serially(after, &results);
        }
    }

    fn plan(&mut self, refs: usize, offered: &[usize]) -> Result<Plan, Violation> {
        let key = (refs, offered.to_vec());
        if let Some(plan) = self.plans.get(&key) {
            return Ok(plan.clone());
        }
        let current = &self.listings[refs];
        let mut plan = Plan::default();
        let mut batch = PushBatch::default();
        let mut all = Vec::new();
        for &push in offered {
            let visible = if self.rule == Rule::ValidateAgainstBatch { all.len() } else { 0 };
            let (requested, updates, results) =
                validate(self.pushes[push], &applied(current, &all[..visible]));
            if updates.is_empty() {
                plan.unchanged.push((push, results));
                continue;
            }
            let fits = match self.rule {
                Rule::NoIndependence | Rule::ValidateAgainstBatch => true,
                Rule::IndependentWrites => batch.try_add(&updates, &updates, current),
                _ => batch.try_add(&requested, &updates, current),
            };
            if fits {
                all.extend(updates);
                plan.members.push((push, results));
            } else {
                plan.deferred.push(push);
            }
        }
        assert!(self.rule != Rule::Production || batch.updates() == all);
        let after = applied(current, &all);
        if checksum_after(&KEY, &checksum(current), &all) != Some(checksum(&after)) {
            return Err(Violation::WrongChecksum);
        }
        plan.refs = self.intern(after);
        self.plans.insert(key, plan.clone());
        Ok(plan)
    }

    /// Offers the first `count` queued pushes to a batch. Returns the states after a commit and
    /// after a failed vote.
    fn run_batch(&mut self, state: &State, count: usize) -> Result<[State; 2], Violation> {
        let plan = self.plan(state.refs, &state.queue[..count])?;
        let queue = [&plan.deferred[..], &state.queue[count..]].concat();
        let mut aborted = State { queue, ..state.clone() };
        for (push, results) in plan.unchanged {
            aborted.pushes[push] = Status::Reported(results);
        }
        let mut committed = State { refs: plan.refs, ..aborted.clone() };
        let shared = plan.members.len() > 1;
        let retries = shared && self.rule != Rule::NoRetryAlone;
        for (push, results) in plan.members {
            committed.pushes[push] = Status::Reported(results);
            aborted.pushes[push] =
                if retries { Status::WaitingAlone } else { Status::Failed { shared } };
        }
        Ok([committed, aborted])
    }

    fn successors(&mut self, state: &State) -> Result<Vec<State>, Violation> {
        let mut next = Vec::new();
        for (push, status) in state.pushes.iter().enumerate() {
            if !matches!(status, Status::Waiting | Status::WaitingAlone) {
                continue;
            }
            let mut changed = state.clone();
            if state.queue.contains(&push) {
                changed.queue.retain(|queued| *queued != push);
                changed.pushes[push] = Status::Abandoned;
            } else {
                changed.queue.push(push);
            }
            next.push(changed);
        }
        let sharing = state.queue.iter().take_while(|push| state.pushes[**push] == Status::Waiting);
        for count in 1..=sharing.count().max(1).min(state.queue.len()) {
            next.extend(self.run_batch(state, count)?);
        }
        Ok(next)
    }

    /// Returns all reachable states, or the first violation.
    fn explore(&mut self) -> Result<HashSet<State>, (Violation, State)> {
        let mut seen = HashSet::from([State::default()]);
        let mut pending = vec![State::default()];
        while let Some(state) = pending.pop() {
            if !self.serial_outcomes.contains(&(state.refs, state.results())) {
                return Err((Violation::NotSerializable, state));
            }
            if state.pushes.contains(&Status::Failed { shared: true }) {
                return Err((Violation::FailedByAnotherPush, state));
            }
            let next = self.successors(&state).map_err(|violation| (violation, state))?;
            pending.extend(next.into_iter().filter(|next| seen.insert(next.clone())));
        }
        Ok(seen)
    }
}

/// Returns a model for each choice of three pushes, with repetition.
fn models(rule: Rule, (initial, pushes): Universe) -> impl Iterator<Item = Model> {
    let count = pushes.len();
    (0..count)
        .flat_map(move |a| (a..count).flat_map(move |b| (b..count).map(move |c| [a, b, c])))
        .map(move |chosen| Model::new(rule, initial, chosen.map(|index| pushes[index])))
}

#[test]
fn batches_equal_a_serial_execution() {
    let mut largest_batch = 0;
    for universe in [DIRECTORIES, NO_OPS, SYMBOLIC, FIRST_BRANCH, LAST_BRANCH, SHADOWING] {
        for mut model in models(Rule::Production, universe) {
            assert_eq!(model.explore().err(), None, "{:?}", model.pushes);
            let sizes = model.plans.values().map(|plan| plan.members.len());
            largest_batch = sizes.fold(largest_batch, usize::max);
        }
    }
    assert_eq!(largest_batch, PUSHES, "independent pushes must share a batch");
}

#[test]
fn exactly_one_push_to_a_ref_wins() {
    for mut model in models(Rule::Production, ONE_REF) {
        for state in model.explore().unwrap() {
            let reported: Results = state.results().into_iter().flatten().flatten().collect();
            let winners = reported.iter().filter(|rejection| rejection.is_none()).count();
            assert_eq!(winners, reported.len().min(1), "{:?}: {state:?}", model.pushes);
        }
    }
}

#[test]
fn simpler_batching_rules_are_unsafe() {
    for (rule, universe, expected) in [
        (Rule::NoIndependence, ONE_REF, Violation::WrongChecksum),
        (Rule::NoIndependence, DIRECTORIES, Violation::NotSerializable),
        (Rule::NoIndependence, FIRST_BRANCH, Violation::WrongChecksum),
        (Rule::IndependentWrites, NO_OPS, Violation::NotSerializable),
        (Rule::IndependentWrites, SHADOWING, Violation::NotSerializable),
        (Rule::ValidateAgainstBatch, ONE_REF, Violation::NotSerializable),
        (Rule::NoRetryAlone, NO_OPS, Violation::FailedByAnotherPush),
    ] {
        let mut violations = models(rule, universe).filter_map(|mut model| model.explore().err());
        assert!(violations.any(|(found, _)| found == expected), "{rule:?}: no {expected:?}");
    }
}
