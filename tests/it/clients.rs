//! Git clients that push and clone continuously, for tests in which no operation may fail.

use crate::concurrent_pushes::StopOnDrop;
use crate::push::clone_with_commit;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use trued_testkit::git::{git, git_client, git_client_ok, output_text};
use trued_testkit::{secs, wait_until};

/// The state of the running clients. They never retry.
#[derive(Default)]
pub struct Clients {
    stop: AtomicBool,
    pushes: AtomicUsize,
    clones: AtomicUsize,
    failures: Mutex<Vec<String>>,
}

impl Clients {
    /// Runs `test` while one client for each URL pushes to it, and another clones them in turn.
    /// Panics if an operation failed or an acknowledged push is missing afterwards. The
    /// repositories must have a commit.
    pub fn run(directory: &Path, urls: &[String], test: impl FnOnce(&Self)) {
        let clients = &Self::default();
        let tips: Vec<String> = std::thread::scope(|scope| {
            let stop = StopOnDrop(&clients.stop);
            let mut pushers = Vec::new();
            for (index, url) in urls.iter().enumerate() {
                let branch = format!("client-{index}");
                let clone = clone_with_commit(directory, url, &branch);
                pushers.push(scope.spawn(move || clients.push_until_stopped(&clone, &branch)));
            }
            scope.spawn(move || clients.clone_until_stopped(directory, urls));
            clients.wait_for_progress();
            test(clients);
            clients.wait_for_progress();
            drop(stop);
            pushers.into_iter().map(|pusher| pusher.join().unwrap()).collect()
        });
        clients.assert_no_failure();
        for (url, tip) in urls.iter().zip(tips) {
            let refs = git_client_ok(directory, &["ls-remote", url]);
            assert!(refs.contains(&tip), "{url} has lost {tip}: {refs}");
        }
    }

    /// Waits for four more pushes and one more clone. Panics if any operation has failed.
    pub fn wait_for_progress(&self) {
        let push_target = self.pushes.load(Ordering::Relaxed) + 4;
        let clone_target = self.clones.load(Ordering::Relaxed) + 1;
        wait_until("the clients make progress", secs(120), || {
            self.assert_no_failure();
            let pushed = self.pushes.load(Ordering::Relaxed);
            let cloned = self.clones.load(Ordering::Relaxed);
            if pushed >= push_target && cloned >= clone_target {
                return Ok(());
            }
            Err(format!("{pushed} of {push_target} pushes, {cloned} of {clone_target} clones"))
        });
    }

    fn assert_no_failure(&self) {
        let failures = self.failures.lock().unwrap().clone();
        assert!(failures.is_empty(), "client operations failed: {failures:#?}");
    }

    /// Returns the last acknowledged ref, as `git ls-remote` prints it.
    fn push_until_stopped(&self, clone: &Path, branch: &str) -> String {
        let mut tip = git(clone, &["rev-parse", "HEAD"]);
        let mut acknowledged = String::new();
        while !self.stop.load(Ordering::Relaxed) {
            tip = git(clone, &["commit-tree", "HEAD^{tree}", "-p", &tip, "-m", branch]);
            let refspec = format!("{tip}:refs/heads/{branch}");
            if self.attempt(clone, &["push", "-q", "origin", &refspec], &self.pushes) {
                acknowledged = refspec.replace(':', "\t");
            }
        }
        acknowledged
    }

    fn clone_until_stopped(&self, directory: &Path, urls: &[String]) {
        for url in urls.iter().cycle().take_while(|_| !self.stop.load(Ordering::Relaxed)) {
            let scratch = tempfile::tempdir_in(directory).unwrap();
            self.attempt(scratch.path(), &["clone", "-q", "--bare", url, "clone"], &self.clones);
        }
    }

    fn attempt(&self, directory: &Path, arguments: &[&str], successes: &AtomicUsize) -> bool {
        let output = git_client(directory, arguments);
        if output.status.success() {
            successes.fetch_add(1, Ordering::Relaxed);
        } else {
            let failure = format!("git {arguments:?}: {}", output_text(&output));
            self.failures.lock().unwrap().push(failure);
        }
        output.status.success()
    }
}
