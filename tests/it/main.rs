//! Integration tests that run the full program as processes on real repositories.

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
mod crashes;
mod differential;
mod disks;
mod drain;
mod dulwich;
mod goal_edits;
mod goal_files;
mod framing;
mod git_versions;
mod sighup;
mod heal;
mod large;
mod multi_process;
mod web_ui;
mod pre_receive;
mod ports;
mod postgres;
mod push;
mod reads;
mod redis;
mod ref_updates;
mod usage_errors;
mod relapse;
mod removal;
mod repairs;
mod restore;
mod resume;
mod router;
mod scrub;
mod concurrent_pushes;
mod push_recovery;
mod soak;
mod takeover;
mod chaos;
#[path = "../support/mod.rs"]
mod support;
mod tls;
#[cfg(feature = "otlp")]
mod traces;
mod goal_commands;
mod under_load;
