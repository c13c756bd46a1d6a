//! Domain types, their states, and the rules shared between components.
//!
//! Nothing here does I/O, reads a clock or blocks. Every other crate may depend on this one, and it
//! depends on none of them.

pub mod attempt;
pub mod audit;
pub mod backoff;
pub mod backup_restore;
pub mod base;
pub mod branch_rules;
pub mod checksum;
pub mod circuit_breaker;
pub mod client;
pub mod clock_state;
pub mod cron;
pub mod debug_rule;
pub mod digest;
pub mod event;
pub mod exception;
pub mod finding;
pub mod fleet;
pub mod fleet_description;
pub mod goal;
pub mod goal_check;
pub mod grant;
pub mod hidden_refs;
pub mod hmac;
pub mod humanize;
pub mod id;
pub mod key;
pub mod keyword;
pub mod labels;
pub mod lfs;
pub mod mirror;
mod mirror_settings;
mod object_format;
pub mod operator;
pub mod permissions;
pub mod placement;
pub mod postgres_session;
pub mod published;
pub mod push;
pub mod query;
pub mod record;
pub mod recovery_hold;
pub mod recovery_key;
pub mod refname;
pub mod refusal;
pub mod request_counts;
pub mod restore;
pub mod revision;
pub mod revocation;
pub mod rng;
pub mod roll_forward;
pub mod route_override;
pub mod routing_rules;
pub mod settings;
pub mod simulation;
pub mod sql;
pub mod ssh_key;
pub mod step;
pub mod storage_limit;
mod time;
pub mod token;
pub mod traffic;
pub mod units;
pub mod version;
pub mod wire;
pub mod write_gate;

pub use time::{Millis, Timestamp};
pub use units::ByteSize;

use std::time::Duration;

/// Maximum lease duration of an attempt or a push. A lease that expires further in the future was
/// granted before the database clock stepped backwards. Its holder may be dead, and honouring it
/// would block takeover until the clock catches up.
pub const MAX_LEASE_DURATION: Duration = Duration::from_mins(10);
