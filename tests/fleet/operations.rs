//! Everything that users do, each with the least access that is documented.
//!
//! To add an operation, list its function in [`OPERATIONS`]. If it stores something new, also list
//! a function that reads it back in [`AUDITS`]. [`Client::request`] judges its failures.

pub mod creation;
pub mod lfs;
pub mod lifecycle;
pub mod policy;
pub mod reads;
pub mod writes;

use super::clients::Client;
use super::model::Repository;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::time::Duration;
use trued_testkit::rng::TestRng;
use trued_testkit::secs;

/// Returns `None` if it did not complete, because a request failed or it did not apply.
pub type Action = fn(&mut Client, &Repository) -> Option<()>;

pub struct Operation {
    pub name: &'static str,
    /// Relative frequency.
    weight: usize,
    /// How often it may be drawn per minute of faults. It then also yields to required operations.
    limit: Option<u64>,
    pub run: Action,
}

impl Operation {
    const fn new(name: &'static str, weight: usize, run: Action) -> Self {
        Self { name, weight, limit: None, run }
    }

    /// For an operation that is expensive, or adds a repository to check.
    const fn per_minute(self, limit: u64) -> Self {
        Self { limit: Some(limit), ..self }
    }
}

static OPERATIONS: &[Operation] = &[
    Operation::new("back up and restore", 1, creation::back_up_and_restore).per_minute(1),
    Operation::new("apply a rule", 1, policy::apply).per_minute(1),
    Operation::new("set and roll back", 1, policy::set_and_roll_back).per_minute(1),
    Operation::new("invert the strict rule", 1, policy::invert_strict_rule).per_minute(1),
    Operation::new("pause", 1, |client, _| policy::pause_strict_rule(client)).per_minute(2),
    Operation::new("fork as a reader", 1, creation::fork_as_reader).per_minute(2),
    Operation::new("fork as an admin", 1, creation::fork_as_admin).per_minute(1),
    Operation::new("remove as an operator", 1, lifecycle::remove_as_operator).per_minute(2),
    Operation::new("remove as an owner", 1, lifecycle::remove_as_owner).per_minute(2),
    Operation::new("rename", 4, lifecycle::rename),
    Operation::new("label", 3, lifecycle::label),
    Operation::new("push", 50, writes::push),
    Operation::new("push to the shared ref", 14, writes::push_shared),
    Operation::new("push with LFS", 10, writes::push_with_lfs),
    Operation::new("write through the API", 10, writes::write_through_api),
    Operation::new("write with a key", 4, writes::write_with_key),
    Operation::new("squash", 4, writes::squash),
    Operation::new("restore a version", 2, writes::restore),
    Operation::new("apply a patch", 2, writes::apply_patch),
    Operation::new("preview and resolve", 2, writes::resolve),
    Operation::new("undo", 4, writes::write_and_undo),
    Operation::new("list", 6, reads::list),
    Operation::new("list through the API", 4, reads::list_through_api),
    Operation::new("fetch", 4, reads::fetch),
    Operation::new("clone", 4, reads::clone),
    Operation::new("download from LFS", 4, lfs::download_one),
];

/// Who runs an audit, and how often.
pub enum Audit {
    /// Every client checks what it wrote to every repository.
    Private(Action),
    /// One client checks every repository.
    Shared(Action),
    Fleet(fn(&mut Client) -> Option<()>),
}

/// These read back what was acknowledged after each round, while nobody writes.
pub const AUDITS: &[Audit] = &[
    Audit::Private(reads::list_through_api),
    Audit::Private(lifecycle::audit_label),
    Audit::Shared(reads::audit_shared_ref),
    Audit::Shared(lifecycle::audit_name),
    // A download would report a rotten copy, and so start its repair.
    Audit::Shared(lfs::audit_copies),
    Audit::Shared(lfs::download_all),
    Audit::Fleet(policy::audit_revisions),
];

/// Deals out the operations of one round.
pub struct Agenda(Mutex<AgendaState>);

#[derive(Default)]
struct AgendaState {
    drawn: BTreeMap<&'static str, u64>,
    storm: Duration,
    /// Required operations that no client is running.
    queued: VecDeque<&'static Operation>,
    incomplete: BTreeSet<&'static str>,
    is_winding_down: bool,
}

impl AgendaState {
    fn may_draw(&self, operation: &Operation) -> bool {
        let drawn = self.drawn.get(operation.name).copied().unwrap_or_default();
        operation.limit.is_none_or(|limit| {
            !self.is_winding_down
                && self.incomplete.is_empty()
                && drawn < limit * self.storm.as_secs() / 60
        })
    }
}

#[derive(Clone, Copy)]
pub struct Turn {
    pub operation: &'static Operation,
    pub delay: Duration,
    is_required: bool,
}

impl Agenda {
    pub fn new(storm: Duration) -> Self {
        Self(Mutex::new(AgendaState { storm, ..AgendaState::default() }))
    }

    /// Makes clients complete each operation once from now on, however rare it is.
    pub fn require_all(&self) {
        let mut state = self.0.lock().unwrap();
        state.is_winding_down = false;
        state.queued = OPERATIONS.iter().collect();
        state.incomplete = OPERATIONS.iter().map(|operation| operation.name).collect();
    }

    /// Leaves most of the CPU time to the operations that are running or still required.
    pub fn wind_down(&self) {
        self.0.lock().unwrap().is_winding_down = true;
    }

    pub fn incomplete(&self) -> BTreeSet<&'static str> {
        self.0.lock().unwrap().incomplete.clone()
    }

    pub fn next(&self, rng: &mut TestRng) -> Turn {
        let mut state = self.0.lock().unwrap();
        // The random operations in between provide what a required one needs, and race with it.
        if rng.below(4) > 0
            && let Some(operation) = state.queued.pop_front()
        {
            return Turn { operation, delay: Duration::ZERO, is_required: true };
        }
        let deck: Vec<&Operation> = OPERATIONS
            .iter()
            .filter(|operation| state.may_draw(operation))
            .flat_map(|operation| std::iter::repeat_n(operation, operation.weight))
            .collect();
        let operation = deck[rng.index(deck.len())];
        *state.drawn.entry(operation.name).or_default() += 1;
        let delay =
            if state.is_winding_down && state.queued.is_empty() { secs(3) } else { Duration::ZERO };
        Turn { operation, delay, is_required: false }
    }

    pub fn finish(&self, turn: Turn, is_complete: bool) {
        let mut state = self.0.lock().unwrap();
        match (turn.is_required, is_complete) {
            (true, true) => drop(state.incomplete.remove(turn.operation.name)),
            (true, false) => state.queued.push_back(turn.operation),
            (false, true) => {}
            (false, false) => *state.drawn.entry(turn.operation.name).or_default() -= 1,
        }
    }
}
