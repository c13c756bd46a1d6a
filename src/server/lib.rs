//! Process wiring: the only place where the components are built from the configuration and
//! connected.
//!
//! [`process`] runs a single component and [`local`] runs a whole fleet. This crate logs but never
//! prints. The caller parses arguments, reports progress and maps [`ServerError`] to an exit code.

pub mod credentials;
pub mod database;
mod dependencies;
pub mod error;
pub mod files;
pub mod join;
pub mod local;
mod notify;
mod probes;
pub mod process;
mod repairs;
mod route;
pub mod settings;
mod ssh;
mod startup;
pub mod stores;
mod validation;
pub mod wiring;

pub use error::{ErrorKind, ServerError};
pub use settings::ProcessConfig;
