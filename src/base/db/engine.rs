//! The two database engines: connections, health, migrations, transactions and statements.
//!
//! Other modules reach an engine through [`query`] and [`transaction`], and do not depend on which
//! one is in use except to choose between variants of a statement.

pub mod address;
pub mod backpressure;
pub(crate) mod batches;
pub mod health;
pub(crate) mod pool_monitor;
pub(crate) mod postgres;
pub mod query;
pub(crate) mod schema;
pub(crate) mod spare_reader;
pub(crate) mod sqlite;
pub(crate) mod timeouts;
pub(crate) mod transaction;
pub(crate) mod values;
pub(crate) mod write_times;
