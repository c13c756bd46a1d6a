//! Database access for SQLite and PostgreSQL. Contains all SQL except goal queries, one function
//! per statement.
//!
//! Each statement starts with a unique `module::name` label, which identifies it in errors and in
//! the database's activity view. A label that ends in `, postgres` or `, sqlite` marks a variant
//! for one engine, and `, simulation` a statement for a plan's private copy. A test prepares every
//! statement where it runs, except the format strings, whose labels end in `, template`.
//!
//! Write variants only if the engines need different queries. For less, use a marker:
//!
//! | Marker | Meaning |
//! |---|---|
//! | `id {IN $1}`, `id {NOT IN $1}` | `$1` is a list: `Ids` or `Strings` |
//! | `id {IN (SELECT …)}` | PostgreSQL collects the IDs and looks each up, instead of joining |
//! | `{PAIR (a, b) IN $1, $2}` | The columns match one of the pairs given to `bind_pairs` |
//! | `FROM {ROWS $1 AS t (id BIGINT, …)}` | `$1` is a JSON array of objects with these fields |
//! | `{FOR UPDATE …}` | Any row lock. Omitted on SQLite, where a transaction locks the file |
//! | `{postgres: …}`, `{sqlite: …}` | A cast, hint or function name for that engine only |
//!
//! SQLite needs a `WHERE`, if only `WHERE true`, between `FROM` and `ON CONFLICT`. On PostgreSQL,
//! the view `clock` advances during a statement, so times that must agree come from one reading.
//!
//! Transactions are short and never span an agent call.
//! The lock order is the repository row, then its replicas. The frequent statements of repairs are
//! set-based, and concurrent calls share them; see `engine::batches`.
//!
//! SQLite uses one write connection and a read-only pool, and other processes may share the file.
//! PostgreSQL uses one pool, which is replaced when the server hangs, becomes read-only or fails
//! over; no code depends on session state, beyond what `engine::session` sets up. Use `db.read`
//! for a read, `db.write` for a single write and `Tx` for a transaction.
//!
//! A fileserver and its replicas are *countable* if the replicas count towards the replication
//! factor (`fileservers.counts_for_replication`).

pub mod access;
pub mod clock_state;
pub mod description;
pub mod engine;
pub mod error;
pub mod events;
mod pack_stats;
pub mod policy;
pub mod rebuild;
pub mod reconcile;
pub mod report;
mod repository_lock;
pub mod route_leases;
pub mod scratch;
pub mod serving;
pub mod settings;
pub mod simulation;
pub mod storage;
pub mod topology;
pub mod webhook_events;
pub mod write_gate;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use engine::{Database, Engine};
pub use error::{DatabaseError, Result};
