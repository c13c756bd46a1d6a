//! Process wiring: the only place where the components are built from the configuration and
//! connected.
//!
//! [`process`] runs a single component and [`local`] runs a whole fleet. This crate logs but never
//! prints. The caller parses arguments, reports progress and maps [`ServerError`] to an exit code.

mod admin_storage;
pub mod allocator;
pub mod credentials;
pub mod database;
pub mod dependencies;
pub mod error;
pub mod goal_evaluator;
mod heartbeat;
pub mod join;
mod lfs_choice;
mod listeners;
pub mod local;
mod membership;
mod notify;
mod placement;
mod probes;
pub mod process;
pub mod recovery_key;
pub mod settings;
mod shutdown;
mod sighup;
mod simulator;
mod ssh;
mod startup;
pub mod stores;
mod validation;
mod wiring;

pub use error::{ErrorKind, ServerError};
pub use settings::ProcessConfig;
pub use trued_agent::run_pack_checker_if_requested;
