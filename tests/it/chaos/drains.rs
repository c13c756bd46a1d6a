//! Simulates an operator who drains fileservers throughout the chaos test.

use serde_json::Value;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use trued_testkit::git::output_text;
use trued_testkit::process::trued;
use trued_testkit::up::replicas;
use trued_testkit::{secs, wait_until};

/// Time limit for one drain.
pub const DRAIN_TIMEOUT: Duration = secs(180);

/// Retries a command until it succeeds and its output satisfies the predicate. The database may be
/// down, and drains are rejected while too many fileservers are.
fn retry_command(api: &str, args: &[&str], accept: impl Fn(&Value) -> bool) -> Value {
    let mut response = Value::Null;
    wait_until(&args.join(" "), secs(600), || {
        let output =
            trued().args(["--url", api, "-o", "json"]).args(args).output().expect("run trued");
        response = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() && accept(&response) {
            Ok(())
        } else {
            Err(output_text(&output))
        }
    });
    response
}

/// Drains a fileserver that stores this repository, returns it to service and repeats until the
/// faults end. Returns the number of completed drains. Interrupted repairs back off for minutes, so
/// a drain that exceeds [`DRAIN_TIMEOUT`] is cancelled to keep one active.
///
/// A replica is not removed while the others lag, which may be always under faults. If
/// `finish_last` is set, the last drain is not cancelled and must complete.
pub fn drain_repeatedly(
    api: &str,
    repository: &str,
    stopped: &AtomicBool,
    finish_last: bool,
) -> usize {
    let mut drained = 0;
    for turn in (0..usize::MAX).take_while(|_| !stopped.load(Ordering::Relaxed)) {
        let all = replicas(&retry_command(api, &["repo", "show", repository], |_| true));
        let name = &all[turn % all.len()].fileserver;
        retry_command(api, &["fileserver", "evacuate", name, "--reason", "a test"], |_| true);
        let started = Instant::now();
        let shown = retry_command(api, &["fileserver", "show", name], |shown| {
            let given_up = if stopped.load(Ordering::Relaxed) {
                !finish_last
            } else {
                started.elapsed() > DRAIN_TIMEOUT
            };
            shown["replicas"] == 0 || given_up
        });
        if shown["replicas"] == 0 {
            println!(
                "{name} is empty after {:.0?}; faults ended: {}",
                started.elapsed(),
                stopped.load(Ordering::Relaxed)
            );
            drained += 1;
        } else {
            println!(
                "{name} is not empty after {:.0?}: {}",
                started.elapsed(),
                retry_command(api, &["backlog"], |_| true)
            );
        }
        retry_command(api, &["fileserver", "serve", name, "--reason", "a test"], |_| true);
    }
    drained
}
