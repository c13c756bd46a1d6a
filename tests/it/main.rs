//! The whole program, as processes, on real repositories.

#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    clippy::missing_docs_in_private_items,
    missing_docs,
    reason = "tests"
)]

mod api;
mod balance;
mod bench;
mod bulk;
mod busy;
mod commands;
mod conformance;
mod corruption;
mod death;
mod differential;
mod disks;
mod drain;
mod dulwich;
mod edits;
mod files;
mod framing;
mod gits;
mod hangup;
mod heal;
mod large;
mod many;
mod pages;
mod policy;
mod ports;
mod postgres;
mod push;
mod reads;
mod redis;
mod references;
mod refusals;
mod relapse;
mod removal;
mod repairs;
mod restore;
mod resume;
mod router;
mod scrub;
mod seats;
mod settling;
mod soak;
mod split;
mod storm;
#[path = "../support/mod.rs"]
mod support;
mod tls;
#[cfg(feature = "otlp")]
mod traces;
mod trials;
mod under_load;
