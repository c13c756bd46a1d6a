//! Integration tests that run the full program as processes on real repositories.

#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::missing_docs_in_private_items,
    reason = "tests"
)]

mod api;
mod apply;
mod backup_goals;
mod backup_restore;
mod balance;
mod batches;
mod bulk;
mod busy;
mod clients;
mod clock_skew;
mod commands;
mod concurrent_pushes;
mod conformance;
mod content_api;
mod corruption;
mod crashes;
mod database_clock;
mod demo;
mod dependencies;
mod deploy_guide;
mod deployment;
mod destructive_goals;
mod differential;
mod disk_faults;
mod disks;
mod drain;
mod drills;
mod dulwich;
mod encryption;
mod fairness;
mod forge;
mod forks;
mod framing;
mod git_faults;
mod git_guide;
mod git_versions;
mod goal_commands;
mod goal_edits;
mod guides;
mod heal;
mod health;
mod journal;
mod key_rotation;
mod large;
mod lfs;
mod lfs_goals;
mod mirrors;
mod pack_checker;
mod policies;
mod ports;
mod postgres;
mod power_loss;
mod pre_receive;
mod probes;
mod purge;
mod push;
mod push_events;
mod push_limits;
mod push_recovery;
mod readiness;
mod reads;
mod records;
mod recovery_key;
mod redis;
mod ref_updates;
mod relapse;
mod removal;
mod restore;
mod restore_in_place;
mod resume;
mod revisions;
mod roll;
mod router;
mod scrub;
mod sighup;
mod small_pushes;
mod soak;
mod ssh;
mod storage_limits;
mod takeover;
mod tenants;
mod tls;
mod traces;
mod traffic;
mod under_load;
mod undo;
mod url_import;
mod usage_errors;
mod web_ui;
