//! The result of importing one source, as JSON and as a line of text.

use crate::failure::format_chain;
use crate::{output, remedy};
use serde::Serialize;
use std::path::Path;
use trued_model::humanize::format_count;
use trued_model::id::RepositoryId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum OutcomeKind {
    Imported,
    /// The repository existed, but was empty.
    Populated,
    /// The repository existed with the same content.
    Exists,
    /// A dry run.
    Planned,
    Refused,
}

#[derive(Debug, Clone, Serialize)]
pub(super) struct ImportOutcome {
    /// Path or URL.
    pub source: String,
    /// Empty for a path that was skipped.
    pub name: String,
    pub outcome: OutcomeKind,
    pub id: Option<RepositoryId>,
    /// Number of replicas created. Repairs add the missing ones when there is capacity.
    pub replicas: usize,
    /// 0 if nothing was created.
    pub replication_factor: u32,
    /// `None` if placement did not run.
    #[serde(skip)]
    pub eligible_fileservers: Option<u32>,
    pub message: String,
    /// Why the repository lacks some of its Git LFS objects.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl ImportOutcome {
    /// Returns an outcome without replicas.
    pub(super) fn new(source: &Path, name: &str, outcome: OutcomeKind, message: String) -> Self {
        Self {
            source: source.display().to_string(),
            name: name.to_owned(),
            outcome,
            id: None,
            replicas: 0,
            replication_factor: 0,
            eligible_fileservers: None,
            message,
            warning: None,
        }
    }

    pub(super) fn refused(source: &Path, name: &str, error: &anyhow::Error) -> Self {
        Self::new(source, name, OutcomeKind::Refused, format_chain(error))
    }

    /// Prints a refusal to stderr, and any other outcome to stdout.
    pub(super) fn print(&self) {
        let Self { name, message, .. } = self;
        let id = self.id.map_or(String::new(), |id| format!(" (repository {id})"));
        let replicas = self.format_created();
        let missing = self.format_missing();
        let line = match self.outcome {
            OutcomeKind::Imported => {
                format!("imported {name}{id}: {replicas} on {message}{missing}")
            }
            OutcomeKind::Populated => {
                format!("populated {name}{id}, which was empty: {replicas} on {message}{missing}")
            }
            OutcomeKind::Planned if self.replicas == 0 => format!("would import {name}: {message}"),
            OutcomeKind::Planned => format!("would import {name}: {replicas}, {message}"),
            OutcomeKind::Exists => format!("skipped {name}: {message}"),
            OutcomeKind::Refused => {
                eprintln!("rejected {}: {message}", self.source);
                return;
            }
        };
        output::line(&line);
    }

    const fn lacks_replicas(&self) -> bool {
        self.replicas < self.replication_factor as usize
    }

    /// Formats the number of created replicas, along with the target if it is higher.
    fn format_created(&self) -> String {
        if self.lacks_replicas() {
            format!("{} of {}", self.replicas, format_count(self.replication_factor, "replica"))
        } else {
            format_count(self.replicas, "replica")
        }
    }

    /// Explains why replicas are missing and how to fix it. Returns an empty string if none are.
    fn format_missing(&self) -> String {
        if !self.lacks_replicas() {
            return String::new();
        }
        let target = self.replication_factor;
        match self.eligible_fileservers {
            Some(eligible) if eligible < target => {
                format!("; {}", remedy::under_replication_hint(&self.name, eligible, target))
            }
            _ => format!("; a repair will add the missing replicas: trued why {}", self.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explains_missing_replicas() {
        let mut outcome = ImportOutcome {
            replicas: 3,
            replication_factor: 3,
            eligible_fileservers: Some(3),
            ..ImportOutcome::new(Path::new("/src"), "a", OutcomeKind::Imported, String::new())
        };
        assert_eq!(outcome.format_created(), "3 replicas");
        assert_eq!(outcome.format_missing(), "");
        outcome.replicas = 2;
        assert_eq!(outcome.format_created(), "2 of 3 replicas");
        assert_eq!(
            outcome.format_missing(),
            "; a repair will add the missing replicas: trued why a"
        );
        outcome.eligible_fileservers = Some(2);
        let expected = "; 3 replicas requested but only 2 fileservers can store one: add a \
                        fileserver, or `trued repo set a --replicas 2`";
        assert_eq!(outcome.format_missing(), expected);
    }
}
