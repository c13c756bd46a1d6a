//! Admin operations: the rules behind the REST API, the web UI and offline commands.
//!
//! Operations read from the database and write requested changes to it; they never call an agent.
//! Everything else (signing a grant, waking a controller, resolving a path on an agent) is injected
//! as [`AdminHooks`]. This crate does not serve HTTP. The caller authenticates and authorizes
//! the operator, and maps [`AdminError`] to a response.
//!
//! [`inventory`] and [`upload`] are the exceptions. They run in the operator's process and call
//! agents directly.

pub mod adopt;
pub mod availability;
pub mod backlog;
pub mod backups;
pub mod circuit_breakers;
pub mod compare;
pub mod components;
pub mod debug_rules;
pub mod drains;
pub mod dry_run;
pub mod error;
pub mod fileservers;
pub mod forecasts;
pub mod git_tokens;
pub mod goals;
pub mod health_checks;
pub mod history;
pub mod imports;
pub mod inventory;
pub mod join;
pub mod labels;
pub mod lfs;
pub mod limits;
pub mod maintenance_leases;
pub mod mirrors;
pub mod mutes;
pub mod names;
pub mod overrides;
pub mod pagination;
pub mod populate;
pub mod prunes;
pub mod push_log;
pub mod quotas;
pub mod refs;
pub mod removals;
pub mod repositories;
pub mod routing;
pub mod sampler;
pub mod secret;
pub mod ssh_keys;
pub mod state;
pub mod status;
pub mod tokens;
pub mod top;
pub mod trends;
pub mod upload;
pub mod webhooks;
pub mod why;
pub mod work;

pub use error::{AdminError, ErrorKind};
pub use state::{Admin, AdminHooks, ConfiguredLimits};
