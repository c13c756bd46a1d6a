//! Restores the branch rules from the agents' copies.

use super::{ACTOR, InventoryContext, ScanTarget};
use crate::AdminError;
use serde::Serialize;
use serde_json::json;
use trued_db::Database;
use trued_db::access::audit::AuditEvent;
use trued_db::policy::branch_rules;
use trued_model::audit::AuditAction;
use trued_model::branch_rules::{BranchRule, BranchRules};
use trued_model::id::RepositoryId;
use trued_model::wire::route::Empty;
use trued_model::wire::{BranchRulesCopy, calls, scope};

/// The branch rules after a rebuild, or as they would be after a dry run.
#[derive(Debug, Default, Serialize)]
pub struct RestoredBranchRules {
    /// Whether the fileservers had rules that the database lacked.
    pub adopted: bool,
    /// Number of rules.
    pub count: usize,
    /// The rules that apply to some repositories whatever their labels.
    pub ignoring_labels: Vec<String>,
}

/// Returns the newest rules on the fileservers. An unreadable copy is an error, because it may be
/// the newest.
pub(super) async fn find_newest(
    context: &InventoryContext,
    targets: &[ScanTarget],
) -> Result<BranchRules, AdminError> {
    let mut newest = BranchRules::default();
    for ScanTarget { endpoint, .. } in targets {
        let call = context.agents.call(calls::GetBranchRules, endpoint, scope::Fileserver, &Empty);
        let copy = Box::pin(call).await.map_err(|error| error.to_string());
        let rules = copy.and_then(decode).map_err(|cause| {
            let name = &endpoint.name;
            AdminError::unavailable(format!("cannot read the branch rules on {name}: {cause}")).hint(
                "retry; if the file is damaged, delete branch-rules.json from that storage root, \
                 and check `trued branch-rule list` after the rebuild",
            )
        })?;
        if rules.version > newest.version {
            newest = rules;
        }
    }
    Ok(newest)
}

fn decode(copy: Option<BranchRulesCopy>) -> Result<BranchRules, String> {
    let Some(copy) = copy else { return Ok(BranchRules::default()) };
    BranchRules::from_json(copy.version, &copy.rules).map_err(|error| error.to_string())
}

/// Returns the rules that must replace the database's, if any.
fn rules_to_adopt(found: BranchRules, stored: &BranchRules) -> Option<BranchRules> {
    if found.version > stored.version {
        return Some(found);
    }
    // No fileserver has seen the database's last change. It may have been made in an empty
    // database, so a rule that it lacks was not necessarily removed.
    let is_unknown = |rule: &BranchRule| stored.rules.iter().all(|known| known.name != rule.name);
    let mut rules: Vec<_> = found.rules.into_iter().filter(is_unknown).collect();
    if rules.is_empty() {
        return None;
    }
    rules.extend(stored.rules.iter().cloned());
    rules.sort_by(|a, b| a.name.cmp(&b.name));
    Some(BranchRules { version: stored.version.saturating_add(1), rules })
}

/// Stores what the database lacks of `found`. Returns its new rules, if they change.
pub(super) async fn adopt(
    db: &Database,
    found: BranchRules,
    highest: RepositoryId,
    dry_run: bool,
) -> trued_db::Result<Option<BranchRules>> {
    let stored = branch_rules::current(db).await?;
    let Some(found) = rules_to_adopt(found, &stored) else { return Ok(None) };
    if !dry_run {
        let detail = json!({ "version": found.version, "rules": found.rules.len() });
        let action = AuditAction::BranchRuleRestore;
        let event = AuditEvent { actor: ACTOR, action, subject: "fleet", reason: None, detail };
        branch_rules::adopt(&db.with_audit(&event), &found, highest).await?;
    }
    Ok(Some(found.adopted_by(&stored, highest)))
}

/// Describes the outcome, given the result of [`adopt`] and whether repositories were restored.
pub(super) async fn summarize(
    db: &Database,
    adopted: Option<BranchRules>,
    has_restored: bool,
) -> trued_db::Result<RestoredBranchRules> {
    let is_adopted = adopted.is_some();
    let BranchRules { rules, .. } = match adopted {
        Some(rules) => rules,
        None => branch_rules::current(db).await?,
    };
    let ignoring_labels = rules
        .iter()
        .filter(|rule| rule.unlabelled.is_some() || (has_restored && !rule.labels.is_empty()))
        .map(|rule| rule.name.clone())
        .collect();
    Ok(RestoredBranchRules { adopted: is_adopted, count: rules.len(), ignoring_labels })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(version: i64, names: &[&str]) -> BranchRules {
        let rule = |name: &&str| BranchRule { name: (*name).to_owned(), ..BranchRule::default() };
        BranchRules { version, rules: names.iter().map(rule).collect() }
    }

    #[test]
    fn a_change_before_the_rebuild_drops_no_rule() {
        let adopted = rules_to_adopt(rules(5, &["a"]), &rules(9, &["b"]));
        assert_eq!(adopted, Some(rules(10, &["a", "b"])));
        assert_eq!(rules_to_adopt(rules(5, &["a"]), &rules(9, &["a", "b"])), None);
        assert_eq!(rules_to_adopt(rules(9, &["a"]), &rules(5, &["b"])), Some(rules(9, &["a"])));
    }
}
