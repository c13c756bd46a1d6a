//! Domain types, their states, and the rules shared between components.
//!
//! Nothing here does I/O, reads a clock or blocks. Every module may import this one, and it imports
//! none of them. Times are milliseconds since the Unix epoch ([`Millis`]) and sizes are bytes.

pub mod humanize;
pub mod attempt;
pub mod circuit_breaker;
pub mod rng;
pub mod checksum;
pub mod contents;
pub mod cron;
pub mod finding;
pub mod fleet;
pub mod forecast;
pub mod goal;
pub mod grant;
pub mod event;
pub mod hidden_refs;
pub mod hmac;
pub mod id;
pub mod operator;
pub mod per_id;
pub mod published;
pub mod push;
pub mod refname;
pub mod token;
pub mod wire;

/// A timestamp or a duration in milliseconds. Timestamps count from the Unix epoch.
pub type Millis = i64;

/// Maximum lease duration of an attempt or a push. A lease that expires further in the future was
/// granted before the database clock stepped backwards. Its holder may be dead, and honouring it
/// would block takeover until the clock catches up.
pub const MAX_LEASE_DURATION: Millis = 600_000;
