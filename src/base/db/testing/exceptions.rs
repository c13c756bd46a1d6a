//! Adds and ends exceptions without the checks of the admin operations.

use trued_model::exception::Effect;

use crate::Database;
use crate::policy::exceptions;

/// Adds an exception for an hour.
pub async fn add(db: &Database, effect: Effect) {
    let until = db.now().await.expect("the time") + std::time::Duration::from_hours(1);
    exceptions::put(db, &effect, "anna", "a rack moves", Some(until)).await.expect("stored");
}

pub async fn pause(db: &Database, goal: &str) {
    add(db, Effect::Pause { goal: goal.to_owned() }).await;
}

pub async fn limit(db: &Database, name: &str, value: i64) {
    add(db, Effect::Limit { name: name.to_owned(), value: value.to_string() }).await;
}

pub async fn end(db: &Database, target: &str) {
    let all = exceptions::all(db).await.expect("exceptions");
    let found = all.iter().find(|exception| exception.effect.target() == target);
    assert!(exceptions::end(db, found.expect("an exception").id).await.expect("ended"));
}
