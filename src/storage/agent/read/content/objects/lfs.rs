//! Lists the LFS objects that a range of commits refers to.

use std::collections::BTreeSet;

use trued_git::lfs::{Pointer, visit_pointers};
use trued_model::wire::content::Answer;

use super::budget::Budget;
use super::process::interrupted;
use super::{QueryContext, QueryError, Stop};

/// Keeps the answer within its limit.
const MAX_OBJECTS: usize = 50_000;

pub(super) async fn pointers(
    context: QueryContext<'_>,
    budget: &mut Budget,
    commit: String,
    known: &[String],
) -> Result<Answer, Stop> {
    if !known.iter().all(|id| context.is_id(id)) {
        return Err(QueryError::refused("invalid object ID").into());
    }
    let mut found = BTreeSet::new();
    let mut collect = |pointer: Option<Pointer<'_>>| -> anyhow::Result<()> {
        if found.len() <= MAX_OBJECTS {
            found.extend(pointer.map(|pointer| (pointer.oid.to_owned(), pointer.size)));
        }
        Ok(())
    };
    let visited =
        visit_pointers(context.git, context.repository, &[commit], known, &mut collect).await;
    visited.map_err(|error| interrupted(format!("{error:#}")))?;
    if found.len() > MAX_OBJECTS {
        return Err(Stop::TooLarge("the commits add too many LFS objects; push them with git"));
    }
    budget.add(&found)?;
    Ok(Answer::LfsObjects(found.into_iter().collect()))
}
