//! A client that pushes continuously and remembers what was acknowledged.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;
use trued_testkit::git::{git, git_client};
use trued_testkit::{secs, wait_until};

/// Leaves room between pushes for repairs of the repository.
const PAUSE: Duration = Duration::from_millis(100);

/// Extends `main` of one repository.
pub struct Pusher {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

struct Shared {
    work_tree: PathBuf,
    url: String,
    is_running: AtomicBool,
    commits: AtomicUsize,
    /// The newest acknowledged commit. All earlier ones are its ancestors.
    acknowledged: Mutex<String>,
}

impl Pusher {
    /// The repository at `url` must have been imported from `work_tree`, which tracks `file`.
    pub fn new(work_tree: &Path, url: String) -> Self {
        let shared = Shared {
            work_tree: work_tree.to_owned(),
            url,
            is_running: AtomicBool::new(false),
            commits: AtomicUsize::new(0),
            acknowledged: Mutex::new(git(work_tree, &["rev-parse", "HEAD"])),
        };
        Self { shared: Arc::new(shared), thread: None }
    }

    pub fn acknowledged(&self) -> String {
        self.shared.acknowledged.lock().expect("mutex poisoned").clone()
    }

    /// Starts pushing, and waits for the first acknowledgement.
    pub fn start(&mut self) {
        let before = self.acknowledged();
        let shared = Arc::clone(&self.shared);
        shared.is_running.store(true, Ordering::Relaxed);
        self.thread = Some(std::thread::spawn(move || {
            while shared.is_running.load(Ordering::Relaxed) {
                shared.push();
                std::thread::sleep(PAUSE);
            }
        }));
        wait_until("a push is acknowledged", secs(120), || {
            if self.acknowledged() == before { Err(self.shared.url.clone()) } else { Ok(()) }
        });
    }

    /// Waits for the current push to end.
    pub fn stop(&mut self) {
        self.shared.is_running.store(false, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("the pusher panicked");
        }
    }
}

impl Shared {
    fn push(&self) {
        let number = self.commits.fetch_add(1, Ordering::Relaxed);
        std::fs::write(self.work_tree.join("file"), number.to_string()).expect("written");
        git(&self.work_tree, &["commit", "-q", "-a", "-m", "next"]);
        if git_client(&self.work_tree, &["push", "-q", &self.url, "main"]).status.success() {
            let commit = git(&self.work_tree, &["rev-parse", "HEAD"]);
            *self.acknowledged.lock().expect("mutex poisoned") = commit;
        }
    }
}
