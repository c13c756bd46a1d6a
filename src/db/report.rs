//! Queries behind the `status`, `backlog` and `why` reports. Each is bounded and reads an index or
//! a table that is small in a healthy fleet. None scans the replicas.

pub mod backlog;
pub mod trend;
pub(super) mod selective;
pub mod keyed;
pub mod timeline;
pub mod tally;
pub mod activity;

pub use backlog::{BacklogCounts, BacklogFilter, BacklogRow};
pub use timeline::{TimelineSubject, AttemptRow, ClosedFindingRow, InventoryDriftRow};
pub use tally::{AttemptTally, EvaluationTally};
pub use activity::LiveAttemptRow;
