//! Tests that combine several crates in one process.

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "tests may panic")]

mod balance;
mod databases;
mod derived_subjects;
mod dry_runs;
mod fuzz;
mod gate;
mod goal_sandbox;
mod goals;
mod new_repository_rules;
mod push_protocol;
mod recipes;
mod simulation;
