//! Helpers for tests that need goals and repairs in a database (feature `test-util`).

#![allow(clippy::expect_used, reason = "test support")]

use std::collections::BTreeMap;

use trued_db::Database;
use trued_db::reconcile::revisions;
use trued_model::revision::{DefinitionFiles, RevisionFiles};

use crate::apply::new_revision;
use crate::overlay::overlay;
use crate::{ActiveDefinitions, Author, Definitions, builtin_files, sql_engine};

/// Stores the built-in files and `operator_files` as one new revision, without a review. Every goal
/// gets an unlimited allowance.
pub async fn install(db: &Database, operator_files: DefinitionFiles) -> ActiveDefinitions {
    edit(db, |_| operator_files.clone()).await
}

/// Like [`install`], for files that derive from those in force. Starts again instead of undoing a
/// revision that is stored meanwhile.
pub async fn edit(
    db: &Database,
    operator_files: impl Fn(&Definitions) -> DefinitionFiles,
) -> ActiveDefinitions {
    store(db, |current| overlay(builtin_files(), &operator_files(current))).await
}

/// Like [`install`], for the files in force with these values.
pub async fn set(db: &Database, values: &[(&str, &str)]) -> ActiveDefinitions {
    let values = values.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned())));
    let files = |current: &Definitions| RevisionFiles {
        builtin: current.files.builtin.clone(),
        operator: with_values(current, &values.clone().collect()),
    };
    store(db, files).await
}

/// Returns the operator's files with these values. Edits a goal's own file as its author would.
pub fn with_values(
    current: &Definitions,
    values: &BTreeMap<String, Option<String>>,
) -> DefinitionFiles {
    let mut edited = current.clone();
    for (key, value) in values {
        let goal = key.strip_prefix("goals.").and_then(|rest| rest.split_once('.'));
        let files = &mut edited.files.operator;
        let own =
            goal.and_then(|(goal, key)| Some((files.get_mut(&format!("goals/{goal}.sql"))?, key)));
        if let Some((text, key)) = own {
            *text = with_header(text, key, value.as_deref());
        } else {
            let values = [(key.clone(), value.clone())].into();
            edited.files.operator = crate::set_values(&edited, &values).expect("invalid value");
        }
    }
    edited.files.operator
}

/// Returns a goal's text with another value for a header key or `param.NAME`, or without the key.
pub fn with_header(text: &str, key: &str, value: Option<&str>) -> String {
    let start = key
        .strip_prefix("param.")
        .map_or_else(|| format!("{key}:"), |name| format!("param: {name} ="));
    let bare = |text: &str| text.replace(' ', "");
    let old = bare(&format!("-- {start}"));
    let kept: String =
        text.split_inclusive('\n').filter(|line| !bare(line).starts_with(&old)).collect();
    value.map(|value| format!("-- {start} {value}\n")).unwrap_or_default() + &kept
}

/// Like [`install`], for a test that chooses the built-in files too.
pub async fn install_files(db: &Database, files: RevisionFiles) -> ActiveDefinitions {
    store(db, |_| files.clone()).await
}

async fn store(db: &Database, files: impl Fn(&Definitions) -> RevisionFiles) -> ActiveDefinitions {
    let active = ActiveDefinitions::load(db).await.expect("failed to load the definitions");
    loop {
        let current = active.current();
        let proposed = Definitions::parse(current.revision + 1, files(&current), sql_engine(db));
        let author = Author { actor: "test", reason: "test" };
        let mut new = new_revision(db, &current, &proposed, author);
        for allowance in new.allowances.values_mut() {
            *allowance = Some(i64::MAX);
        }

        let stored = revisions::store(db, &new).await.expect("failed to store a revision");
        active.refresh().await.expect("failed to load the definitions");
        if stored.is_some() {
            return active;
        }
    }
}
