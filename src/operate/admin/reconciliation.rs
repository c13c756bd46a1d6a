//! Goals, their findings, and the attempts of their repairs.

pub mod backlog;
pub mod causes;
pub mod circuit_breakers;
pub mod convergence;
pub(crate) mod goal_status;
pub mod goal_tools;
pub mod goals;
pub mod plans;
pub mod policy;
pub mod revisions;
pub mod undo;
pub mod why;
pub mod work;
