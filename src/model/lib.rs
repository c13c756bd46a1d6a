//! Domain types, their states, and the rules shared between components.
//!
//! Nothing here does I/O, reads a clock or blocks. Every other crate may depend on this one, and it
//! depends on none of them. Times are milliseconds since the Unix epoch ([`Timestamp`]), durations
//! are milliseconds ([`DurationMs`]) and sizes are bytes.

pub mod attempt;
pub mod checksum;
pub mod circuit_breaker;
pub mod client;
pub mod contents;
pub mod cron;
pub mod debug_rule;
pub mod event;
pub mod finding;
pub mod fleet;
pub mod forecast;
pub mod git_token;
pub mod goal;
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
pub mod operator;
pub mod per_id;
pub mod permissions;
pub mod published;
pub mod push;
pub mod refname;
pub mod rng;
pub mod route_override;
pub mod routing_rules;
pub mod ssh_key;
pub mod traffic;
pub mod units;
pub mod wire;

/// A point in time, in milliseconds since 1970-01-01 UTC.
pub type Timestamp = i64;

/// A length of time in milliseconds, as stored in the database.
pub type DurationMs = i64;

/// Maximum lease duration of an attempt or a push. A lease that expires further in the future was
/// granted before the database clock stepped backwards. Its holder may be dead, and honouring it
/// would block takeover until the clock catches up.
pub const MAX_LEASE_DURATION: DurationMs = 600_000;
