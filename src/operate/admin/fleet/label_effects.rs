//! Finds out whether new labels make a goal delete data or lose redundancy. Such a change needs
//! what an edit of the goal with that effect would need.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use trued_db::reconcile::programs;
use trued_db::storage::repositories;
use trued_db::topology::fileservers;
use trued_db::topology::labels::LabelOwner;
use trued_goals::Goal;
use trued_goals::session::{Assumption, ForbiddenPlacements};
use trued_model::finding::{Subject, desired_replicas};
use trued_model::fleet::{Fileserver, Intent};
use trued_model::humanize::{format_count, format_list};
use trued_model::id::{FileserverId, RepositoryId};
use trued_model::labels::LabelChange;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::revision::ChangeReview;
use trued_revisions::{Definitions, check_confirmation, count_lowered};

use crate::error::AdminError;
use crate::loaded_goals::fresh_definitions;
use crate::state::Admin;

/// Time for all queries. It is well below the timeout of the CLI.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A deletion that falls due within this time counts, as in a plan.
const HORIZON: Duration = Duration::from_hours(24);
/// Bounds repositories times fileservers, which is the number of rows that a rule reads.
const MAX_PLACEMENTS: usize = 200_000;
const MAX_ROWS: u64 = 100_000;
const MAX_NAMED: usize = 5;
const ROLL_PREFIX: &str = "roll-";

#[derive(Clone, Copy)]
pub(super) struct Relabelling<'a> {
    pub(super) owner: LabelOwner,
    pub(super) ids: &'a [i64],
    pub(super) change: &'a LabelChange,
}

impl<'a> Relabelling<'a> {
    pub(super) const fn assumption(self) -> Assumption<'a> {
        let Self { ids, change, .. } = self;
        match self.owner {
            LabelOwner::Fileserver => Assumption::FileserverLabels { ids, change },
            LabelOwner::Repository => Assumption::RepositoryLabels { ids, change },
        }
    }

    fn concerns(self, definitions: &Definitions, goal: &Goal) -> bool {
        let table = match self.owner {
            LabelOwner::Fileserver => "fileserver_labels",
            LabelOwner::Repository => "repository_labels",
        };
        let mut keys = self.change.set.0.keys().chain(&self.change.remove);
        keys.any(|key| {
            // A roll cannot confirm anything, so its labels count only for a goal that names them.
            let is_meant = !key.starts_with(ROLL_PREFIX) || goal.text.contains(key);
            is_meant && goal.reads_label(table, key, definitions.engine)
        })
    }
}

/// Refuses the change unless the operator has the role and has confirmed the number.
pub(super) fn check(
    review: &ChangeReview,
    operator: &Operator,
    confirmed: Option<u64>,
) -> Result<(), AdminError> {
    let message = review.requirements().join("; ");
    if review.needs_admin() && !operator.has_role(OperatorRole::Admin) {
        let hint = format!("nothing was changed; {} has the role {}", operator.name, operator.role);
        return Err(AdminError::needs_admin(message).hint(hint));
    }
    check_confirmation(review.confirmation, confirmed).map_err(|_| {
        AdminError::unsafe_now(message)
            .hint("nothing was changed; if that is intended, repeat the command with that flag")
    })
}

/// Returns what the change needs. Runs no query of a goal that does not read the labels.
pub(super) async fn review(
    admin: &Admin,
    relabelling: Relabelling<'_>,
) -> Result<ChangeReview, AdminError> {
    let definitions = fresh_definitions(admin).await?;
    let mut review = ChangeReview::default();
    let goals = definitions.goals.values().filter(|goal| relabelling.concerns(&definitions, goal));
    let goals: Vec<_> = goals.collect();
    if goals.is_empty() {
        return Ok(review);
    }

    let deadline = Instant::now() + TIMEOUT;
    let mut add = |goals: &str, effect: Option<Result<Effect, AdminError>>| match effect {
        Some(Ok(Effect { subjects: 0, .. })) => {}
        Some(Ok(effect)) => {
            review.add_destructive(effect.subjects, format!("{goals} {}", effect.text));
        }
        Some(Err(error)) => {
            review
                .add_destructive(0, format!("the effect of {goals} is unknown: {}", error.message));
        }
        None => review.add_destructive(0, format!("the check of {goals} timed out")),
    };
    let harmless = programs::harmless(&admin.db).await?;
    for goal in &goals {
        if definitions.repair_of(goal).is_some_and(|repair| repair.can_delete(&harmless)) {
            let effect = Box::pin(deletions(admin, &definitions, goal, relabelling));
            add(&goal.name, timeout_at(deadline, effect).await.ok());
        }
    }
    let rules =
        goals.iter().filter(|goal| goal.is_enforced_placement_rule() && !goal.is_relational());
    let rules: Vec<_> = rules.map(|rule| &rule.name).collect();
    if !rules.is_empty() {
        let effect = Box::pin(lost_redundancy(admin, &definitions, relabelling));
        add(&format_list(&rules, MAX_NAMED), timeout_at(deadline, effect).await.ok());
    }
    Ok(review)
}

struct Effect {
    subjects: u64,
    /// Completes a sentence about the goals.
    text: String,
}

/// Counts the subjects that a destructive goal returns only with the new labels.
async fn deletions(
    admin: &Admin,
    definitions: &Definitions,
    goal: &Goal,
    relabelling: Relabelling<'_>,
) -> Result<Effect, AdminError> {
    let now = admin.db.now().await?;
    let mut added = BTreeMap::new();
    for at in [now + HORIZON, now] {
        let mut results = [BTreeMap::new(), BTreeMap::new()];
        for (is_made, result) in [false, true].into_iter().zip(&mut results) {
            let narrowed =
                relabelling.assumption().relabelled_rows(goal, is_made, definitions.engine);
            let narrowed = narrowed.as_ref().unwrap_or(goal);
            let (rows, summary) = admin.source.collect_at(narrowed, MAX_ROWS, Some(at)).await?;
            if summary.truncated {
                return Err(AdminError::failed(format!("it returns more than {MAX_ROWS} rows")));
            }
            result
                .extend(rows.into_iter().map(|row| (row.subject, desired_replicas(&row.evidence))));
        }
        let [before, after] = results;
        added.extend(after.into_iter().filter(|(subject, to)| before.get(subject) != Some(to)));
    }

    if definitions.repair_of(goal).is_some_and(|repair| repair.step.sets_factor()) {
        let desired = |(subject, to): (Subject, Option<u32>)| subject.repository().zip(to);
        let desired = added.into_iter().filter_map(desired).collect();
        let lowered = count_lowered(&admin.db, &desired, definitions.policy.replication.minimum);
        let subjects = lowered.await?.to_confirm(goal).unwrap_or(0);
        let factors = format_count(subjects, "replication factor");
        return Ok(Effect { subjects, text: format!("would lower {factors}") });
    }
    let subjects = added.len() as u64;
    let repair = goal.repair.as_deref().unwrap_or_default();
    let text = format!("would run {repair} for {}", format_count(subjects, "subject"));
    Ok(Effect { subjects, text })
}

/// Counts the repositories that the placement rules push into fewer racks or zones.
async fn lost_redundancy(
    admin: &Admin,
    definitions: &Definitions,
    relabelling: Relabelling<'_>,
) -> Result<Effect, AdminError> {
    let db = &admin.db;
    let fleet = fileservers::active(db).await?;
    let mut ids = BTreeSet::new();
    let limit =
        (MAX_PLACEMENTS / fleet.len().max(1) / relabelling.ids.len().max(1)).clamp(1, 5_000);
    for &id in relabelling.ids {
        if relabelling.owner == LabelOwner::Repository {
            ids.insert(RepositoryId(id));
            continue;
        }
        let sample = repositories::sample(db, FileserverId(id), i64::try_from(limit).unwrap_or(1));
        ids.extend(sample.await?);
    }
    let ids = Vec::from_iter(ids);

    let mut before = ForbiddenPlacements::new();
    let mut after = ForbiddenPlacements::new();
    for rule in definitions.row_rules() {
        let old = match admin.source.forbidden_placements(&rule, &ids).await {
            // It moves nothing until it is edited, and that edit has a plan.
            Err(error) if error.is_definition_error => continue,
            old => old?,
        };
        let new = if relabelling.concerns(definitions, &rule) {
            admin.source.forbidden_assuming(&rule, &ids, relabelling.assumption()).await?
        } else {
            old.clone()
        };
        for (all, forbidden) in [(&mut before, old), (&mut after, new)] {
            for (id, fileservers) in forbidden {
                all.entry(id).or_default().extend(fileservers);
            }
        }
    }

    let mut holders: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for replica in repositories::replicas_of(db, &ids).await? {
        holders.entry(replica.repository_id).or_default().insert(replica.fileserver_id);
    }
    let is_sampled = relabelling.owner == LabelOwner::Fileserver
        && relabelling.ids.iter().any(|id| {
            holders.values().filter(|held| held.contains(&FileserverId(*id))).count() >= limit
        });
    let mut weakened = Vec::new();
    for repository in repositories::by_ids(db, &ids).await? {
        let held = holders.remove(&repository.id).unwrap_or_default();
        let spread =
            |forbidden| best_spread(&fleet, &held, forbidden, repository.replication_factor);
        let [present, old, new] =
            [None, before.get(&repository.id), after.get(&repository.id)].map(spread);
        let is_worse = |level: usize| new[level] < present[level].min(old[level]);
        if repository.removed_at.is_none() && (is_worse(0) || is_worse(1)) {
            weakened.push(repository.name);
        }
    }
    if is_sampled && weakened.is_empty() {
        return Err(AdminError::failed("the fileservers have too many replicas to check them all"));
    }
    weakened.sort();
    let text = format!(
        "would move {}{} into fewer racks or zones ({})",
        if is_sampled { "at least " } else { "" },
        format_count(weakened.len(), "repository"),
        format_list(&weakened, MAX_NAMED)
    );
    Ok(Effect { subjects: weakened.len() as u64, text })
}

/// Returns the most racks, and the most zones, that a repository can span once its replicas have
/// left the forbidden fileservers. A replica without a place to go stays.
fn best_spread(
    fleet: &[Fileserver],
    held: &BTreeSet<FileserverId>,
    forbidden: Option<&BTreeSet<FileserverId>>,
    factor: u32,
) -> [usize; 2] {
    let is_allowed = |server: &&Fileserver| forbidden.is_none_or(|ids| !ids.contains(&server.id));
    let (holders, others): (Vec<_>, Vec<_>) =
        fleet.iter().partition(|server| held.contains(&server.id));
    let (kept, leaving): (Vec<_>, Vec<_>) = holders.into_iter().partition(is_allowed);
    let mut free: Vec<_> = others.into_iter().filter(is_allowed).collect();
    free.retain(|server| server.intent == Intent::Serve);
    let stuck = leaving.len().saturating_sub(free.len());
    let domains: [fn(&Fileserver) -> Option<&str>; 2] =
        [|server| Some(&server.rack), |server| server.zone.as_deref()];
    domains.map(|domain| {
        let kept: BTreeSet<_> = kept.iter().map(|server| domain(server)).collect();
        let new = |servers: &[&Fileserver]| {
            let domains: BTreeSet<_> = servers.iter().map(|server| domain(server)).collect();
            domains.difference(&kept).count()
        };
        let gained = new(&free).min(leaving.len()) + new(&leaving).min(stuck);
        (kept.len() + gained).min(factor as usize)
    })
}
