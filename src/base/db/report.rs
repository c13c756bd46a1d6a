//! Queries behind the `status`, `backlog`, `why` and `top` reports. Each reads an index or a table
//! that is small in a healthy fleet. None scans the replicas.

pub mod activity;
pub mod availability;
pub mod backlog;
pub mod convergence;
pub mod events;
pub mod keyed;
pub mod lag;
pub mod lfs_gaps;
pub mod replica_gaps;
pub mod replicas;
pub mod rows;
pub mod tally;
pub mod timeline;
pub mod traffic;
pub mod trend;

pub use backlog::{BacklogCounts, BacklogFilter, GoalBacklog};
pub use tally::{AttemptTally, EvaluationTally};
pub use timeline::TimelineSubject;
