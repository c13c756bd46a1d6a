//! Operators copy and edit the built-in goals, so these use only what an operator may rely on.

use std::collections::{BTreeMap, BTreeSet};

use crate::assert_none;
use crate::files::{File, list};
use crate::published::{PUBLISHED, find};
use crate::schema::{describe, describe_table, migrations};

const MAX_SQL_LINES: usize = 15;

/// Goals about trued's own bookkeeping, which may read tables. There may be at most eight.
const EXEMPT: [&str; 7] = [
    "events-delivered",
    "inventory-matches",
    "lookups-finish",
    "pushes-finish",
    "readers-reach-mirrors",
    // It also carries out an admin's requests to restore a backup.
    "replicas-exist",
    "unreachable-purged",
];

/// Parameter names that several goals use for different values.
const COMMON_NAMES: [&str; 3] = ["after", "age", "retention"];

fn goals() -> Vec<File> {
    list(&["goals"], ".sql")
}

fn sql_lines(goal: &File) -> impl Iterator<Item = &str> {
    goal.text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("--"))
}

/// Returns the words of the query, without its strings and parameters.
fn words(goal: &File) -> Vec<&str> {
    let code = sql_lines(goal).flat_map(|line| line.split('\'').step_by(2));
    let is_separator = |c: char| !c.is_alphanumeric() && c != '_' && c != ':';
    code.flat_map(|code| code.split(is_separator)).filter(|word| !word.is_empty()).collect()
}

#[test]
fn builtin_goals_are_short() {
    let is_long = |goal: &File| {
        sql_lines(goal).count() > MAX_SQL_LINES || goal.text.lines().any(|line| line.len() > 100)
    };
    assert_none(goals().into_iter().filter(is_long).map(|goal| goal.path));
}

#[test]
fn builtin_goals_read_only_documented_views_and_columns() {
    assert!(EXEMPT.len() <= 8);
    let sql = migrations();
    let stable = PUBLISHED.iter().filter(|relation| relation.stable);
    let reference: String = stable.map(|relation| describe(&sql, relation.name)).collect();
    // This is the only table with columns that the reference leaves out.
    let columns = describe_table(sql.split_once(" TABLE repositories (").unwrap().1);
    let is_hidden_column = |word: &str| {
        columns.contains(&format!("- `{word}`:")) && !reference.contains(&format!("`{word}`"))
    };

    let mut violations = Vec::new();
    for goal in goals() {
        let words = words(&goal);
        let sources = words.windows(2).filter(|pair| ["FROM", "JOIN"].contains(&pair[0]));
        let mut internal: BTreeSet<_> = sources.map(|pair| pair[1]).collect();
        internal.retain(|name| find(name).is_some_and(|relation| !relation.stable));
        internal.extend(words.iter().filter(|word| is_hidden_column(word)));
        let is_exempt = EXEMPT.iter().any(|name| goal.path == format!("goals/{name}.sql"));
        if is_exempt == internal.is_empty() {
            violations.push(format!("{} (exempt: {is_exempt}) reads {internal:?}", goal.path));
        }
    }
    assert_none(violations);
}

#[test]
fn no_parameter_is_a_copy_of_another_value() {
    let goals = goals();
    let mut users: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for goal in &goals {
        for param in goal.text.lines().filter_map(|line| line.strip_prefix("-- param:")) {
            users.entry(param.split('=').next().unwrap().trim()).or_default().push(&goal.path);
        }
    }
    let fleet_values = describe(&migrations(), "fleet_status");
    users.retain(|name, goals| {
        (goals.len() > 1 && !COMMON_NAMES.contains(name))
            || fleet_values.contains(&format!("`{name}`"))
    });
    assert_none(users.iter().map(|(name, goals)| format!("{name} in {goals:?}")));
}
