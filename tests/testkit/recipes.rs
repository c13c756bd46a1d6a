//! Finds the goals that the documentation tells its readers to copy.

use crate::markdown::{self, Block};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// A `sql` block that starts with a summary.
#[derive(Debug, Clone)]
pub struct Recipe {
    /// From the last `NAME.sql` in the prose before the block.
    pub name: String,
    pub text: String,
    pub page: PathBuf,
}

impl Recipe {
    /// Returns the goal's path in a revision.
    pub fn path(&self) -> String {
        format!("goals/{}.sql", self.name)
    }

    /// Returns a copy in which `from`, which must occur, is replaced.
    #[must_use]
    #[track_caller]
    pub fn replace(&self, from: &str, to: &str) -> Self {
        assert!(self.text.contains(from), "{} has no {from:?}", self.name);
        Self { text: self.text.replace(from, to), ..self.clone() }
    }
}

/// Returns the recipes of the README and of every page in `docs`.
pub fn recipes() -> Vec<Recipe> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut pending = vec![root.join("README.md"), root.join("docs")];
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.extend(recipes_of(&path));
        }
    }
    found.sort_by(|a, b| a.name.cmp(&b.name));
    found
}

/// Returns the recipe that is saved as `NAME.sql`.
#[track_caller]
pub fn recipe(name: &str) -> Recipe {
    let found = recipes().into_iter().find(|recipe| recipe.name == name);
    found.unwrap_or_else(|| panic!("no page has a recipe {name}.sql"))
}

/// Returns the data files that the recipes read, by their paths in a revision.
pub fn data_files() -> BTreeMap<String, String> {
    let blocks = markdown::blocks(include_str!("../../docs/how-to/set-a-policy.md"));
    let file = |block: Block<'_>| {
        let (before, _) = block.prose.rsplit_once(".csv`:").filter(|_| block.language == "text")?;
        Some((format!("{}.csv", before.rsplit('`').next()?), block.code.to_owned()))
    };
    blocks.into_iter().filter_map(file).collect()
}

fn recipes_of(page: &Path) -> Vec<Recipe> {
    let content = std::fs::read_to_string(page).unwrap();
    let mut name = None;
    let mut found = Vec::new();
    for Block { prose, language, code: text } in markdown::blocks(&content) {
        let file = prose.rsplit_once(".sql`");
        name = file.and_then(|(before, _)| before.rsplit(['`', '/']).next()).or(name);
        if language == "sql" && text.starts_with("-- summary:") {
            let Some(name) = name.take() else {
                panic!("{} names no file for:\n{text}", page.display())
            };
            found.push(Recipe { name: name.into(), text: text.into(), page: page.into() });
        }
    }
    found
}
