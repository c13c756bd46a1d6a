//! Finds new values that are valid, but have no effect or do not fit the fleet.

use trued_db::policy::routing_rules;
use trued_db::topology::fileservers;
use trued_db::{Database, Result};
use trued_model::fleet::{Fileserver, Intent, quorum};
use trued_model::humanize::format_count;
use trued_model::revision::ChangeReview;
use trued_model::routing_rules::{ReadSource, RuleSet};

use crate::Definitions;

/// Adds warnings, and requires a confirmation if clients would be refused.
pub(crate) async fn check_fit(
    review: &mut ChangeReview,
    db: &Database,
    current: &Definitions,
    proposed: &Definitions,
) -> Result<()> {
    if !proposed.errors.is_empty() {
        return Ok(());
    }
    for (name, new) in &proposed.goals {
        if let Some(old) = current.goals.get(name)
            && new.repair.is_none()
            && (old.mode != new.mode || old.circuit_breaker != new.circuit_breaker)
        {
            review
                .warnings
                .push(format!("goal {name} has no repair, so it only reports its findings"));
        }
    }

    let policy = &proposed.policy;
    if policy.replication.default != current.policy.replication.default {
        let warnings = review.warnings.len();
        check_factor(review, &fileservers::all(db).await?, policy.replication.default);
        if policy.replication.default > current.policy.replication.default
            && let Some(warning) = review.warnings.get_mut(warnings)
        {
            warning.push_str("; only an admin can lower the factor again");
        }
    }
    if policy.routing != current.policy.routing
        && let Ok(rules) = RuleSet::parse(&policy.routing)
    {
        let fleet = fileservers::all(db).await?;
        let attributes = routing_rules::attributes(db).await?;
        let sources: Vec<_> = fleet
            .iter()
            .map(|fileserver| ReadSource {
                name: &fileserver.name,
                rack: &fileserver.rack,
                attributes: attributes.get(&fileserver.id),
            })
            .collect();
        for path in rules.unmatched(&sources) {
            let message = format!("no fileserver matches {path} in the routing rules");
            if rules.can_fail() {
                review.add_destructive(0, message);
            } else {
                review.warnings.push(message);
            }
        }
        if rules.can_fail() {
            review.admin_reasons.push("routing rules with /fail can refuse reads".to_owned());
        }
    }
    Ok(())
}

/// Ignores health and free space, which are temporary.
fn check_factor(review: &mut ChangeReview, fleet: &[Fileserver], replication_factor: u32) {
    let eligible =
        fleet.iter().filter(|server| server.intent == Intent::Serve && server.weight > 0);
    let eligible = u32::try_from(eligible.count()).unwrap_or(u32::MAX);
    let cause = format!("{} can take new replicas", format_count(eligible, "fileserver"));
    let failure = format!("{cause}, so creating a repository will fail");
    if eligible == 0 {
        // The fleet is still being set up, and no factor would work.
        review.warnings.push(failure);
    } else if eligible < quorum(replication_factor) {
        review.add_destructive(0, failure);
    } else if eligible < replication_factor {
        review.warnings.push(format!("{cause}, so new repositories will be under-replicated"));
    }
}
