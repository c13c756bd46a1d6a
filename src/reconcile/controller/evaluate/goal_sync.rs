//! Synchronizes the goal library with the database: the versions active before startup, and the
//! results of edits on other controllers.

use trued_db::goals::GoalRegistration;
use trued_db::{Database, Result, goals};
use trued_goals::library::GoalLibrary;
use trued_model::goal::GoalStatus;

/// Applies the stored goal state to `library`. After an error, state already applied is kept.
pub async fn restore_state(db: &Database, library: &mut GoalLibrary) -> Result<()> {
    if library.needs_restore() {
        let mut missing = library.inactive();
        missing.extend(library.goals_without_file(&goals::states(db).await?));
        let stored = goals::definitions(db, missing).await?;
        library.restore(&stored).await;
    }
    if library.needs_sync() {
        library.sync_states(&goals::states(db).await?);
    }
    Ok(())
}

/// Declares the existing goals and returns the removed ones, which are in the database but no
/// longer have a file. `last` is this controller's previous declaration since startup, if any. A
/// goal in neither list was added by another controller, and its file may not have arrived here
/// yet. It is kept with its overrides.
pub(crate) async fn declare(
    db: &Database,
    last: Option<&[GoalRegistration]>,
    declared: &[GoalRegistration],
) -> Result<Vec<String>> {
    let removed = removed_goals(&goals::states(db).await?, last, declared);
    goals::register_partial(db, declared, &removed).await?;
    Ok(removed)
}

/// Returns the stored goals that were removed. A goal never declared here may belong to another
/// controller.
fn removed_goals(
    states: &[GoalStatus],
    last: Option<&[GoalRegistration]>,
    declared: &[GoalRegistration],
) -> Vec<String> {
    let has = |all: &[GoalRegistration], goal: &str| all.iter().any(|entry| entry.goal == goal);
    let missing = states.iter().map(|state| state.goal.clone()).filter(|goal| !has(declared, goal));
    missing.filter(|goal| last.is_none_or(|last| has(last, goal))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_db::goal_overrides;
    use trued_db::scratch::ScratchDatabase;

    fn goal(name: &str) -> GoalRegistration {
        GoalRegistration {
            goal: name.to_owned(),
            digest: Some("d".to_owned()),
            definition: None,
            file_error: None,
            rolled_back_digest: None,
        }
    }

    #[tokio::test]
    async fn removed_goal_is_reported_once() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        for (declared, removed) in [
            (vec![goal("a"), goal("b")], vec![]),
            (vec![goal("a")], vec!["b"]),
            (vec![goal("a")], vec![]),
        ] {
            assert_eq!(declare(scratch.database(), None, &declared).await.unwrap(), removed);
        }
        scratch.close().await;
    }

    #[tokio::test]
    async fn overrides_survive_controller_without_goal_file() {
        let scratch = ScratchDatabase::sqlite().await.unwrap();
        let db = scratch.database();
        let old = [goal("a")];
        let new = [goal("a"), goal("new")];
        let edited = [goal("a"), goal("b")];
        declare(db, Some(&old[..]), &new).await.unwrap();
        goal_overrides::put(db, "new", "mode", "observe", "anna", "to see it first").await.unwrap();
        assert!(
            declare(db, Some(&old[..]), &edited).await.unwrap().is_empty(),
            "the other controller never had this goal"
        );
        assert_eq!(goal_overrides::all(db).await.unwrap().len(), 1);
        assert_eq!(
            declare(db, Some(&new[..]), &old).await.unwrap(),
            ["new"],
            "its file was deleted"
        );
        assert!(goal_overrides::all(db).await.unwrap().is_empty());
        let left = goals::states(db).await.unwrap().into_iter().map(|state| state.goal);
        assert_eq!(left.collect::<Vec<_>>(), ["a", "b"]);
        scratch.close().await;
    }
}
