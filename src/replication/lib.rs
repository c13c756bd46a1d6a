//! Replication logic shared by routers and workers.

pub mod push_recovery;
