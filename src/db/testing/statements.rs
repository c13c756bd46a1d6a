//! Extracts the labelled SQL statements from the sources of this crate.

#![allow(missing_docs, clippy::must_use_candidate, reason = "test support")]

use crate::Engine;
use std::path::{Path, PathBuf};

/// A statement and the label from its leading comment.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Statement {
    pub label: String,
    pub text: String,
}

impl Statement {
    pub fn is_for(&self, engine: Engine) -> bool {
        match engine {
            Engine::Sqlite => !self.label.ends_with(", postgres"),
            Engine::Postgres => !self.label.ends_with(", sqlite"),
        }
    }

    /// Whether the statement creates a temporary table that other statements read.
    pub fn creates_temp_table(&self) -> bool {
        self.text.contains("CREATE TEMP TABLE")
    }
}

fn sources(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(directory).expect("the database module's sources") {
        let path = entry.expect("failed to read a directory entry").path();
        if path.is_dir() {
            if path.file_name().is_some_and(|name| name != "tests" && name != "testing") {
                sources(&path, found);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

/// Extracts the string literals that start with an SQL comment, unescaped as by the compiler.
fn literals(source: &str) -> Vec<String> {
    let mut texts = Vec::new();
    let mut rest = source;
    while let Some(at) = rest.find("\"/* ") {
        let mut text = String::new();
        let mut characters = rest[at + 1..].char_indices();
        let mut end = rest.len();
        while let Some((offset, character)) = characters.next() {
            match character {
                '"' => {
                    end = at + 1 + offset + 1;
                    break;
                }
                '\\' => match characters.next().map(|(_, next)| next) {
                    Some('\n') => {
                        let after = characters.as_str();
                        let skipped = after.len() - after.trim_start().len();
                        for _ in 0..after[..skipped].chars().count() {
                            characters.next();
                        }
                    }
                    Some(other) => text.push(other),
                    None => {}
                },
                other => text.push(other),
            }
        }
        texts.push(text);
        rest = &rest[end..];
    }
    texts
}

pub fn statements() -> Vec<Statement> {
    let mut files = Vec::new();
    sources(Path::new(env!("CARGO_MANIFEST_DIR")), &mut files);
    let mut statements = Vec::new();
    for file in files {
        let source = std::fs::read_to_string(&file).expect("failed to read a source file");
        let code = source.lines().filter(|line| !line.trim_start().starts_with("//"));
        let source = code.collect::<Vec<_>>().join("\n");
        for text in literals(&source) {
            let label =
                text.trim_start_matches("/* ").split(" */").next().unwrap_or_default().to_owned();
            statements.push(Statement { label, text });
        }
    }
    assert!(statements.len() > 80, "only {} statements were found", statements.len());
    statements.sort_by_key(|statement| (!statement.creates_temp_table(), statement.label.clone()));
    statements
}
