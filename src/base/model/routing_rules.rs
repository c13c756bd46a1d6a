//! Routing rules: a delegation table, after Finagle's, that orders the replicas of a read.
//!
//! Resolution returns only indexes into the sources that the caller passes, so no rule can
//! select a replica that is out of sync. The syntax is in `docs/reference/routing-rules.md`.

mod parse;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::fmt;

use crate::labels::Labels;
use crate::permissions::matches_glob;
use crate::rng::Rng;

pub use parse::{MAX_RULES_BYTES, RuleError};

/// The name at which resolution starts.
const ROOT: &str = "/read";

/// Disjoint, non-empty groups of source indexes, best first. Other sources are not used.
pub type Tiers = Vec<Vec<usize>>;

/// The order of the sources for one read, and how the rules arrived at it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolution {
    pub tiers: Tiers,
    /// One line per step, indented by its depth.
    pub steps: Vec<String>,
}

/// The properties of a read that rules match on.
#[derive(Debug, Clone, Copy)]
pub struct Reader<'a> {
    /// The repository's current name.
    pub repository: &'a str,
    /// The authorized user.
    pub user: &'a str,
}

/// The properties of a fileserver that are not part of a route.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Attributes {
    /// The agent's version, or empty before its first heartbeat.
    pub version: String,
    pub labels: Labels,
}

/// A fileserver that rules can select.
#[derive(Debug, Clone, Copy)]
pub struct ReadSource<'a> {
    pub name: &'a str,
    pub rack: &'a str,
    /// Its version and labels, if known.
    pub attributes: Option<&'a Attributes>,
}

/// A valid set of rules. Resolving it takes a bounded number of steps.
#[derive(Debug, Clone, Default)]
pub struct RuleSet(Vec<Rule>);

/// `NAME [CONDITION...] => ALTERNATIVE | ALTERNATIVE...`
#[derive(Debug, Clone)]
struct Rule {
    line: usize,
    text: String,
    name: String,
    repository: Option<String>,
    user: Option<String>,
    alternatives: Vec<Vec<Branch>>,
}

/// `WEIGHT * TARGET`. An alternative without weights has one branch.
#[derive(Debug, Clone)]
struct Branch {
    weight: u64,
    target: Target,
}

#[derive(Debug, Clone)]
enum Target {
    Select(Selector),
    /// Delegates to the rules for this name.
    Name(String),
    Fail,
}

/// A path that selects fileservers, such as `/rack/r1`.
#[derive(Debug, Clone)]
struct Selector {
    path: String,
    property: Property,
}

#[derive(Debug, Clone)]
enum Property {
    Any,
    Fileserver(String),
    Rack(String),
    Version(String),
    /// A key, and a value unless any value matches.
    Label(String, Option<String>),
}

impl Selector {
    fn matches(&self, source: &ReadSource<'_>) -> bool {
        match &self.property {
            Property::Any => true,
            Property::Fileserver(name) => source.name == name,
            Property::Rack(rack) => source.rack == rack,
            Property::Version(version) => {
                source.attributes.is_some_and(|known| known.version == *version)
            }
            Property::Label(key, value) => source
                .attributes
                .and_then(|known| known.labels.0.get(key))
                .is_some_and(|found| value.as_ref().is_none_or(|value| value == found)),
        }
    }
}

impl Rule {
    fn applies_to(&self, reader: Reader<'_>) -> bool {
        let holds = |pattern: Option<&str>, value: &str| {
            pattern.is_none_or(|pattern| matches_glob(pattern.as_bytes(), value.as_bytes()))
        };
        holds(self.repository.as_deref(), reader.repository)
            && holds(self.user.as_deref(), reader.user)
    }

    fn targets(&self) -> impl Iterator<Item = &Target> {
        self.alternatives.iter().flatten().map(|branch| &branch.target)
    }
}

impl RuleSet {
    pub const fn len(&self) -> usize {
        self.0.len()
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether any rule selects on a label or version.
    pub fn needs_attributes(&self) -> bool {
        self.selectors()
            .any(|selector| matches!(selector.property, Property::Label(..) | Property::Version(_)))
    }

    /// Returns whether the rules can refuse a read that a replica could serve.
    pub fn can_fail(&self) -> bool {
        self.0.iter().flat_map(Rule::targets).any(|target| matches!(target, Target::Fail))
    }

    /// Returns the paths that select none of `fleet`, which are probably misspelled.
    pub fn unmatched(&self, fleet: &[ReadSource<'_>]) -> Vec<&str> {
        let selects_any = |selector: &Selector| fleet.iter().any(|source| selector.matches(source));
        let unmatched = self.selectors().filter(|selector| !selects_any(selector));
        let mut paths: Vec<_> = unmatched.map(|selector| selector.path.as_str()).collect();
        paths.sort_unstable();
        paths.dedup();
        paths
    }

    /// Orders the sources for one read. `rng` chooses among weighted branches.
    pub fn resolve(&self, reader: Reader<'_>, sources: &[ReadSource<'_>], rng: &Rng) -> Tiers {
        self.run(reader, sources, Some(rng)).tiers
    }

    /// Like [`Self::resolve`], but takes the heaviest branches and describes each step.
    pub fn explain(&self, reader: Reader<'_>, sources: &[ReadSource<'_>]) -> Resolution {
        self.run(reader, sources, None)
    }

    fn run(&self, reader: Reader<'_>, sources: &[ReadSource<'_>], rng: Option<&Rng>) -> Resolution {
        let rules: Vec<_> = self.0.iter().rev().filter(|rule| rule.applies_to(reader)).collect();
        let mut resolver = Resolver { rules: &rules, sources, rng, steps: Vec::new() };
        let mut selection = resolver.resolve_name(ROOT, 0);
        // Replicas that no rule selected remain as a last resort, unless `/fail` was reached.
        selection.append(Selection::of((0..sources.len()).collect()));
        Resolution { tiers: selection.tiers, steps: resolver.steps }
    }

    fn selectors(&self) -> impl Iterator<Item = &Selector> {
        self.0.iter().flat_map(Rule::targets).filter_map(|target| match target {
            Target::Select(selector) => Some(selector),
            Target::Name(_) | Target::Fail => None,
        })
    }
}

/// The result of resolving a target.
#[derive(Debug, Default)]
struct Selection {
    tiers: Tiers,
    /// Whether `/fail` was reached, so that no further replica may be added.
    closed: bool,
}

impl Selection {
    fn of(indexes: Vec<usize>) -> Self {
        Self { tiers: if indexes.is_empty() { Vec::new() } else { vec![indexes] }, closed: false }
    }

    /// Adds the replicas of `fallback` that are not selected yet.
    fn append(&mut self, fallback: Self) {
        if self.closed {
            return;
        }
        for mut tier in fallback.tiers {
            tier.retain(|index| !self.tiers.iter().any(|earlier| earlier.contains(index)));
            if !tier.is_empty() {
                self.tiers.push(tier);
            }
        }
        self.closed = fallback.closed;
    }

    fn first_choice(&self) -> &[usize] {
        self.tiers.first().map_or(&[], Vec::as_slice)
    }
}

struct Resolver<'a> {
    /// The rules whose conditions hold, last first.
    rules: &'a [&'a Rule],
    sources: &'a [ReadSource<'a>],
    /// `None` while explaining.
    rng: Option<&'a Rng>,
    steps: Vec<String>,
}

impl Resolver<'_> {
    fn resolve_name(&mut self, name: &str, depth: usize) -> Selection {
        let rules = self.rules;
        let mut selection = Selection::default();
        for rule in rules.iter().filter(|rule| rule.name == name) {
            if selection.closed {
                break;
            }
            self.note(depth, format_args!("line {}: {}", rule.line, rule.text), None);
            for branches in &rule.alternatives {
                let fallback = match branches.as_slice() {
                    [only] => self.resolve_target(&only.target, depth + 1),
                    several => self.resolve_weighted(several, depth + 1),
                };
                selection.append(fallback);
            }
        }
        selection
    }

    fn resolve_target(&mut self, target: &Target, depth: usize) -> Selection {
        match target {
            Target::Name(name) => self.resolve_name(name, depth),
            Target::Fail => {
                self.note(depth, format_args!("/fail excludes all other replicas"), None);
                Selection { tiers: Vec::new(), closed: true }
            }
            Target::Select(selector) => {
                let is_selected = |index: &usize| selector.matches(&self.sources[*index]);
                let found: Vec<_> = (0..self.sources.len()).filter(is_selected).collect();
                self.note(depth, format_args!("{} selects", selector.path), Some(&found));
                Selection::of(found)
            }
        }
    }

    /// Chooses one branch by weight. The other branches follow it, for failover.
    fn resolve_weighted(&mut self, branches: &[Branch], depth: usize) -> Selection {
        let mut choices: Vec<_> = branches
            .iter()
            .map(|branch| (branch.weight, self.resolve_target(&branch.target, depth)))
            .collect();
        remove_overlaps(&mut choices);
        let total: u64 = choices.iter().map(|(weight, _)| weight).sum();
        if total == 0 {
            return Selection::default();
        }

        choices.sort_by_key(|(weight, _)| Reverse(*weight));
        for (weight, choice) in &choices {
            let rounded_per_mille = (weight * 1_000 + total / 2) / total;
            let whole = rounded_per_mille / 10;
            let tenth = rounded_per_mille % 10;
            self.note(depth, format_args!("{whole}.{tenth}% go to"), Some(choice.first_choice()));
        }

        // An explanation takes the first branch, which is the heaviest.
        let point = self.rng.map_or(0, |rng| rng.next() % total);
        let chosen = index_at_weight(&choices, point);
        let (_, mut selection) = choices.remove(chosen);
        for (_, other) in choices {
            selection.append(Selection { closed: false, ..other });
        }
        selection
    }

    /// Records a step while explaining, followed by the names of `replicas`.
    fn note(&mut self, depth: usize, text: fmt::Arguments<'_>, replicas: Option<&[usize]>) {
        if self.rng.is_some() {
            return;
        }
        let names = match replicas {
            None => String::new(),
            Some([]) => " no replica".to_owned(),
            Some(indexes) => {
                let names: Vec<_> = indexes.iter().map(|index| self.sources[*index].name).collect();
                format!(" {}", names.join(", "))
            }
        };
        self.steps.push(format!("{}{text}{names}", "  ".repeat(depth)));
    }
}

/// Leaves each replica in the first choice of only its narrowest branch, and drops the branches
/// that have none left. Otherwise a canary would also receive its normal share of `/any`.
fn remove_overlaps(choices: &mut Vec<(u64, Selection)>) {
    choices.sort_by_key(|(_, choice)| choice.first_choice().len());
    let mut claimed: Vec<usize> = Vec::new();
    choices.retain_mut(|(_, choice)| {
        let Some(first) = choice.tiers.first_mut() else { return false };
        first.retain(|index| !claimed.contains(index));
        claimed.extend_from_slice(first);
        !first.is_empty()
    });
}

/// Returns the index of the first choice at which the cumulative weight exceeds `point`.
fn index_at_weight(choices: &[(u64, Selection)], point: u64) -> usize {
    let mut cumulative = 0_u64;
    for (index, (weight, _)) in choices.iter().enumerate() {
        cumulative += *weight;
        if point < cumulative {
            return index;
        }
    }
    0
}
