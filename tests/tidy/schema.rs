//! Generates `views.md`, `views.sql` and `schema.md` in `docs/reference` from the published
//! relations and the migrations. A test in `trued-db` compares the columns with both engines.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::files::list;
use crate::published::{PRIVATE, PUBLISHED};
use crate::reference::assert_current;

/// Returns the text of all migrations, oldest first.
pub fn migrations() -> String {
    let mut files = list(&["migrations"], ".sql");
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files.into_iter().map(|file| file.text).collect()
}

fn code_list<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().map(|name| format!("`{name}`")).collect::<Vec<_>>().join(", ")
}

/// Returns the Markdown in the `---` comment above the last line of `before`.
fn doc_comment(before: &str) -> String {
    let comment = before.lines().rev().skip(1).map_while(|line| line.strip_prefix("---"));
    let mut lines: Vec<_> = comment.map(|line| line.strip_prefix(' ').unwrap_or(line)).collect();
    lines.reverse();
    lines.join("\n")
}

/// Returns the columns of the first `SELECT` in `query` that names them.
fn view_columns(query: &str) -> Vec<String> {
    let mut selects = query.match_indices("SELECT ").map(|(at, word)| &query[at + word.len()..]);
    let mut outside_parentheses = String::new();
    let mut depth = 0;
    for character in selects.find(|rest| !rest.starts_with('*')).unwrap().chars() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ if depth == 0 => outside_parentheses.push(character),
            _ => {}
        }
    }
    let (columns, _) = outside_parentheses.split_once(" FROM ").unwrap();
    let names = columns.split(',').filter_map(|column| column.trim().rsplit([' ', '.']).next());
    names.map(str::to_owned).collect()
}

/// Returns a view's comment, and the columns that its list does not explain.
fn describe_view(comment: &str, query: &str) -> String {
    // Such a view has the columns of the one that it names.
    if comment.starts_with("The rows of `") {
        return comment.to_owned();
    }
    let items = comment.lines().filter_map(|line| line.strip_prefix("- ")?.split(':').next());
    let explained: String = items.collect();
    let mut columns = view_columns(query);
    columns.retain(|name| !explained.contains(&format!("`{name}`")));
    if columns.is_empty() {
        return comment.to_owned();
    }
    let label = if explained.is_empty() { "Columns" } else { "Other columns" };
    format!("{comment}\n\n{label}: {}.", code_list(columns.iter().map(String::as_str)))
}

/// Lists the columns of a table, each with the comment beside or above it.
pub fn describe_table(body: &str) -> String {
    let mut text = String::new();
    let mut above = Vec::new();
    for line in body.lines().take_while(|line| !line.starts_with(')')).map(str::trim) {
        if let Some(comment) = line.strip_prefix("-- ") {
            above.push(comment);
            continue;
        }
        if line.starts_with(char::is_lowercase) {
            let (name, rest) = line.split_once(' ').unwrap();
            let beside = rest.split_once("-- ").map(|(_, comment)| comment.to_owned());
            writeln!(text, "- `{name}`: {}", beside.unwrap_or_else(|| above.join(" "))).unwrap();
        }
        above.clear();
    }
    text
}

/// Describes the latest definition of a relation. A table's `---` comment replaces its columns.
pub fn describe(sql: &str, name: &str) -> String {
    if let Some((before, _)) = sql.rsplit_once(&format!(" Documents {name}.")) {
        return doc_comment(before);
    }
    if let Some((before, query)) = sql.rsplit_once(&format!(" VIEW {name} AS")) {
        return describe_view(&doc_comment(before), query);
    }
    let (before, body) = sql.rsplit_once(&format!(" TABLE {name} (")).unwrap();
    let comment = doc_comment(before);
    if comment.is_empty() { describe_table(body) } else { comment }
}

#[test]
fn view_reference_is_current() {
    let sql = migrations();
    let mut text = String::new();
    for relation in PUBLISHED.iter().filter(|relation| relation.stable) {
        writeln!(text, "\n## `{}`\n\n{}.\n", relation.name, relation.description).unwrap();
        writeln!(text, "{}", describe(&sql, relation.name).trim()).unwrap();
    }
    assert_current("views.md", &text);
}

/// Returns the name and the text of each view that a file defines, with its `--` comment.
fn view_definitions(sql: &str) -> Vec<(&str, String)> {
    let mut views = Vec::new();
    let mut comment = String::new();
    let mut lines = sql.split_inclusive('\n');
    while let Some(line) = lines.next() {
        let start = ["CREATE VIEW ", "CREATE OR REPLACE VIEW "];
        if let Some(rest) = start.iter().find_map(|start| line.strip_prefix(start)) {
            let mut text = format!("{comment}CREATE VIEW {rest}");
            while !text.ends_with(";\n") {
                text.push_str(lines.next().unwrap());
            }
            views.push((rest.split(' ').next().unwrap(), text));
        }
        if line.starts_with("-- ") {
            comment.push_str(line);
        } else if !line.starts_with("--") {
            comment.clear();
        }
    }
    views
}

#[test]
fn view_sql_reference_is_current() {
    let mut files = list(&["migrations"], ".sql");
    files.sort_by(|a, b| a.path.cmp(&b.path));
    let mut latest = BTreeMap::new();
    for file in &files {
        let engine = ["postgres.sql", "sqlite.sql"].into_iter().find(|it| file.path.ends_with(it));
        for (name, text) in view_definitions(&file.text) {
            latest.insert((name, engine), format!("\n-- From {}.\n{text}", file.path));
        }
    }
    assert_current("views.sql", &latest.into_values().collect::<String>());
}

#[test]
fn schema_reference_is_current() {
    let internal = PUBLISHED.iter().filter(|relation| !relation.stable);
    let text = format!(
        "\n## Internal tables and views\n\n{}.\n\n### `replicas`\n\n{}\n## Private tables\n\n{}.\n",
        code_list(internal.map(|relation| relation.name)),
        describe(&migrations(), "replicas"),
        code_list(PRIVATE),
    );
    assert_current("schema.md", &text);
}
