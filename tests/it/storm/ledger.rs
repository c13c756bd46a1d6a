//! Who was told what: every push, every commit's place in its line, and what must follow from it.

use crate::support::source::git;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

/// What a client was told of one reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// It stands.
    Acknowledged,
    /// It does not, and never will.
    Refused,
    /// Nothing, or that nobody knows.
    Unknown,
}

impl Verdict {
    /// As git shows it with `--porcelain`: a sign, both names, words.
    pub fn read(text: &str, name: &str) -> Self {
        let to = format!(":{name}\t");
        let Some(line) = text.lines().find(|line| line.contains(&to)) else { return Self::Unknown };
        let is_known = !line.contains("not known") && !line.contains("remote failure");
        match line.chars().next() {
            Some('!') if is_known => Self::Refused,
            Some('!') | None => Self::Unknown,
            Some(_) => Self::Acknowledged,
        }
    }
}

/// One reference of a push.
#[derive(Debug, Clone)]
pub struct Change {
    pub name: String,
    /// What it builds on.
    pub old: String,
    pub new: String,
    /// Whether the reference is to be made.
    pub fresh: bool,
    pub verdict: Verdict,
}

/// How far each reference of a repository is known to be.
pub type Known = BTreeMap<String, usize>;

/// Everything that clients tried.
#[derive(Default)]
pub struct Ledger {
    /// How many commits of clients lead to each.
    places: HashMap<String, usize>,
    acknowledged: HashMap<String, Known>,
    pushes: Vec<(String, Vec<Change>, bool)>,
    reads: usize,
}

impl Ledger {
    /// What has been acknowledged up to now.
    pub fn acknowledged(&self, repository: &str) -> Known {
        self.acknowledged.get(repository).cloned().unwrap_or_default()
    }

    /// What a client is about to push; others may read it before he hears how it ended.
    pub fn tried(&mut self, changes: &[Change]) {
        for change in changes {
            let place = 1 + self.places.get(&change.old).copied().unwrap_or(0);
            self.places.insert(change.new.clone(), place);
        }
    }

    /// How it ended.
    pub fn ended(&mut self, repository: &str, changes: Vec<Change>, atomic: bool) {
        let known = self.acknowledged.entry(repository.to_owned()).or_default();
        for change in changes.iter().filter(|change| change.verdict == Verdict::Acknowledged) {
            let highest = known.entry(change.name.clone()).or_default();
            *highest = self.places[&change.new].max(*highest);
        }
        self.pushes.push((repository.to_owned(), changes, atomic));
    }

    /// What was read is not older than what had been acknowledged before.
    pub fn is_not_older(&mut self, repository: &str, before: &Known, now: &BTreeMap<String, String>) {
        self.reads += 1;
        for (name, place) in before {
            let read = now.get(name).map_or(0, |oid| self.places.get(oid).copied().unwrap_or(0));
            assert!(
                read >= *place,
                "{repository} {name}: {place} pushes had been acknowledged, and {read} were read: {now:#?}"
            );
        }
    }

    /// Every acknowledged push is in its reference's history, no refused one is, and of others all or nothing.
    pub fn holds(&self, repository: &str, here: &Path, now: &BTreeMap<String, String>) {
        let history = |oid: &String| -> HashSet<String> {
            git(here, &["rev-list", "--first-parent", oid]).lines().map(ToOwned::to_owned).collect()
        };
        let histories: HashMap<&str, HashSet<String>> =
            now.iter().map(|(name, oid)| (name.as_str(), history(oid))).collect();
        let has = |change: &Change| {
            histories.get(change.name.as_str()).is_some_and(|all| all.contains(&change.new))
        };
        for (_, changes, atomic) in self.pushes.iter().filter(|(of, ..)| of == repository) {
            for change in changes {
                match change.verdict {
                    Verdict::Acknowledged => assert!(has(change), "acknowledged and lost: {change:?}"),
                    Verdict::Refused => assert!(!has(change), "refused, and there: {change:?}"),
                    Verdict::Unknown => {}
                }
            }
            let there = changes.iter().filter(|change| has(change)).count();
            assert!(!atomic || there == 0 || there == changes.len(), "half of it is there: {changes:?}");
        }
    }

    pub fn summary(&self) -> String {
        format!(
            "{} reads; of the references pushed {} were acknowledged, {} refused, {} not known",
            self.reads,
            self.count(Verdict::Acknowledged),
            self.count(Verdict::Refused),
            self.count(Verdict::Unknown)
        )
    }

    /// How many of the references that were pushed ended so.
    pub fn count(&self, verdict: Verdict) -> usize {
        let all = self.pushes.iter().flat_map(|(_, changes, _)| changes);
        all.filter(|change| change.verdict == verdict).count()
    }
}
