//! A goal's first text and its fixture, made of one condition: a good file for a person to go on
//! with.

use super::SqlEngine;
use super::token::{TokenKind, Token, tokenize};
use trued_model::goal::SubjectKind;
use std::fmt::Write as _;

mod slips;

/// What a person says of a goal that is yet to be written.
#[derive(Debug, Clone, Copy)]
pub struct Draft<'a> {
    /// Its name: a statement, with hyphens.
    pub name: &'a str,
    /// The statement as a sentence; none: the name as one.
    pub summary: Option<&'a str>,
    /// Why it ought to be so.
    pub why: Option<&'a str>,
    /// What its rows are about.
    pub subject: SubjectKind,
    /// What makes a row an exception.
    pub condition: &'a str,
    /// Parameters: name and value, as the header has them.
    pub params: &'a [(String, String)],
}

/// The two files of a goal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Texts {
    /// `NAME.sql`
    pub goal: String,
    /// `tests/NAME.toml`: a case that is met, and one that fails until somebody says what an
    /// exception looks like.
    pub fixture: String,
}

/// The rows that a kind of subject has.
struct Rows {
    table: &'static str,
    ids: &'static str,
    /// What holds of every row that matters.
    matter: &'static str,
    /// Tables that grow with the fleet are read once a night.
    nightly: bool,
    cases: &'static str,
}

impl Draft<'_> {
    /// The texts; none for a goal about keys, which no table has.
    #[must_use]
    pub fn texts(&self) -> Option<Texts> {
        let rows = rows(self.subject)?;
        Some(Texts { goal: self.goal(&rows), fixture: fixture(self.subject, self.name)? })
    }

    fn goal(&self, rows: &Rows) -> String {
        let summary = self.summary.map_or_else(|| sentence(&self.name.replace('-', " ")), sentence);
        let mut text = String::new();
        let mut line = |key: &str, value: &str| {
            let _ = writeln!(text, "-- {:<11} {value}", format!("{key}:"));
        };
        line("goal", self.name);
        line("summary", &summary);
        line("subject", self.subject.as_str());
        line("population", rows.table);
        if rows.nightly {
            line("schedule", "0 15 3 * * *");
        }
        for (name, value) in self.params {
            line("param", &format!("{name} = {value}"));
        }
        if let Some(why) = self.why {
            let _ = writeln!(text, "--\n-- {why}");
        }
        let condition = Condition::read(self.condition);
        let said: Vec<_> =
            condition.columns(rows).iter().map(|name| format!("'{name} ' || CAST({name} AS TEXT)")).collect();
        let reason = if said.is_empty() {
            String::new()
        } else {
            format!(", {} AS reason", said.join(" || ', ' || "))
        };
        let (open, close) = if condition.has_or() { ("(", ")") } else { ("", "") };
        let (ids, table, matter, asked) = (rows.ids, rows.table, rows.matter, self.condition.trim());
        let _ =
            writeln!(text, "SELECT {ids}{reason}\n  FROM {table}\n WHERE {open}{asked}{close} AND {matter};");
        text
    }
}

/// A first fixture for a goal of this name; none for one about keys.
#[must_use]
pub fn fixture(subject: SubjectKind, name: &str) -> Option<String> {
    rows(subject).map(|rows| rows.cases.replace("NAME", name))
}

/// `disks have room` as "Disks have room."; what is a sentence stays as it is.
fn sentence(words: &str) -> String {
    let words = words.trim();
    let stop = if words.ends_with(['.', '!', '?']) { "" } else { "." };
    let mut letters = words.chars();
    letters
        .next()
        .map_or_else(String::new, |first| format!("{}{}{stop}", first.to_uppercase(), letters.as_str()))
}

/// The tokens of a condition that stand in no parentheses.
struct Condition<'a> {
    source: &'a str,
    outer: Vec<Token>,
}

impl<'a> Condition<'a> {
    /// Of a text that cannot be read there is none: the engine says what is wrong with it.
    fn read(source: &'a str) -> Self {
        let mut depth = 0_usize;
        let mut outer = tokenize(source, 0, SqlEngine::Sqlite).unwrap_or_default();
        outer.retain(|token| {
            if token.is_symbol(source, ")") {
                depth = depth.saturating_sub(1);
            }
            let stays = depth == 0;
            if token.is_symbol(source, "(") {
                depth += 1;
            }
            stays
        });
        Self { source, outer }
    }

    fn has_or(&self) -> bool {
        self.outer.iter().any(|token| token.is(self.source, "or"))
    }

    /// The columns that are compared with something: what a person wants to see of an exception.
    fn columns(&self, rows: &Rows) -> Vec<String> {
        let mut all: Vec<String> = Vec::new();
        for (at, token) in self.outer.iter().enumerate() {
            let next = |word| self.outer.get(at + 1).is_some_and(|next| next.is(self.source, word));
            let sign = |sign| self.outer.get(at + 1).is_some_and(|next| next.is_symbol(self.source, sign));
            let compared = ["is", "in", "not", "like", "between"].into_iter().any(next)
                || ["<", ">", "=", "!"].into_iter().any(sign);
            let of_table = at.checked_sub(1).and_then(|before| self.outer.get(before));
            let of_table = of_table.is_some_and(|before| before.is_symbol(self.source, "."));
            let name = token.name(self.source);
            let is_column =
                token.kind == TokenKind::Word && !["and", "or", "not", "end", "null"].contains(&name.as_str());
            let is_new = !all.contains(&name) && !rows.ids.split([' ', ',']).any(|id| id == name);
            if compared && is_column && is_new && !of_table {
                all.push(name);
            }
        }
        all
    }
}

const fn rows(subject: SubjectKind) -> Option<Rows> {
    match subject {
        SubjectKind::Repository => Some(Rows {
            table: "repositories",
            ids: "id AS repository_id",
            matter: "removed_at IS NULL",
            nightly: true,
            cases: REPOSITORIES,
        }),
        SubjectKind::Replica => Some(Rows {
            table: "replicas",
            ids: "repository_id, fileserver_id",
            matter: "state = 'live'",
            nightly: true,
            cases: REPLICAS,
        }),
        SubjectKind::Fileserver => Some(Rows {
            table: "fileservers",
            ids: "id AS fileserver_id",
            matter: "intent <> 'retire'",
            nightly: false,
            cases: FILESERVERS,
        }),
        SubjectKind::Key => None,
    }
}

const REPOSITORIES: &str = r#"# Small fleets, and what the goal must return of each: `trued goal test NAME` tries them.
# A repository's keys: name, wanted, bytes, age, removed, removed_for, on.

[[case]]
name = "what is as it ought to be is not returned"
repositories = [{ name = "p", on = ["a", "b", "c"] }]
expect = []

# It fails until p says what makes an exception of it, as in { name = "p", bytes = "2GiB", on = … }. Say the same of q:
# only then it shows that one that was removed is none.
[[case]]
name = "an exception is returned, unless it was removed"
repositories = [
  { name = "p", on = ["a", "b", "c"] },
  { name = "q", on = ["a", "b", "c"], removed = true },
]
expect = ["p"]
"#;

const REPLICAS: &str = r#"# Small fleets, and what the goal must return of each: `trued goal test NAME` tries them.
# A replica's keys: repository, fileserver, state, out_of_sync, damaged, version, verified, since, bytes, packs, loose,
# indexed, scrubbed.

[[case]]
name = "what is as it ought to be is not returned"
repositories = [{ name = "p", on = ["a", "b", "c"] }]
expect = []

# It fails until the replica says what makes an exception of it, as in { repository = "p", fileserver = "a", packs = 60 }.
[[case]]
name = "an exception is returned"
repositories = [{ name = "p", on = ["a", "b", "c"] }]
replicas = [{ repository = "p", fileserver = "a" }]
expect = ["p@a"]
"#;

const FILESERVERS: &str = r#"# Small fleets, and what the goal must return of each: `trued goal test NAME` tries them.
# A fileserver's keys: name, rack, intent, health, counts, empty, free, capacity, used, weight, since, agent, git.

[[case]]
name = "what is as it ought to be is not returned"
fileservers = [{ name = "a" }]
expect = []

# It fails until a says what makes an exception of it, as in { name = "a", health = "offline", since = "20m" }.
[[case]]
name = "an exception is returned"
fileservers = [{ name = "a" }, { name = "b" }]
expect = ["a"]
"#;

#[cfg(test)]
mod tests;
