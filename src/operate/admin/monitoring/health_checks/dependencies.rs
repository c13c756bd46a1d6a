//! Health checks for the dependencies that a component can run without. One component may lack a
//! mount or a credential that the others have, so each reports its own view.

use super::{HealthInputs, Problem, summarize_names};
use trued_db::access::component_status::dependency_errors::DependencyErrors;
use trued_model::humanize::format_duration;

/// The remedy for a key file that lacks the fleet's recovery key.
pub const MISSING_KEY_HINT: &str = "restore the file from a copy; if there is none, run \
     `trued init` or `trued up` with --new-recovery-key";

pub(super) fn lfs_store_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let message = describe(inputs, "the LFS store", |errors| errors.lfs_store.as_deref())?;
    let hint = "restore access to lfs.url, or correct the setting and restart; `trued lfs store` \
                shows the fleet's choice";
    let problem = Problem::new(message, hint);
    Some(problem.impact("these components cannot transfer or back up LFS objects"))
}

pub(super) fn backup_store_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let message = describe(inputs, "the backup store", |errors| errors.backup_store.as_deref())?;
    let problem = Problem::new(message, "restore access to backup.url; no restart is needed");
    Some(problem.impact("these workers write and verify no backups"))
}

pub(super) fn recovery_key_missing(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let message = describe(inputs, "the recovery key", |errors| errors.recovery_key.as_deref())?;
    let impact = "backups or policy are not saved for a recovery, or cannot be recovered";
    Some(Problem::new(message, MISSING_KEY_HINT).impact(impact))
}

pub(super) fn backups_behind(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let replaced = inputs.backups_await_refill.then(|| {
        let message = "the backup store was emptied or replaced, or the recovery key has changed";
        let hint = "wait until every repository is backed up again; `trued backlog` shows the \
                    progress";
        Problem::new(message.to_owned(), hint).impact("some repositories may have no backup")
    });
    let overdue = inputs.unsaved_since.map(|since| {
        let age = format_duration(inputs.now.since(since));
        let hint = "`trued backlog` shows what the backups wait for";
        Problem::new(format!("a change has had no backup for {age}"), hint)
    });
    Problem::of_all([replaced, overdue])
}

pub(super) fn database_unsafe(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let hint = "change that setting of PostgreSQL, or mute this code to accept the risk";
    let risks = inputs.database_risks;
    (!risks.is_empty()).then(|| Problem::new(risks.join("; "), hint))
}

pub(super) fn redis_down(inputs: &HealthInputs<'_>) -> Option<Problem> {
    let message = match inputs.redis_error {
        Some(error) => format!("Redis is not delivering notifications: {error}"),
        None => describe(inputs, "Redis", |errors| errors.redis.as_deref())?,
    };
    let hint = "no work is lost: workers poll the database every queue.poll_interval";
    Some(Problem::new(message, hint))
}

/// Names the components that cannot use a dependency, with the error of the first.
fn describe(
    inputs: &HealthInputs<'_>,
    dependency: &str,
    error_of: fn(&DependencyErrors) -> Option<&str>,
) -> Option<String> {
    let error = inputs.dependency_errors.iter().find_map(error_of)?;
    let affected = inputs.dependency_errors.iter().filter(|errors| error_of(errors).is_some());
    let names = summarize_names(affected.map(|errors| errors.component.as_str()))?;
    Some(format!("{names} cannot use {dependency}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::super::tests::facts;
    use super::super::{BacklogCounts, HealthLevel, report};
    use super::*;

    #[test]
    fn a_dependency_that_one_component_cannot_use_is_a_warning() {
        let errors = [
            DependencyErrors {
                component: "rt-1".into(),
                lfs_store: Some("not mounted".into()),
                ..DependencyErrors::default()
            },
            DependencyErrors {
                component: "wrk-1".into(),
                lfs_store: None,
                backup_store: Some("denied".into()),
                redis: Some("refused".into()),
                recovery_key: Some("lost".into()),
            },
        ];
        let none = BacklogCounts::default();
        let health = report(&HealthInputs { dependency_errors: &errors, ..facts(&[], &none, &[]) });
        assert_eq!(health.level, HealthLevel::Warning);
        assert_eq!(
            health.codes,
            ["LFS_STORE_DOWN", "BACKUP_STORE_DOWN", "RECOVERY_KEY_MISSING", "REDIS_DOWN"]
        );
        let messages: Vec<_> = health.details.iter().map(|code| code.message.as_str()).collect();
        let expected = [
            "rt-1 cannot use the LFS store: not mounted",
            "wrk-1 cannot use the backup store: denied",
            "wrk-1 cannot use the recovery key: lost",
            "wrk-1 cannot use Redis: refused",
        ];
        assert_eq!(messages, expected);
    }
}
