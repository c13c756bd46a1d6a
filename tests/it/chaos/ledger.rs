//! Records every push and its reported result, and checks reads and the final state against them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use trued_testkit::git::git;

/// The result reported to a client for one ref.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefOutcome {
    /// The update is committed.
    Acknowledged,
    /// The update is not committed and never will be.
    Rejected,
    /// There was no report, or it said the outcome is unknown.
    Unknown,
}

impl RefOutcome {
    /// Parses a ref's line from `git push --porcelain` output.
    pub fn read(text: &str, name: &str) -> Self {
        let to = format!(":{name}\t");
        let Some(line) = text.lines().find(|line| line.contains(&to)) else { return Self::Unknown };
        let is_known = !line.contains("push outcome unknown") && !line.contains("remote failure");
        match line.chars().next() {
            Some('!') if is_known => Self::Rejected,
            Some('!') | None => Self::Unknown,
            Some(_) => Self::Acknowledged,
        }
    }
}

/// One ref update in a push.
#[derive(Debug, Clone)]
pub struct RefChange {
    pub name: String,
    /// The parent commit.
    pub old: String,
    pub new: String,
    /// Whether the push creates the ref.
    pub creates: bool,
    pub outcome: RefOutcome,
}

/// Highest acknowledged commit depth of each ref in a repository.
pub type AcknowledgedDepths = BTreeMap<String, usize>;

/// All pushes attempted by clients.
#[derive(Default)]
pub struct Ledger {
    /// Depth of each client commit in its chain.
    depths: HashMap<String, usize>,
    acknowledged: HashMap<String, AcknowledgedDepths>,
    pushes: Vec<(String, Vec<RefChange>, bool)>,
    reads: usize,
}

impl Ledger {
    /// Returns the currently acknowledged depths.
    pub fn acknowledged(&self, repository: &str) -> AcknowledgedDepths {
        self.acknowledged.get(repository).cloned().unwrap_or_default()
    }

    /// Registers commits before they are pushed, because other clients may read them before the
    /// push returns.
    pub fn register(&mut self, changes: &[RefChange]) {
        for change in changes {
            let depth = 1 + self.depths.get(&change.old).copied().unwrap_or(0);
            self.depths.insert(change.new.clone(), depth);
        }
    }

    /// Records the result of a push.
    pub fn record(&mut self, repository: &str, changes: Vec<RefChange>, atomic: bool) {
        let known = self.acknowledged.entry(repository.to_owned()).or_default();
        for change in changes.iter().filter(|change| change.outcome == RefOutcome::Acknowledged) {
            let highest = known.entry(change.name.clone()).or_default();
            *highest = self.depths[&change.new].max(*highest);
        }
        self.pushes.push((repository.to_owned(), changes, atomic));
    }

    /// Asserts that a read is not older than the pushes acknowledged before it.
    pub fn assert_not_stale(
        &mut self,
        repository: &str,
        before: &AcknowledgedDepths,
        now: &BTreeMap<String, String>,
    ) {
        self.reads += 1;
        for (name, depth) in before {
            let read = now.get(name).map_or(0, |oid| self.depths.get(oid).copied().unwrap_or(0));
            assert!(
                read >= *depth,
                "{repository} {name}: {depth} pushes were acknowledged, but only {read} were \
                 read: {now:#?}"
            );
        }
    }

    /// Asserts that the final history has every acknowledged update, no rejected one, and all or
    /// none of each atomic push.
    pub fn assert_final_state(
        &self,
        repository: &str,
        work_dir: &Path,
        now: &BTreeMap<String, String>,
    ) {
        let history = |oid: &String| -> HashSet<String> {
            git(work_dir, &["rev-list", "--first-parent", oid])
                .lines()
                .map(ToOwned::to_owned)
                .collect()
        };
        let histories: HashMap<&str, HashSet<String>> =
            now.iter().map(|(name, oid)| (name.as_str(), history(oid))).collect();
        let has = |change: &RefChange| {
            histories.get(change.name.as_str()).is_some_and(|all| all.contains(&change.new))
        };
        for (_, changes, atomic) in self.pushes.iter().filter(|(of, ..)| of == repository) {
            for change in changes {
                match change.outcome {
                    RefOutcome::Acknowledged => {
                        assert!(has(change), "acknowledged but lost: {change:?}");
                    }
                    RefOutcome::Rejected => {
                        assert!(!has(change), "rejected but committed: {change:?}");
                    }
                    RefOutcome::Unknown => {}
                }
            }
            let applied = changes.iter().filter(|change| has(change)).count();
            assert!(
                !atomic || applied == 0 || applied == changes.len(),
                "atomic push partially applied: {changes:?}"
            );
        }
    }

    pub fn summary(&self) -> String {
        format!(
            "{} reads; ref updates: {} acknowledged, {} rejected, {} unknown",
            self.reads,
            self.count(RefOutcome::Acknowledged),
            self.count(RefOutcome::Rejected),
            self.count(RefOutcome::Unknown)
        )
    }

    /// Counts the ref updates with the given result.
    pub fn count(&self, outcome: RefOutcome) -> usize {
        let all = self.pushes.iter().flat_map(|(_, changes, _)| changes);
        all.filter(|change| change.outcome == outcome).count()
    }
}
