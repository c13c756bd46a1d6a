//! Applies a placement rule that selects by the users' labels, so that replicas move while they are
//! in use.

use crate::clients::Client;
use crate::components::quick_repairs;
use crate::model::Repository;
use crate::promises::Promise;
use crate::transport::Role;
use trued_testkit::goals::write_file;

const RULE: &str = "\
-- goal:       tiers-are-placed
-- summary:    No TIER repository is stored on fs-1 (EDITION).
-- kind:       placement
-- subject:    replica
-- repair:     relocate
-- population: replicas
-- reason:     {fileserver} is not for this tier
SELECT repository_id, fileserver_id, fileserver
  FROM placements
 WHERE fileserver = 'fs-1'
   AND repository_id IN (SELECT repository_id FROM repository_labels WHERE value LIKE 'TIER-%');
";

pub fn apply(client: &mut Client, _: &Repository) -> Option<()> {
    let mut revisions = client.model.revisions.lock().unwrap();
    let directory = client.store.join("policy");
    for (path, text) in quick_repairs() {
        write_file(&directory, &path, &text);
    }
    let edition = client.model.unique("edition ");
    let tier = ["hot", "cold"][client.rng.index(2)];
    let rule = RULE.replace("TIER", tier).replace("EDITION", &edition);
    write_file(&directory, "goals/tiers-are-placed.sql", &rule);
    let apply = ["goal", "apply", directory.to_str().expect("text"), "--yes", "--reason", "a test"];
    let applied = client.command(Role::Operator, None, &apply).json()?;
    revisions.insert(applied["revision"].as_i64().expect("revision"), edition);
    Some(())
}

pub fn audit_revisions(client: &mut Client) -> Option<()> {
    let revisions = client.model.revisions.lock().unwrap().clone();
    for (number, edition) in revisions {
        let show = ["goal", "revisions", &number.to_string()];
        let shown = client.command(Role::Viewer, None, &show).json()?;
        if !shown["files"].to_string().contains(&edition) {
            let message = format!("revision {number} lacks {edition}");
            client.model.judge.report(Promise::NothingLost, message);
        }
    }
    Some(())
}
