//! The server's own changes: HEAD, and references without a client's push, on the same path and by the same vote.
//!
//! No pack comes but for a repository that is populated: what a reference is to lead to must be there. They may change what
//! no client may: HEAD and symbolic references, and those that `push.protected` keeps from clients.

use super::Pushing;
use super::commands::{Asked, Wishes};
use super::fan::{Lane, PourError, pour};
use super::ready::Intake;
use super::receive::{Task, in_the_way};
use super::view::View;
use crate::body::{ByteStream, drain};
use crate::database::repositories;
use crate::model::checksum::Target;
use crate::model::id::RepositoryId;
use crate::model::push::{HEAD, INITIAL_HEAD, Listing, quorum};
use crate::model::wire::push::{Command, RefName};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Each reference, in the order asked for, and why it was not changed.
pub type Ended = Vec<(RefName, Option<String>)>;

/// Tries against pushes that change HEAD's branch in between.
const TRIES: usize = 3;

/// Changes references, each by its old value; `atomic`: all or none. It goes on when nobody waits for it any more.
///
/// # Errors
/// In words for people, when it could not be decided: nothing is changed.
pub async fn change(
    pushing: &Arc<Pushing>,
    id: RepositoryId,
    commands: Vec<Command>,
    atomic: bool,
) -> Result<Ended, String> {
    let view = read(pushing, id).await?;
    run(pushing, &view, commands, atomic, None).await
}

/// Whether a repository has no reference: then it may be populated.
///
/// # Errors
/// In words for people, when no copy shows its references.
pub async fn is_empty(pushing: &Arc<Pushing>, id: RepositoryId) -> Result<bool, String> {
    let view = read(pushing, id).await?;
    Ok(listing(pushing, &view).await?.references.is_empty())
}

/// Populates a repository that is empty: all references at once, and HEAD, with a pack of everything that they lead to.
///
/// # Errors
/// In words for people: nothing is changed.
pub async fn populate(
    pushing: &Arc<Pushing>,
    id: RepositoryId,
    wanted: Listing,
    pack: ByteStream,
) -> Result<(), String> {
    let (view, now) = match empty(pushing, id).await {
        Ok(found) => found,
        Err(why) => return refused(Some(pack), why).await,
    };
    let create = |(name, new)| Command { name, old: None, new: Some(new) };
    let mut commands: Vec<Command> = wanted.references.into_iter().map(create).collect();
    if now.head != wanted.head {
        let name = RefName(HEAD.to_vec());
        commands.push(Command { name, old: Some(now.head), new: Some(wanted.head) });
    }
    if commands.is_empty() {
        return Ok(());
    }
    let ended = run(pushing, &view, commands, true, Some(pack)).await?;
    // All are refused where one is: that one is named.
    let failed = ended.into_iter().filter_map(|(name, why)| Some((name, why?)));
    match failed.min_by_key(|(_, why)| why == "atomic push failure") {
        Some((name, why)) => Err(format!("{name}: {why}")),
        None => Ok(()),
    }
}

/// A repository that may be populated, and what it holds: HEAD alone.
async fn empty(pushing: &Arc<Pushing>, id: RepositoryId) -> Result<(View, Listing), String> {
    let view = read(pushing, id).await?;
    let now = listing(pushing, &view).await?;
    if now.references.is_empty() { Ok((view, now)) } else { Err("it is not empty".to_owned()) }
}

/// Refuses what nobody has taken anything of yet. Whoever sends a pack is heard out, or may not read why.
async fn refused<T>(pack: Option<ByteStream>, why: String) -> Result<T, String> {
    if let Some(pack) = pack {
        drain(pack).await;
    }
    Err(why)
}

/// Points HEAD at a branch, there or not yet.
///
/// # Errors
/// In words for people: nothing is changed.
pub async fn set_head(pushing: &Arc<Pushing>, id: RepositoryId, branch: &str) -> Result<(), String> {
    let new = Target::Symbolic(branch.to_owned());
    let mut why = String::new();
    for _ in 0..TRIES {
        let view = read(pushing, id).await?;
        let now = listing(pushing, &view).await?;
        let name = RefName(HEAD.to_vec());
        let command = Command { name, old: Some(now.head), new: Some(new.clone()) };
        match run(pushing, &view, vec![command], true, None).await?.pop() {
            Some((_, Some(refused))) => why = refused,
            Some((_, None)) | None => return Ok(()),
        }
    }
    Err(why)
}

async fn read(pushing: &Pushing, id: RepositoryId) -> Result<View, String> {
    match View::read(pushing, id).await {
        Ok(Some(view)) => Ok(view),
        Ok(None) => Err("there is no such repository".to_owned()),
        Err(error) => {
            tracing::warn!(error = &error as &dyn std::error::Error, "a change could not be routed");
            Err("the database is away: nothing can be changed now".to_owned())
        }
    }
}

async fn listing(pushing: &Arc<Pushing>, view: &View) -> Result<Listing, String> {
    match view.references(pushing).await {
        Some(shown) => Ok(shown.listing),
        None => Err("no copy shows the references that it ought to have: try again".to_owned()),
    }
}

async fn run(
    pushing: &Arc<Pushing>,
    view: &View,
    commands: Vec<Command>,
    atomic: bool,
    pack: Option<ByteStream>,
) -> Result<Ended, String> {
    let begun = Instant::now();
    if let Some(why) = in_the_way(pushing, view).await {
        return refused(pack, why).await;
    }
    // Choosing the initial HEAD changes nothing on the replicas, so only SQL can record the choice.
    let initial = Some(Target::Symbolic(INITIAL_HEAD.to_owned()));
    if commands.iter().any(|command| command.name.0 == HEAD && command.new == initial)
        && let Err(error) = repositories::pin_head(&pushing.database, view.repository.id).await
    {
        return refused(pack, error.to_string()).await;
    }
    let wishes = Wishes { atomic, ..Wishes::default() };
    let asked = Asked { commands, wishes, by_server: true, ..Asked::default() };
    let (lanes, intake) = Intake::begin(pushing, view, &asked.commands, pack.is_some()).await;
    if lanes.len() < quorum(view.repository.seats) as usize {
        let have = lanes.len();
        intake.leave(pushing);
        return refused(pack, format!("{have} copies can be changed now, too few to agree: try again")).await;
    }
    let bytes = match send(pushing, lanes, pack).await {
        Ok(bytes) => bytes,
        Err(why) => {
            intake.leave(pushing);
            return Err(why);
        }
    };
    let task = Task {
        pushing: Arc::clone(pushing),
        repository: view.repository.clone(),
        asked,
        barred: BTreeMap::new(),
        inquiry: None,
        intake,
        bytes,
        begun,
    };
    let (tell, told) = oneshot::channel();
    pushing.tasks.spawn_once(async move {
        let _ = tell.send(task.run(CancellationToken::new()).await);
    });
    let told = told.await.map_err(|_| "the program stops".to_owned())?;
    match told.words {
        // Nobody knows yet how it ended.
        Some(words) => Err(words),
        None => Ok(told.report.references),
    }
}

/// Sends a pack to all copies that take it; none: nothing comes, and the lanes are closed. It may be of any size, as that
/// of an import into a new repository.
async fn send(pushing: &Pushing, lanes: Vec<Lane>, pack: Option<ByteStream>) -> Result<u64, String> {
    let Some(pack) = pack else { return Ok(0) };
    match pour(pack, lanes, pushing.settings.stall, 0).await {
        Ok(bytes) => Ok(bytes),
        // Why nobody takes it, their answers say.
        Err(PourError::Nobody) => Ok(0),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::database::scratch::Scratch;
    use crate::router::push::testing::{ID, fleet, name, oid};

    #[tokio::test]
    async fn of_references_that_fail_together_the_one_at_fault_is_named() {
        let fleet = fleet(Scratch::sqlite().await.unwrap(), 3).await;
        let tip = || Target::Object(oid('a'));
        let delete = Command { name: name("refs/heads/main"), old: Some(tip()), new: None };
        let head = |to: &str| Target::Symbolic(format!("refs/heads/{to}"));
        let point = Command { name: name("HEAD"), old: Some(head("main")), new: Some(head("a")) };
        for command in [point, delete] {
            assert_eq!(change(&fleet.pushing, ID, vec![command], true).await.unwrap()[0].1, None);
        }
        let references = ["a", "b", "b/c"].map(|one| (name(&format!("refs/heads/{one}")), tip())).into();
        let pack = Box::pin(futures::stream::iter([Ok(bytes::Bytes::from_static(b"PACK"))]));
        let why =
            populate(&fleet.pushing, ID, Listing { head: head("a"), references }, pack).await.unwrap_err();
        assert!(why.starts_with("refs/heads/b"), "{why}");
    }
}
