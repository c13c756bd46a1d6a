//! The state of the repair loop: goals are evaluated into findings, and findings get attempts.
//!
//! Also holds what the controllers need to run it: leases, triggers and the expiry of history.

pub mod attempts;
pub mod budgets;
pub mod candidates;
pub mod change_probes;
pub mod circuit_breakers;
pub mod findings;
pub mod goals;
pub mod history;
pub mod leases;
pub mod misdated;
pub mod programs;
pub mod recovery_hold;
pub mod repository_state;
pub mod revisions;
pub mod revocation_cursors;
pub mod scans;
