//! Stores revisions: an operator's reviewed change, or the built-in files of a new version.

use std::collections::BTreeMap;

use trued_db::reconcile::goals::GoalRegistration;
use trued_db::reconcile::recovery_hold;
use trued_db::reconcile::revisions::{self, NewRevision};
use trued_db::{Database, DatabaseError};
use trued_goals::file::digest;
use trued_goals::overrides::effective_digest;
use trued_model::revision::{DefinitionFiles, POLICY_FILE, Revision, RevisionFiles};
use trued_model::version::is_newer;

use crate::files::{builtin_files, by_name, effective_files, goal_files, storage_errors};
use crate::summary::summarize;
use crate::{Definitions, Proposal, sql_engine, upgrade_policy};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How often an update of the built-in files starts over because another revision was stored first.
const MAX_UPDATE_ATTEMPTS: usize = 10;

/// Who applies a change, and why.
#[derive(Debug, Clone, Copy)]
pub struct Author<'a> {
    pub actor: &'a str,
    pub reason: &'a str,
}

/// Why a destructive or costly change is not confirmed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConfirmationError {
    #[error(
        "the change affects {required} subjects now; review it, then repeat the command \
         with --confirm {required}"
    )]
    Missing { required: u64 },
    #[error(
        "the change affects {required} subjects now, not {confirmed}; review it, then repeat the \
         command with --confirm {required}"
    )]
    Mismatch { required: u64, confirmed: u64 },
}

/// Accepts a number up to a tenth above the required one. The count may fall between a plan and its
/// apply, but a script must not be able to confirm everything with one huge number.
pub fn check_confirmation(
    required: Option<u64>,
    confirmed: Option<u64>,
) -> Result<(), ConfirmationError> {
    let Some(required) = required else { return Ok(()) };
    let confirmed = confirmed.ok_or(ConfirmationError::Missing { required })?;
    if (required..=required.saturating_add(required / 10)).contains(&confirmed) {
        Ok(())
    } else {
        Err(ConfirmationError::Mismatch { required, confirmed })
    }
}

/// Why a change was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The errors of the review.
    #[error("{}", .0.join("\n"))]
    Invalid(Vec<String>),
    #[error(transparent)]
    Unconfirmed(#[from] ConfirmationError),
    #[error("revision {base} is no longer in force; review the change again")]
    Superseded { base: i64 },
    #[error(transparent)]
    Database(#[from] DatabaseError),
}

/// Stores a reviewed change as the next revision, and returns the revision in force.
///
/// Unchanged files are stored only after a rebuild, where that confirms them.
pub async fn apply(
    db: &Database,
    proposal: &Proposal,
    author: Author<'_>,
    confirmed: Option<u64>,
) -> Result<Revision, ApplyError> {
    let review = &proposal.review;
    let base = review.base;
    if !review.errors.is_empty() {
        return Err(ApplyError::Invalid(review.errors.clone()));
    }
    check_confirmation(review.confirmation, confirmed)?;
    if proposal.is_unchanged()
        && !recovery_hold::awaits_policy(db).await?
        && let Some(latest) = revisions::list(db, i64::MAX, 1).await?.pop()
        && latest.number == base
    {
        return Ok(latest);
    }

    let mut new = new_revision(db, &proposal.current, &proposal.proposed, author);
    new.allowances.retain(|goal, _| !proposal.still_confirmed.contains(goal));
    for preview in &review.goals {
        if let Some(effect) = &preview.destructive {
            let subjects = i64::try_from(effect.subjects).unwrap_or(i64::MAX);
            new.allowances.insert(preview.goal.clone(), Some(subjects));
        }
    }
    if !review.risks.is_empty() {
        new.summary = format!("{} (with {})", new.summary, review.flags().join(" "));
    }
    new.by_operator = true;
    revisions::store(db, &new).await?.ok_or(ApplyError::Superseded { base })
}

/// Stores the operator's files of a recovered policy, unless they are in force. They were reviewed
/// when they were first applied, but their destructive goals need a new confirmation.
pub async fn store_recovered(
    db: &Database,
    operator: &DefinitionFiles,
    author: Author<'_>,
) -> Result<(), ApplyError> {
    let errors = storage_errors(operator);
    if !errors.is_empty() {
        return Err(ApplyError::Invalid(errors));
    }
    // The files may tune built-in goals that an old dump lacks.
    store_builtins(db).await?;
    let base = revisions::latest_number(db).await?;
    let old = revisions::files(db, base).await?;
    let mut files = RevisionFiles { builtin: old.builtin.clone(), operator: operator.clone() };
    upgrade_policy(&mut files.operator);
    if files == old {
        return Ok(());
    }
    let current = Definitions::parse(base, old, sql_engine(db));
    let proposed = Definitions::parse(base + 1, files, sql_engine(db));
    let new = new_revision(db, &current, &proposed, author);
    revisions::store(db, &new).await?.map(drop).ok_or(ApplyError::Superseded { base })
}

/// Describes the step from `current` to `proposed`. A changed goal loses its allowance, because
/// what was confirmed was its old version.
pub(crate) fn new_revision(
    db: &Database,
    current: &Definitions,
    proposed: &Definitions,
    author: Author<'_>,
) -> NewRevision {
    let effective = effective_files(&proposed.files);
    let mut goals = Vec::new();
    let mut invalid_goals = BTreeMap::new();
    // A goal that this binary cannot parse stays registered, so that it keeps its findings.
    for file in goal_files(&effective, sql_engine(db)) {
        goals.push(GoalRegistration {
            goal: file.name.to_owned(),
            digest: proposed
                .goals
                .get(file.name)
                .map_or_else(|| digest(file.text), |goal| effective_digest(goal)),
            severity: proposed.goals.get(file.name).map(|goal| goal.severity),
        });
        if let Some(error) = proposed.errors.get(file.path)
            && !proposed.goals.contains_key(file.name)
        {
            invalid_goals.insert(file.name.to_owned(), error.clone());
        }
    }

    let changed = proposed.changed_goals(current);
    let deleting_goals = proposed.goals.keys().filter(|goal| proposed.pause_never_expires(goal));
    let storage_limits = proposed.goals.values().filter(|goal| goal.is_enforced_storage_limit());
    // The defaults must not replace values that this version cannot read.
    let policy = (!proposed.errors.contains_key(POLICY_FILE)).then_some(&proposed.policy);
    NewRevision {
        base: current.revision,
        builtin_version: None,
        actor: author.actor.to_owned(),
        reason: author.reason.to_owned(),
        summary: summarize(current, proposed),
        files: proposed.files.clone(),
        goals,
        invalid_goals,
        deleting_goals: deleting_goals.cloned().collect(),
        storage_limits: storage_limits.map(|goal| goal.name.clone()).collect(),
        allowances: changed.iter().map(|goal| (goal.name.clone(), None)).collect(),
        replication: policy.map(|policy| policy.replication),
        routing_rules: policy.map(|policy| policy.routing.clone()),
        by_operator: false,
    }
}

/// The result of [`store_builtins`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BuiltinUpdate {
    /// The new revision, or `None` if the built-in files were up to date or newer.
    pub revision: Option<i64>,
    /// Changed built-in files that the operator overrides, files that were converted or are no
    /// longer valid, or why the update was skipped.
    pub warnings: Vec<String>,
}

/// Stores this binary's built-in files as a new revision if they differ from those in force,
/// unless those are from a newer version. Keeps the operator's files, after [`upgrade_policy`].
pub async fn store_builtins(db: &Database) -> trued_db::Result<BuiltinUpdate> {
    // Boxed to keep the futures of startup small.
    Box::pin(replace_builtins(db, builtin_files(), VERSION)).await
}

/// Whether [`store_builtins`] would store a revision.
pub async fn builtins_are_outdated(db: &Database) -> trued_db::Result<bool> {
    let number = revisions::latest_number(db).await?;
    let stored_version = revisions::builtin_version(db, number).await?;
    if stored_version.is_some_and(|stored| is_newer(&stored, VERSION)) {
        return Ok(false);
    }
    let mut files = revisions::files(db, number).await?;
    Ok(files.builtin != builtin_files() || !upgrade_policy(&mut files.operator).is_empty())
}

pub(crate) async fn replace_builtins(
    db: &Database,
    builtin: DefinitionFiles,
    version: &str,
) -> trued_db::Result<BuiltinUpdate> {
    let engine = sql_engine(db);
    let reason = format!("built-in files of trued {version}");
    for _ in 0..MAX_UPDATE_ATTEMPTS {
        let base = revisions::latest_number(db).await?;
        let stored_version = revisions::builtin_version(db, base).await?;
        if let Some(stored) = &stored_version
            && is_newer(stored, version)
        {
            let warning = format!(
                "the built-in goals and repairs of trued {stored} stay in force, because this is \
                 the older version {version}"
            );
            return Ok(BuiltinUpdate { revision: None, warnings: vec![warning] });
        }
        let old = revisions::files(db, base).await?;
        let mut files = RevisionFiles { builtin: builtin.clone(), operator: old.operator.clone() };
        let conversions = upgrade_policy(&mut files.operator);
        if files == old {
            // A version between the stored one and this one may ship other files.
            if stored_version.as_deref() != Some(version) {
                revisions::set_builtin_version(db, base, version).await?;
            }
            return Ok(BuiltinUpdate::default());
        }

        let mut warnings = shadowed_updates(&old, &files.builtin);
        warnings.extend(conversions);
        // Unconverted files would be invalid here, and make the goals that delete seem changed.
        let before = RevisionFiles { builtin: old.builtin, operator: files.operator.clone() };
        let current = Definitions::parse(base, before, engine);
        let proposed = Definitions::parse(base + 1, files, engine);
        warnings.extend(proposed.errors.values().cloned());
        let mut new =
            new_revision(db, &current, &proposed, Author { actor: "trued", reason: &reason });
        new.builtin_version = Some(version.to_owned());
        if base == 0 {
            "adds the built-in goals and repairs".clone_into(&mut new.summary);
        }
        if let Some(stored) = revisions::store(db, &new).await? {
            return Ok(BuiltinUpdate { revision: Some(stored.number), warnings });
        }
    }
    Err(DatabaseError::Rejected(
        "cannot store the built-in goals while other revisions are being applied; try again"
            .to_owned(),
    ))
}

/// Warns of each updated built-in definition that has no effect because the operator overrides it.
fn shadowed_updates(before: &RevisionFiles, builtin: &DefinitionFiles) -> Vec<String> {
    let old = by_name(&before.builtin);
    let new = by_name(builtin);
    let mut warnings = Vec::new();
    for (name, own) in by_name(&before.operator) {
        if let Some(updated) = new.get(&name)
            && old.get(&name) != Some(updated)
            && own != *updated
        {
            warnings.push(format!(
                "the built-in {name} has changed, but your version overrides it and stays in force"
            ));
        }
    }
    warnings
}
