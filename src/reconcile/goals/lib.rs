//! Goals: parsing goal files, evaluating them read-only and converting rows to violations.
//!
//! A goal is a statement about the fleet, written as a SQL query that returns its violations. This
//! crate parses text into [`Goal`]s and evaluates a [`Goal`] at a timestamp into
//! [`Violation`](trued_model::finding::Violation)s, within time and row limits. It does not depend
//! on the `db` crate.

pub mod builtin;
pub mod contract;
pub mod data;
pub mod diagnostic;
mod embedded;
pub mod file;
pub mod fixture;
pub mod functions;
pub mod header;
pub mod library;
pub mod lint;
pub mod overrides;
pub mod schedule;
pub mod session;
pub mod sql;
pub mod sqlstate;
pub mod template;
pub mod token;
pub mod value;
pub mod window;

pub use file::{Budget, Goal};

/// The database engine that a goal is written for. It determines how quotes and comments are
/// tokenized and which file variant is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SqlEngine {
    /// Embedded SQLite database in a single file.
    Sqlite,
    Postgres,
}

impl SqlEngine {
    /// Returns the engine name used in variant file names, such as `<name>.postgres.sql`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Sqlite => "sqlite",
            Self::Postgres => "postgres",
        }
    }
}
