//! Checks on the live database what a change to the strict placement rules allows and refuses.

use std::collections::BTreeSet;

use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_db::{Database, Result};
use trued_goals::Goal;
use trued_goals::session::{ForbiddenPlacements, GoalEvaluator};
use trued_model::ByteSize;
use trued_model::fleet::{Intent, ObjectFormat};
use trued_model::humanize::format_count;
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::labels::Labels;
use trued_model::placement::NewRepository;
use trued_model::revision::ChangeReview;

use crate::Definitions;
use crate::meaning::{same_query, same_rows};

/// Pairs of a repository and a fileserver on which two versions of a rule are compared.
const MAX_PLACEMENTS: usize = 2_000_000;
const PAGE_SIZE: i64 = 1_000;
/// Number of a rule's constants that are tried in a new repository's name and labels.
const MAX_CONSTANTS: usize = 10;

fn in_force<'a>(definitions: &'a Definitions, name: &str) -> Option<&'a Goal> {
    let goal = definitions.goals.get(name)?;
    (goal.is_strict && goal.is_enforced_placement_rule()).then_some(goal)
}

/// Adds the confirmations that the change needs. An edited rule needs one even if it allows nothing
/// new today, because it may for a later repository or fileserver.
pub(crate) async fn check(
    review: &mut ChangeReview,
    db: &Database,
    evaluator: &GoalEvaluator,
    current: &Definitions,
    proposed: &Definitions,
) -> Result<()> {
    for rule in current.invalid_rules.iter().filter(|rule| rule.is_strict) {
        review.add_destructive(0, format!("it replaces the invalid strict rule {}", rule.goal));
    }
    let mut servers = fileservers::all(db).await?;
    servers.retain(|server| server.intent != Intent::Retire);
    let servers: BTreeSet<_> = servers.iter().map(|server| server.id).collect();

    let names: BTreeSet<_> = current.goals.keys().chain(proposed.goals.keys()).collect();
    for name in names {
        let old = in_force(current, name);
        let new = in_force(proposed, name);
        if old.zip(new).is_some_and(|(old, new)| same_rows(old, new)) {
            continue;
        }
        if let Some(old) = old {
            check_weakened(review, db, evaluator, old, new, servers.len()).await?;
        }
        if let Some(new) = new {
            let factor = proposed.policy.replication.default;
            check_creations(review, evaluator, new, factor, &servers).await;
        }
    }
    Ok(())
}

/// Counts the repositories that could have a copy where `old` forbids it.
async fn check_weakened(
    review: &mut ChangeReview,
    db: &Database,
    evaluator: &GoalEvaluator,
    old: &Goal,
    new: Option<&Goal>,
    fileservers: usize,
) -> Result<()> {
    let mut examined = 0;
    let mut released = 0;
    let mut after = String::new();
    while examined * fileservers.max(1) < MAX_PLACEMENTS {
        let page = repositories::page(db, &after, PAGE_SIZE).await?;
        let Some(last) = page.last() else { break };
        after.clone_from(&last.name);
        let ids: Vec<_> = page.iter().map(|repository| repository.id).collect();
        examined += ids.len();
        let Some(count) = count_released(evaluator, old, new, &ids).await else {
            // What a failing rule forbids is unknown, but an admin must be able to replace it.
            released += ids.len();
            break;
        };
        released += count;
    }
    if examined * fileservers >= MAX_PLACEMENTS {
        let name = &old.name;
        review.warnings.push(format!("{name} may also release any repository named after {after}"));
    }
    let is_complete = examined * fileservers.max(1) < MAX_PLACEMENTS;
    // New data is judged by its effects alone.
    if released == 0 && is_complete && new.is_some_and(|new| same_query(old, new)) {
        return Ok(());
    }
    let reason = format!(
        "{} may allow copies that it forbids now, for {released} of {} examined",
        old.name,
        format_count(examined as u64, "repository")
    );
    review.add_destructive(released as u64, reason);
    Ok(())
}

async fn count_released(
    evaluator: &GoalEvaluator,
    old: &Goal,
    new: Option<&Goal>,
    ids: &[RepositoryId],
) -> Option<usize> {
    let mut before = evaluator.forbidden_placements(old, ids).await.ok()?;
    let after = match new {
        Some(new) => evaluator.forbidden_placements(new, ids).await.ok()?,
        None => ForbiddenPlacements::new(),
    };
    before.retain(|id, forbidden| after.get(id).is_none_or(|still| !forbidden.is_subset(still)));
    Some(before.len())
}

/// Looks for a repository that the rule would keep from being created. None that it covers may
/// exist yet, so names and labels are made from its constants, such as `eu/%`.
async fn check_creations(
    review: &mut ChangeReview,
    evaluator: &GoalEvaluator,
    rule: &Goal,
    replication_factor: u32,
    servers: &BTreeSet<FileserverId>,
) {
    let needed = servers.len().min(replication_factor as usize);
    let mut constants = rule.constants(evaluator.engine());
    constants.truncate(MAX_CONSTANTS);
    constants.push("any");
    // A label's value usually follows its key.
    let labels = constants.windows(2).map(|pair| (pair[0].to_owned(), pair[1].to_owned()));
    let labels = Labels(labels.collect());
    let names = constants.iter().map(|constant| {
        if constant.contains('%') {
            constant.replace('%', "new")
        } else {
            format!("{}/new", constant.trim_matches('/'))
        }
    });
    let probes: Vec<_> = names
        .flat_map(|name| [(name.clone(), Labels::default()), (name, labels.clone())])
        .collect();
    for (name, labels) in probes {
        let repository = NewRepository {
            name,
            object_format: ObjectFormat::Sha1,
            replication_factor,
            bytes: ByteSize::ZERO,
            labels,
            parent_id: None,
            preferred: BTreeSet::new(),
            shared_bytes: ByteSize::ZERO,
        };
        // A strict rule that fails allows nothing.
        let forbidden = evaluator.forbidden_for_new_repository(rule, &repository).await;
        let allowed = forbidden.map_or(0, |forbidden| servers.difference(&forbidden).count());
        if allowed < needed {
            let reason = format!(
                "{} allows {allowed} of the {needed} fileservers that creating {}{} needs",
                rule.name,
                repository.name,
                if repository.labels.is_empty() { "" } else { " with the rule's labels" }
            );
            return review.add_destructive(0, reason);
        }
    }
}
