//! Somebody who works with a real repository amid a sample: what keeps a router and real agents busy.

use crate::support::engine::psql;
use crate::support::fleet::Fleet;
use crate::support::source::{self, git, git_passes};
use crate::support::{secs, until};
use std::path::PathBuf;

/// One person with one repository.
pub struct Client {
    work: PathBuf,
    url: String,
}

impl Client {
    /// Imports a repository to the fleet's three real agents, and starts a router.
    pub fn start(fleet: &mut Fleet) -> Self {
        // Agents in memory have no bytes to give or take: no repository may be placed on both kinds.
        let place_on = |real: bool| {
            let weight = format!("CAST((name IN ('fs-1', 'fs-2', 'fs-3')) = {real} AS int) * 100");
            psql(&fleet.database_url, &format!("UPDATE fileservers SET weight = {weight}"));
        };
        let work = source::small(&fleet.directory, "real", 1);
        place_on(true);
        fleet.done(&["repo", "import", work.to_str().expect("text")]);
        place_on(false);
        let (front, _) = fleet.add_router("rt-1", &[]);
        Self { work, url: format!("http://{front}/real.git") }
    }

    /// Pushes a commit, and every fifth time clones it.
    pub fn round(&self, number: usize) {
        git(&self.work, &["commit", "-q", "--allow-empty", "-m", &number.to_string()]);
        self.insists(&["push", "-q", &self.url, "main"]);
        if number.is_multiple_of(5) {
            self.insists(&["clone", "-q", "--bare", &self.url, "clone"]);
            let clone = self.work.join("clone");
            assert_eq!(git(&clone, &["log", "-1", "--format=%s"]), number.to_string());
            std::fs::remove_dir_all(clone).expect("removed");
        }
    }

    /// On a busy machine a router may say "try again".
    fn insists(&self, arguments: &[&str]) {
        until("git succeeds", secs(60), || {
            if git_passes(&self.work, arguments) { Ok(()) } else { Err(format!("{arguments:?}")) }
        });
    }
}
