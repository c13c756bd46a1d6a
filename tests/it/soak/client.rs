//! A Git client that generates load on the router and real agents in a synthetic fleet.

use std::path::PathBuf;
use trued_testkit::engine::psql;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{git, git_succeeds};
use trued_testkit::{secs, source, wait_until};

/// A client with one repository.
pub struct SoakClient {
    work: PathBuf,
    url: String,
}

impl SoakClient {
    /// Imports a repository onto the three real agents and starts a router.
    pub fn start(fleet: &mut TestFleet) -> Self {
        // In-memory agents cannot transfer data, so no repository may be placed on both kinds.
        let place_on = |real: bool| {
            let weight = format!("CAST((name IN ('fs-1', 'fs-2', 'fs-3')) = {real} AS int) * 100");
            psql(&fleet.database_url, &format!("UPDATE fileservers SET weight = {weight}"));
        };
        let work = source::small(&fleet.directory, "real", 1);
        place_on(true);
        fleet.run_ok(&["repo", "import", work.to_str().expect("text")]);
        place_on(false);
        let router = fleet.add_router("rt-1", &[]).git;
        Self { work, url: format!("http://{router}/real.git") }
    }

    /// Pushes a commit, and also clones in every fifth round.
    pub fn round(&self, number: usize) {
        git(&self.work, &["commit", "-q", "--allow-empty", "-m", &number.to_string()]);
        self.retry_git(&["push", "-q", &self.url, "main"]);
        if number.is_multiple_of(5) {
            self.retry_git(&["clone", "-q", "--bare", &self.url, "clone"]);
            let clone = self.work.join("clone");
            assert_eq!(git(&clone, &["log", "-1", "--format=%s"]), number.to_string());
            std::fs::remove_dir_all(clone).expect("removed");
        }
    }

    /// Retries until Git succeeds, because a busy router may return "try again".
    fn retry_git(&self, arguments: &[&str]) {
        wait_until("git succeeds", secs(60), || {
            if git_succeeds(&self.work, arguments) { Ok(()) } else { Err(format!("{arguments:?}")) }
        });
    }
}
