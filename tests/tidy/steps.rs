//! SQL selects repair steps by their properties, in the table `steps`. A list of names would miss
//! the next step.

use crate::assert_none;
use crate::files::{list, production_sources, read};

fn step_names() -> Vec<String> {
    let source = read("src/base/model/step.rs");
    let (declaration, _) = source.split_once("\n);").unwrap();
    let names =
        declaration.lines().filter_map(|line| line.split_once(" = \"")?.1.split('"').next());
    names.map(str::to_owned).collect()
}

/// Returns the literals that name a step. Repairs and recovery holds have some of the same names,
/// so a literal counts only if the last such column before it is a step.
fn named_steps<'a>(text: &str, names: &'a [String]) -> Vec<&'a str> {
    let is_step = |at: usize| {
        let words = text[..at].rsplit(|c: char| !c.is_ascii_alphanumeric());
        let mut columns = words.filter(|word| ["step", "steps", "repair", "hold"].contains(word));
        columns.next().is_some_and(|column| column.starts_with("step"))
    };
    let is_named =
        |name: &&String| text.match_indices(&format!("'{name}'")).any(|(at, _)| is_step(at));
    names.iter().filter(is_named).map(String::as_str).collect()
}

#[test]
fn sql_names_no_step() {
    let names = step_names();
    assert!(names.len() > 20, "found only {names:?}");
    let mut files = list(&["migrations", "goals"], ".sql");
    files.retain(|file| !file.path.starts_with("migrations/0100_baseline/"));
    files.extend(production_sources());
    assert_none(files.iter().flat_map(|file| {
        let found = named_steps(&file.text, &names);
        found.into_iter().map(|name| format!("{}: '{name}'", file.path))
    }));
}

#[test]
fn a_step_is_found_however_it_is_compared() {
    let names = step_names();
    for sql in [
        "WHERE a.step <> 'move'",
        "WHERE attempt_step IN ('other',\n 'move')",
        "CASE step WHEN 'move' THEN 1 END",
        "SELECT 1 FROM steps WHERE name = 'move'",
    ] {
        assert_eq!(named_steps(sql, &names), ["move"], "{sql}");
    }
    assert!(named_steps("SELECT step FROM attempts WHERE repair = 'move'", &names).is_empty());
}
