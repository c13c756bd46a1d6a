//! Rolls a database that is empty, or that went back, forward to the state on the disks.
//!
//! [`rebuild`] reads every disk, for an admin. [`healing`] reads only the repositories that
//! inventory comparisons have found suspect, for a controller. Both use the same `Rebuilder`.
//!
//! Recovery never modifies a replica, and is safe to repeat and to run on a live fleet.

mod backups;
pub mod description;
pub mod disks;
mod error;
pub mod healing;
pub mod policy;
pub mod rebuild;
mod rebuilder;
mod reconcile;
mod records;
pub mod report;
pub mod revocations;
mod roll_forward;

pub use error::{Fault, RecoveryError};

use trued_db::Database;
use trued_rpc::AgentClient;

/// The actor in the audit log. Only the request for a rebuild is an operator's.
const ACTOR: &str = "trued";

/// The database to recover, and a client with a controller's credentials.
#[derive(Clone, Copy)]
pub struct Fleet<'a> {
    pub db: &'a Database,
    pub agents: &'a AgentClient,
}
