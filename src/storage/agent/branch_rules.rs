//! Keeps the newest copy of the fleet's branch rules for a rebuild of the database. Routers enforce
//! the rules; the agent does not interpret them.

use super::durable::{self, Durability};
use super::layout::RootLayout;
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};
use trued_model::wire::BranchRulesCopy;

/// The file `branch-rules.json`. All methods but [`Self::version`] block.
#[derive(Debug)]
pub(super) struct BranchRulesFile {
    /// Locked during each access.
    path: Mutex<PathBuf>,
    version: AtomicI64,
}

impl BranchRulesFile {
    /// An unreadable file does not keep the agent from serving, because a controller replaces it.
    pub(super) fn open(layout: &RootLayout) -> Self {
        let file =
            Self { path: Mutex::new(layout.branch_rules_file()), version: AtomicI64::new(0) };
        if let Err(error) = file.read() {
            let error = &error as &dyn std::error::Error;
            tracing::warn!(error, "cannot read branch-rules.json; waiting for a new copy");
        }
        file
    }

    /// Returns 0 if the file is missing or unreadable.
    pub(super) fn version(&self) -> i64 {
        self.version.load(Ordering::Relaxed)
    }

    /// Returns `None` only if there is no file.
    pub(super) fn read(&self) -> io::Result<Option<BranchRulesCopy>> {
        let path = self.path.lock();
        let found = match std::fs::read(&*path) {
            Ok(bytes) => parse(&bytes).map(Some),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        };
        let version = if let Ok(Some(copy)) = &found { copy.version } else { 0 };
        self.version.store(version, Ordering::Relaxed);
        found
    }

    /// Durably stores `copy`, unless the file is at least as new.
    pub(super) fn keep_newest(&self, copy: &BranchRulesCopy) -> io::Result<()> {
        let path = self.path.lock();
        if copy.version > self.version() {
            durable::write(&path, &serde_json::to_vec(copy)?, Durability::Durable)?;
            self.version.store(copy.version, Ordering::Relaxed);
        }
        Ok(())
    }
}

fn parse(bytes: &[u8]) -> io::Result<BranchRulesCopy> {
    let copy: BranchRulesCopy = serde_json::from_slice(bytes)?;
    if !copy.is_intact() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the digest does not match"));
    }
    Ok(copy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_model::branch_rules::BranchRules;

    fn copy(version: i64) -> BranchRulesCopy {
        BranchRulesCopy::new(&BranchRules { version, rules: Vec::new() })
    }

    #[test]
    fn keeps_the_newest_copy_across_restarts_and_reports_damage() {
        let directory = tempfile::tempdir().unwrap();
        let layout = RootLayout::new(directory.path());
        let file = BranchRulesFile::open(&layout);
        assert_eq!(file.read().unwrap(), None);
        file.keep_newest(&copy(7)).unwrap();
        file.keep_newest(&copy(6)).unwrap();
        let file = BranchRulesFile::open(&layout);
        assert_eq!(file.version(), 7);
        assert_eq!(file.read().unwrap(), Some(copy(7)));

        let text = std::fs::read_to_string(layout.branch_rules_file()).unwrap();
        std::fs::write(layout.branch_rules_file(), text.replace(":7,", ":8,")).unwrap();
        let file = BranchRulesFile::open(&layout);
        assert!(file.read().is_err());
        assert_eq!(file.version(), 0);
        file.keep_newest(&copy(7)).unwrap();
        assert_eq!(file.read().unwrap(), Some(copy(7)));
    }
}
