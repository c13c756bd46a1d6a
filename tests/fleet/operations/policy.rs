//! Plans, changes and pauses the policy while it is at work.

use crate::clients::Client;
use crate::faults::BREAKABLE_GOALS;
use crate::model::Repository;
use crate::promises::Promise;
use crate::residency;
use crate::transport::Role;
use serde_json::Value;
use trued_model::revision::{ChangeReview, RevisionFiles};
use trued_testkit::goals::write_file;

/// Selects by the users' labels, so that replicas move while they are in use.
const RULE: &str = "\
-- summary: No TIER repository is stored on fs-1 (EDITION).
-- kind:    placement
SELECT repository_id, fileserver_id, fileserver
  FROM placements
 WHERE fileserver = 'fs-1'
   AND repository_id IN (SELECT repository_id FROM repository_labels WHERE value LIKE 'TIER-%');
";

/// Writes a file of this user, and returns its full path.
pub fn save(client: &Client, path: &str, text: &str) -> String {
    write_file(&client.store, path, text);
    client.store.join(path).display().to_string()
}

/// Runs a command that makes a revision, and returns its number.
fn revise(client: &mut Client, command: &[&str]) -> Option<i64> {
    let command = [command, &["--yes", "--reason", "a test"]].concat();
    let applied = client.command(Role::Operator, None, &command).json()?;
    Some(applied["revision"].as_i64().expect("revision"))
}

fn files_of(client: &mut Client, revision: i64) -> Option<RevisionFiles> {
    let show = ["policy", "revisions", &revision.to_string()];
    let mut shown = client.command(Role::Viewer, None, &show).json()?;
    Some(serde_json::from_value(shown["files"].take()).expect("files"))
}

pub fn apply(client: &mut Client, _: &Repository) -> Option<()> {
    let mut revisions = client.model.revisions.lock().unwrap();
    let edition = client.model.unique("edition ");
    let tier = ["hot", "cold"][client.rng.index(2)];
    let rule = RULE.replace("TIER", tier).replace("EDITION", &edition);
    let file = save(client, "goals/tiers-are-placed.sql", &rule);
    revisions.insert(revise(client, &["apply", &file])?, edition);
    Some(())
}

pub fn set_and_roll_back(client: &mut Client, _: &Repository) -> Option<()> {
    let mut revisions = client.model.revisions.lock().unwrap();
    let limit = (100_000 + client.rng.below(900_000)).to_string();
    let value = format!("goals.agents-current.breaker={limit}");
    let set = revise(client, &["policy", "set", &value])?;
    revisions.insert(set, limit);

    let earlier = files_of(client, set - 1)?;
    // Nobody would revert a fault that the rollback brings back.
    if BREAKABLE_GOALS.iter().any(|path| earlier.operator.contains_key(*path)) {
        return None;
    }
    let restored = revise(client, &["policy", "rollback", &(set - 1).to_string()])?;
    if files_of(client, restored)? != earlier {
        let message = format!("revision {restored} does not undo revision {set}");
        client.model.judge.report(Promise::NothingLost, message);
    }
    Some(())
}

/// The pause expires by itself, and does not lift the rule meanwhile.
pub fn pause_strict_rule(client: &mut Client) -> Option<()> {
    let pause = ["exception", "pause", residency::NAME, "--for", "15s", "--reason", "a test"];
    client.command(Role::Operator, None, &pause).served().map(drop)
}

/// A planner plans the mistake. An operator is refused it, even with the flags that the plan names.
pub fn invert_strict_rule(client: &mut Client, _: &Repository) -> Option<()> {
    let _revisions = client.model.revisions.lock().unwrap();
    let file = save(client, residency::PATH, &residency::RULE.replace(" = ", " <> "));
    let plan = client.refusable_command(Role::Planner, None, &["plan", &file], &["admin_reasons"]);
    let mut plan: Value = serde_json::from_str(&plan.body).ok()?;
    let review: ChangeReview = serde_json::from_value(plan["review"].take()).ok()?;

    let flags = review.flags().join(" ");
    let mut apply = vec!["apply", &file, "--yes"];
    apply.extend(flags.split_whitespace());
    let response = client.refusable_command(Role::Operator, None, &apply, &["needs an admin"]);
    if response.is_served() || (review.errors.is_empty() && review.confirmation.is_none()) {
        let message = format!("the inverted rule is not guarded: {review:?}; {}", response.text);
        client.model.judge.report(Promise::StrictRulesHold, message);
    }
    response.is_answered().then_some(())
}

pub fn audit_revisions(client: &mut Client) -> Option<()> {
    let revisions = client.model.revisions.lock().unwrap().clone();
    for (number, text) in revisions {
        if !files_of(client, number)?.operator.values().any(|file| file.contains(&text)) {
            let message = format!("revision {number} lacks {text}");
            client.model.judge.report(Promise::NothingLost, message);
        }
    }
    Some(())
}
