//! A strict rule that is always in force, and a watch on the disk that it forbids.

use super::model::{Model, Repository};
use super::promises::Promise;
use super::{disks, lfs_copies};
use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

pub const NAME: &str = "eu-stays-in-eu";
pub const PATH: &str = "goals/eu-stays-in-eu.sql";
/// A repository keeps its owner, so no copy of it on fs-2 can predate the rule.
pub const RULE: &str = "\
-- summary: No repository of a European owner is stored on fs-2.
-- kind:    strict-placement
SELECT repository_id, fileserver_id, fileserver
  FROM placements
 WHERE repository LIKE 'eu-%'
   AND fileserver = 'fs-2';
";
/// The rule selects the owners with the first prefix.
pub const OWNER_PREFIXES: [&str; 2] = ["eu-", "us-"];
const FORBIDDEN_FILESERVER: usize = 2;
const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Tells the watch about a new repository.
pub fn register(model: &Model, repository: &Repository) {
    if repository.owner.name.starts_with(OWNER_PREFIXES[0]) {
        model.confined.lock().unwrap().insert(repository.id);
    }
}

/// Runs `phases`, and reports each forbidden copy that appears meanwhile.
pub fn watch(model: &Model, phases: impl FnOnce()) {
    std::thread::scope(|scope| {
        let (_running, finished) = mpsc::channel::<()>();
        scope.spawn(move || {
            // A copy may be gone before its creator learns the repository's ID.
            let mut seen = BTreeMap::new();
            while finished.recv_timeout(SCAN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let root = &model.roots[FORBIDDEN_FILESERVER - 1];
                for (id, path) in [disks::copies(root), lfs_copies::directories(root)].concat() {
                    seen.entry(id).or_insert(path);
                }
                for path in model.confined.lock().unwrap().iter().filter_map(|id| seen.get(id)) {
                    let message = format!("{NAME} forbids {}", path.display());
                    model.judge.report(Promise::StrictRulesHold, message);
                }
            }
        });
        phases();
    });
}
