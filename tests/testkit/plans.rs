//! Compares the output of `trued plan -o json` with what a fleet really does.

use super::up::replicas;
use serde_json::Value;
use std::collections::BTreeSet;

/// The live replicas of a fleet at one moment, each as `REPOSITORY@FILESERVER`.
#[derive(Debug, PartialEq, Eq)]
pub struct LiveReplicas(BTreeSet<String>);

impl LiveReplicas {
    /// Reads them with a function that runs commands.
    pub fn read(json: impl Fn(&[&str]) -> Value) -> Self {
        let listed = json(&["repo", "list"]);
        let mut live = BTreeSet::new();
        for repository in listed["repositories"].as_array().expect("repositories") {
            let name = repository["name"].as_str().expect("missing name");
            for replica in replicas(&json(&["repo", "show", name])) {
                if replica.state == "live" {
                    live.insert(format!("{name}@{}", replica.fileserver));
                }
            }
        }
        Self(live)
    }

    /// Leaves out a lost fileserver, whose replicas no repair removes.
    #[must_use]
    pub fn without(mut self, fileserver: &str) -> Self {
        let suffix = format!("@{fileserver}");
        self.0.retain(|replica| !replica.ends_with(&suffix));
        self
    }

    /// Leaves out a repository that is about to be removed, which a plan lists as `deleted`.
    #[must_use]
    pub fn without_repository(mut self, name: &str) -> Self {
        let prefix = format!("{name}@");
        self.0.retain(|replica| !replica.starts_with(&prefix));
        self
    }
}

/// Returns one of the plan's figures, such as `moved`.
#[track_caller]
pub fn figure(plan: &Value, name: &str) -> u64 {
    let Some(number) = plan["simulation"][name].as_u64() else { panic!("no {name} in {plan:#}") };
    number
}

/// Returns how many subjects the plan lists as `blocked` or `deleted`.
#[track_caller]
pub fn subjects(plan: &Value, list: &str) -> u64 {
    let Some(groups) = plan["simulation"][list].as_array() else { panic!("no {list} in {plan:#}") };
    groups.iter().map(|group| group["count"].as_u64().expect("missing count")).sum()
}

/// Asserts that the plan is complete, that it blocks nothing, and that it predicted the replicas
/// that appeared and disappeared to within 10%.
#[track_caller]
pub fn assert_predicted(plan: &Value, before: &LiveReplicas, after: &LiveReplicas) {
    for list in ["incomplete", "conflicts", "blocked"] {
        assert_eq!(plan["simulation"][list].as_array().map(Vec::len), Some(0), "{list}: {plan:#}");
    }
    for (name, from, to) in [("created", before, after), ("removed", after, before)] {
        let actual = to.0.difference(&from.0).count() as u64;
        let planned = figure(plan, name) + figure(plan, "moved");
        assert!(
            planned.abs_diff(actual) * 10 <= actual,
            "{actual} replicas were {name} or moved: {before:?} became {after:?}\n{plan:#}"
        );
    }
}
