//! Reserves for admins the operations that would bypass or lift a branch rule.
//!
//! The server's own ref updates are not checked against the rules when they commit. They never
//! follow a symbolic ref, so the names in a request are the refs that it changes.

use crate::error::{AdminError, check_role};
use crate::state::Admin;
use trued_db::policy::branch_rules;
use trued_db::topology::labels::{self, LabelOwner, Relabelled};
use trued_model::branch_rules::{RepositoryRules, RuleVerdict};
use trued_model::fleet::Repository;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::push::HEAD;
use trued_model::wire::push::RefCommand;

/// Checks an operation that affects all refs of a repository, or what a clone checks out.
pub(crate) async fn check_repository(
    admin: &Admin,
    operator: &Operator,
    repository: &Repository,
) -> Result<(), AdminError> {
    if binding_rules(admin, operator, repository).await?.is_empty() {
        return Ok(());
    }
    require_admin(operator, format!("a branch rule protects refs of {}", repository.name))
}

/// Checks ref updates, including those that would hide or obstruct a protected ref.
pub(crate) async fn check_updates(
    admin: &Admin,
    operator: &Operator,
    repository: &Repository,
    commands: &[RefCommand],
) -> Result<(), AdminError> {
    let rules = binding_rules(admin, operator, repository).await?;
    if rules.is_empty() {
        return Ok(());
    }
    let restricted = commands.iter().find(|command| {
        command.name.0 == HEAD
            || rules.protects(&command.name)
            || rules.check(&operator.name, command) != RuleVerdict::Allowed
    });
    let Some(RefCommand { name, .. }) = restricted else { return Ok(()) };
    require_admin(operator, format!("a branch rule restricts {name} of {}", repository.name))
}

/// Checks that new labels take no repository out of a rule.
pub(crate) async fn check_labels(
    admin: &Admin,
    operator: &Operator,
    repositories: &[Relabelled],
) -> Result<(), AdminError> {
    for rule in branch_rules::current(&admin.db).await?.rules {
        for Relabelled { name, before, after, .. } in repositories {
            let applies = |labels| rule.applies_to(name, labels);
            if applies(before) && !applies(after) {
                let why = format!("the branch rule {} would no longer protect {name}", rule.name);
                return require_admin(operator, why);
            }
        }
    }
    Ok(())
}

/// Returns the repository's rules, or none for an admin.
async fn binding_rules(
    admin: &Admin,
    operator: &Operator,
    repository: &Repository,
) -> Result<RepositoryRules, AdminError> {
    if operator.has_role(OperatorRole::Admin) {
        return Ok(RepositoryRules::default());
    }
    let found = labels::of(&admin.db, LabelOwner::Repository, vec![repository.id.0]).await?;
    let labels = found.into_values().next().unwrap_or_default();
    Ok(branch_rules::current(&admin.db).await?.select(&repository.name, &labels))
}

fn require_admin(operator: &Operator, why: String) -> Result<(), AdminError> {
    check_role(operator, OperatorRole::Admin).map_err(|problem| problem.hint(why))
}
