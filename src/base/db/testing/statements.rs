//! Extracts the labelled SQL statements from the sources of this crate.

use std::path::{Path, PathBuf};

use crate::Engine;
use crate::engine::{markers, query};

/// A statement and the label from its leading comment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Statement {
    pub label: String,
    pub text: String,
}

impl Statement {
    /// Whether the statement runs on a fleet's database of this engine.
    fn is_for(&self, engine: Engine) -> bool {
        let other_engine = engine.sql(", postgres", ", sqlite");
        !(self.label.ends_with(other_engine) || self.is_for_simulation() || self.is_template())
    }

    /// Whether the statement runs only on a plan's private copy, whose size bounds its scans.
    pub fn is_for_simulation(&self) -> bool {
        self.label.ends_with(", simulation")
    }

    /// Whether the text is a format string, which is no valid SQL until it is filled in.
    pub fn is_template(&self) -> bool {
        self.label.ends_with(", template")
    }

    /// Whether the statement creates a temporary table that other statements read.
    pub fn creates_temp_table(&self) -> bool {
        self.text.contains("CREATE TEMP TABLE")
    }
}

fn collect_sources(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).expect("the database module's sources") {
        let path = entry.expect("failed to read a directory entry").path();
        if path.is_dir() {
            if path.file_name().is_some_and(|name| name != "tests" && name != "testing") {
                collect_sources(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Extracts the string literals that start with an SQL comment.
fn literals(source: &str) -> Vec<String> {
    let starts = source.match_indices("\"/* ").map(|(quote, _)| quote);
    starts.map(|quote| literal_at(source, quote).to_owned()).collect()
}

fn literal_at(source: &str, quote: usize) -> &str {
    let end = if source[..quote].ends_with("r#") { "\"#" } else { "\"" };
    let (text, _) = source[quote + 1..].split_once(end).expect("a string literal is not closed");
    assert!(!text.contains('\\'), "write this statement as a raw string: {text}");
    text
}

/// Returns the statements for a fleet's database, as this engine receives them.
pub fn statements_for(engine: Engine) -> Vec<Statement> {
    let mut statements = statements();
    statements.retain(|statement| statement.is_for(engine));
    for statement in &mut statements {
        statement.text = markers::expand(&statement.text, engine).into_owned();
    }
    statements
}

/// Returns all statements as they are written.
pub fn statements() -> Vec<Statement> {
    let mut files = Vec::new();
    collect_sources(Path::new(env!("CARGO_MANIFEST_DIR")), &mut files);
    let mut statements = Vec::new();
    for file in files {
        let source = std::fs::read_to_string(&file).expect("failed to read a source file");
        let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
        let source = code.collect::<Vec<_>>().join("\n");
        for text in literals(&source) {
            let label = query::label(&text).to_owned();
            statements.push(Statement { label, text });
        }
    }
    assert!(statements.len() > 80, "only {} statements were found", statements.len());
    statements.sort_by_key(|statement| (!statement.creates_temp_table(), statement.label.clone()));
    statements
}
