//! An operator who has a fileserver emptied all through a storm.

use crate::router::said;
use crate::support::process::trued;
use crate::support::up::copies;
use crate::support::{secs, until};
use serde_json::Value;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// So long one drain is waited for.
pub const PATIENCE: Duration = secs(180);

/// Asks until the answer is as it is waited for: the database may be away, and a drain is refused while too many
/// fileservers are.
fn insist(api: &str, words: &[&str], is_good: impl Fn(&Value) -> bool) -> Value {
    let mut answer = Value::Null;
    until(&words.join(" "), secs(600), || {
        let output = trued().args(["--url", api, "-o", "json"]).args(words).output().expect("it runs");
        answer = serde_json::from_slice(&output.stdout).unwrap_or_default();
        if output.status.success() && is_good(&answer) { Ok(()) } else { Err(said(&output)) }
    });
    answer
}

/// Empties a fileserver that has a copy of this repository, lets it serve again, and goes on to the next, until the storm
/// is over. Repairs that troubles break off back off for minutes: a drain that takes longer than [`PATIENCE`] is taken
/// back, so that there is always one at work. Says how many came to their end.
///
/// No copy goes while its siblings are behind, which in a storm they may be all the time. With `to_its_end` the drain that
/// is at work when the storm is over is not taken back, and must end.
pub fn one_after_the_other(api: &str, repository: &str, over: &AtomicBool, to_its_end: bool) -> usize {
    let mut emptied = 0;
    for turn in (0..usize::MAX).take_while(|_| !over.load(Ordering::Relaxed)) {
        let all = copies(&insist(api, &["repo", "show", repository], |_| true));
        let name = &all[turn % all.len()].fileserver;
        insist(api, &["fileserver", "evacuate", name, "--reason", "a test"], |_| true);
        let began = Instant::now();
        let shown = insist(api, &["fileserver", "show", name], |shown| {
            let given_up =
                if over.load(Ordering::Relaxed) { !to_its_end } else { began.elapsed() > PATIENCE };
            shown["replicas"] == 0 || given_up
        });
        if shown["replicas"] == 0 {
            println!("{name} is empty after {:.0?}; calm: {}", began.elapsed(), over.load(Ordering::Relaxed));
            emptied += 1;
        } else {
            println!(
                "{name} is not empty after {:.0?}: {}",
                began.elapsed(),
                insist(api, &["backlog"], |_| true)
            );
        }
        insist(api, &["fileserver", "serve", name, "--reason", "a test"], |_| true);
    }
    emptied
}
