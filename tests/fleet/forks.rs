//! Forks a repository that never changes while faults are injected. Each fork must be complete or
//! absent.

use super::components::ChaosFleet;
use super::corruption::{REPLICATION_FACTOR, healthy_replicas_of};
use std::time::{Duration, Instant};
use trued_testkit::git::output_text;
use trued_testkit::process::Process;
use trued_testkit::source::{heavy, references};
use trued_testkit::{secs, wait_until};

/// The name of the forked repository.
pub const TEMPLATE: &str = "template";
/// Smaller repositories are copied instead of shared.
const TEMPLATE_BYTES: usize = 1_200_000;
/// Most forks during a run. Each is checked before every wipe of a disk.
const MAX_FORKS: u32 = 12;

/// Imports the template.
pub fn import_template(fleet: &ChaosFleet) {
    let source = heavy(&fleet.directory, TEMPLATE, TEMPLATE_BYTES);
    let replicas = REPLICATION_FACTOR.to_string();
    fleet.run_ok(&["repo", "import", source.to_str().expect("text"), "--replicas", &replicas]);
}

/// Starts forks without waiting for them, so that they overlap with the next faults.
pub struct Forker {
    interval: Duration,
    next: Instant,
    /// The client that creates `fork-N`, at index N.
    clients: Vec<Process>,
}

impl Forker {
    /// Spreads the forks over a run of this duration.
    pub fn new(duration: Duration) -> Self {
        let interval = (duration / MAX_FORKS).max(secs(5));
        Self { interval, next: Instant::now(), clients: Vec::new() }
    }

    pub fn fork_if_due(&mut self, fleet: &ChaosFleet) {
        if Instant::now() >= self.next {
            self.next = Instant::now() + self.interval;
            let name = format!("fork-{}", self.clients.len());
            self.clients.push(fleet.spawn(&["repo", "fork", TEMPLATE, &name]));
        }
    }

    /// Call this after the faults. Checks that acknowledged forks exist, repeats those that do not
    /// exist, and waits until all of them are healthy and have the template's refs.
    pub fn assert_complete(&mut self, fleet: &ChaosFleet, timeout: Duration) {
        let expected = references(&fleet.directory.join(TEMPLATE));
        let mut acknowledged = 0;
        for (number, client) in self.clients.iter_mut().enumerate() {
            let name = format!("fork-{number}");
            if client.wait_for_exit(secs(60)) == Some(0) {
                acknowledged += 1;
            } else {
                wait_until(&format!("{name} can be repeated"), timeout, || {
                    let output = fleet.run(&["repo", "fork", TEMPLATE, &name]);
                    let exists = !fleet.replicas(&name).is_empty();
                    if exists { Ok(()) } else { Err(output_text(&output)) }
                });
            }
            wait_until(&format!("{name} is complete"), timeout, || {
                let found = references(&healthy_replicas_of(fleet, &name)?[0].path);
                if found == expected { Ok(()) } else { Err(found) }
            });
        }
        println!("forks: {}, of which acknowledged: {acknowledged}", self.clients.len());
    }
}

/// Whether the template and those of its forks that no client pushes to are healthy.
pub fn are_healthy(fleet: &ChaosFleet) -> bool {
    let forks = fleet.repository_names().map(|names| {
        names.into_iter().filter(|name| name == TEMPLATE || name.starts_with("fork-"))
    });
    forks.is_some_and(|mut names| names.all(|name| healthy_replicas_of(fleet, &name).is_ok()))
}
