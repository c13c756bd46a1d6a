//! Helpers for tests that need goals and repairs in a database (feature `test-util`).

#![allow(clippy::expect_used, reason = "test support")]

use trued_db::Database;
use trued_db::reconcile::revisions;
use trued_model::revision::{DefinitionFiles, RevisionFiles};

use crate::apply::new_revision;
use crate::files::overlay;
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
        operator: crate::set_values(current, &values.clone().collect()).expect("invalid value"),
    };
    store(db, files).await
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
