//! Stores a running fleet's policy directly in its database.
//!
//! A command would first simulate the change, which costs more than most tests do. Tests of plans
//! and of their gate use [`crate::goals`].

use std::collections::BTreeMap;
use trued_db::Database;
use trued_model::revision::DefinitionFiles;
use trued_revisions::{Definitions, testing};

/// Changes the policy of a fleet without a plan. Each method stores one revision, in which no goal
/// waits for a confirmation, and panics if the database is down or another revision came first.
pub struct PolicyEditor {
    database_url: String,
}

impl PolicyEditor {
    pub fn new(database_url: impl Into<String>) -> Self {
        Self { database_url: database_url.into() }
    }

    /// Sets values, each given as `KEY=VALUE` like those of `trued policy set`.
    pub fn set(&self, values: &[impl AsRef<str>]) {
        let values = values.iter().map(|value| {
            let (key, value) = value.as_ref().split_once('=').expect("KEY=VALUE");
            (key.to_owned(), Some(value.to_owned()))
        });
        self.store_values(&values.collect());
    }

    /// Restores the defaults of these keys.
    pub fn unset(&self, keys: &[&str]) {
        self.store_values(&keys.iter().map(|key| ((*key).to_owned(), None)).collect());
    }

    /// Sets values of one goal, such as `mode=observe`.
    pub fn set_goal(&self, goal: &str, values: &[&str]) {
        self.set(&values.iter().map(|value| format!("goals.{goal}.{value}")).collect::<Vec<_>>());
    }

    /// Evaluates the named goals every `seconds`.
    pub fn schedule(&self, goals: &[&str], seconds: u32) {
        let schedule = |goal| format!("goals.{goal}.schedule=*/{seconds} * * * * *");
        self.set(&goals.iter().map(schedule).collect::<Vec<_>>());
    }

    /// Adds or replaces the operator's files, given as path and text. They need not be valid.
    pub fn install(&self, files: &[(&str, &str)]) {
        self.store(|current| {
            let mut all = current.files.operator.clone();
            all.extend(files.iter().map(|&(path, text)| (path.to_owned(), text.to_owned())));
            all
        });
    }

    fn store_values(&self, values: &BTreeMap<String, Option<String>>) {
        self.store(|current| testing::with_values(current, values));
    }

    /// Replaces all of the operator's files with those that `edit` returns.
    pub fn store(&self, edit: impl Fn(&Definitions) -> DefinitionFiles) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("build runtime").block_on(async {
            let db = Database::open(&self.database_url).await.expect("open database");
            testing::edit(&db, edit).await;
            db.close().await;
        });
    }
}
