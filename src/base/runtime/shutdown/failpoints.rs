//! Failpoints at which tests crash this process like `kill -9`.
//!
//! Release builds contain none. Debug builds read the file named by `TRUED_TEST_POINTS`. If it
//! contains the failpoint's name, the file is deleted so that it fires only once, and the process
//! is killed without cleanup. With `stop` after the name, the process is suspended until the test
//! kills or resumes it. With `panic`, the calling task panics.

/// Marks a failpoint, such as `removal.marked`.
#[inline]
pub fn failpoint(point: &str) {
    #[cfg(debug_assertions)]
    fire_if_armed(point);
    #[cfg(not(debug_assertions))]
    let _ = point;
}

#[cfg(debug_assertions)]
fn fire_if_armed(point: &str) {
    use rustix::process::{Signal, getpid, kill_process};

    let Some(file) = std::env::var_os("TRUED_TEST_POINTS") else { return };
    let text = std::fs::read_to_string(&file).unwrap_or_default();
    let mut words = text.split_whitespace();
    // If several processes reach the failpoint, only the one that deletes the file fires.
    if words.next() != Some(point) || std::fs::remove_file(&file).is_err() {
        return;
    }

    let action = words.next();
    assert!(action != Some("panic"), "a fault at {point}");
    if action != Some("stop") {
        let _ = kill_process(getpid(), Signal::KILL);
        return;
    }
    let _ = kill_process(getpid(), Signal::STOP);
    // Any thread may receive the signal, so hold this one until the whole process has stopped.
    std::thread::sleep(std::time::Duration::from_secs(1));
}
