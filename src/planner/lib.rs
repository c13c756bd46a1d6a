//! Repair definitions, replica placement and planning. The only I/O is reading repair files.
//!
//! A repair performs one safe step and ends, and then the goal is evaluated again. Planning turns a
//! finding and a fleet snapshot into a fully specified
//! [`QueryPlan`](trued_model::attempt::QueryPlan) or a deferral. Time and random seeds are
//! arguments. This module does not depend on goals, the database or agents.

pub mod scheduler;
pub mod registry;
pub mod feasibility;
pub mod file;
pub mod library;
pub mod limits;
pub mod placement;
pub mod plan;
pub mod in_flight;
pub mod safety;
pub mod units;
pub mod view;

#[cfg(any(test, feature = "test-util"))]
pub mod testing;

pub use registry::RepairRegistry;
pub use file::Repair;
pub use library::RepairSet;
