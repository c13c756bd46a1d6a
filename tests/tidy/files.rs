//! Reads the project's text files.

use std::path::{Path, PathBuf};

/// A text file of the project.
pub struct File {
    /// Path relative to the workspace root.
    pub path: String,
    pub text: String,
}

impl File {
    /// Returns the file name up to its first dot.
    pub fn stem(&self) -> &str {
        self.path.rsplit('/').next().unwrap().split('.').next().unwrap()
    }

    /// Returns `path:line` for every line that matches `predicate`.
    pub fn find(&self, predicate: impl Fn(&str) -> bool) -> Vec<String> {
        let matches = (1..).zip(self.text.lines()).filter(|(_, line)| predicate(line));
        matches.map(|(number, _)| format!("{}:{number}", self.path)).collect()
    }
}

pub fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

pub fn read(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the text files at or below `paths` whose names end in `suffix`.
pub fn list(paths: &[&str], suffix: &str) -> Vec<File> {
    let mut pending: Vec<String> = paths.iter().map(|path| (*path).to_owned()).collect();
    let mut files = Vec::new();
    while let Some(path) = pending.pop() {
        if let Ok(entries) = std::fs::read_dir(root().join(&path)) {
            let names = entries.map(|entry| entry.unwrap().file_name());
            pending.extend(names.map(|name| format!("{path}/{}", name.display())));
        } else if path.ends_with(suffix) && !path.starts_with("tests/corpora/") {
            files.push(File { text: read(&path), path });
        }
    }
    assert!(!files.is_empty(), "no *{suffix} file in {paths:?}");
    files
}

/// Returns the Rust sources without test files and trailing test modules.
pub fn production_sources() -> Vec<File> {
    let mut files = list(&["src"], ".rs");
    files.retain(|file| !["/tests", "/testing", "/scratch"].iter().any(|x| file.path.contains(x)));
    for file in &mut files {
        file.text.truncate(file.text.find("#[cfg(test)]\nmod tests {").unwrap_or(file.text.len()));
    }
    files
}
