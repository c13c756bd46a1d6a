//! Repositories that their first push makes, where routers may: placed as any new one, empty on a quorum of fileservers,
//! and there only then. Whatever becomes of the push, the repository stays.
//!
//! Two that are pushed to for the first time at once are one: a name has one plan.

use crate::database::repositories::{self, Import};
use crate::database::{self, Database, DatabaseError, audit, fileservers};
use crate::fleet::Agents;
use crate::model::chance::Chance;
use crate::model::checksum::Checksum;
use crate::model::fleet::{Fileserver, ObjectFormat, is_repository_name, quorum};
use crate::model::grant::End;
use crate::model::id::FileserverId;
use crate::repair::placement;
use crate::repair::view::FleetView;
use futures::future::join_all;
use std::sync::Arc;

/// What repositories are made with.
#[derive(Debug)]
pub struct Creator {
    /// Where they are remembered.
    pub database: Database,
    /// Who makes the copies.
    pub agents: Agents,
    /// Copies of each; 0: none is made.
    pub copies: u32,
    /// Percent of a disk that new copies may fill.
    pub fill_limit: i64,
    /// Spreads equals.
    pub chance: Arc<Chance>,
}

/// Why there is none now.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// No repository can have this name.
    #[error("no repository can be called {0:?}")]
    Name(String),
    /// It would get the clones and pushes of the repository whose name lacks the ending.
    #[error("a push makes no repository {0:?}: that is the address of the one without .git")]
    Address(String),
    /// Too few fileservers take or have a copy.
    #[error("{have} of {copies} copies can be made now, {needed} must be: try again")]
    TooFew {
        /// How many.
        have: usize,
        /// How many are to be.
        copies: u32,
        /// How many must be.
        needed: u32,
    },
    /// Its content is on its way.
    #[error("{0} is being imported: try again when that has ended")]
    Imported(String),
    /// The engine failed.
    #[error("the database is away: nothing can be made now")]
    Database(#[from] DatabaseError),
}

impl Creator {
    /// Whether a push to what is not there may make it.
    #[must_use]
    pub const fn may(&self) -> bool {
        self.copies > 0
    }

    /// Whether a push may make a repository of this name.
    ///
    /// # Errors
    /// [`CreateError::Name`] or [`CreateError::Address`].
    pub fn check(name: &str) -> Result<(), CreateError> {
        if name.strip_suffix(".git").is_some() {
            return Err(CreateError::Address(name.to_owned()));
        }
        if is_repository_name(name) { Ok(()) } else { Err(CreateError::Name(name.to_owned())) }
    }

    /// Makes an empty repository. One that somebody else made meanwhile is as good.
    ///
    /// # Errors
    /// As [`CreateError`].
    pub async fn create(&self, name: &str, who: &str) -> Result<(), CreateError> {
        Self::check(name)?;
        let all = fileservers::all(&self.database).await?;
        let chosen = self.places(&all, Vec::new(), self.copies);
        enough(chosen.len(), self.copies)?;
        let format = ObjectFormat::Sha1;
        let plan = repositories::plan_import(&self.database, name, format, self.copies, 0, &chosen).await;
        let Some(mut import) = unless_there(plan)? else { return Ok(()) };
        // An empty one that an operator creates is the same.
        if import.bytes > 0 || import.object_format != format {
            return Err(CreateError::Imported(name.to_owned()));
        }
        if unless_there(self.renew(&mut import, &all).await)?.is_none() {
            return Ok(());
        }
        let Some(made) = unless_there(self.copies_of(&import, &all).await)? else { return Ok(()) };
        if let Err(few) = enough(made.len(), import.wanted) {
            // Another first push may have been quicker, and copies have what it brought.
            let is_there = repositories::by_name(&self.database, name).await?.is_some();
            return if is_there { Ok(()) } else { Err(few) };
        }
        // Every empty one has the same.
        let Some(checksum) = made.first().map(|(_, checksum)| *checksum) else { return Ok(()) };
        let holders: Vec<_> =
            made.iter().filter(|(_, other)| *other == checksum).map(|(id, _)| (*id, 0)).collect();
        enough(holders.len(), import.wanted)?;
        let finished = repositories::finish_import(&self.database, import.id, &checksum, &holders).await;
        if unless_there(finished)?.is_some() {
            let detail = serde_json::json!({ "copies": holders.len(), "wanted": import.wanted });
            let (what, reason) = ("repo.create", Some("its first push"));
            let change = audit::Change { who, what, subject: name, reason, detail };
            audit::append(&self.database, &change).await?;
            tracing::info!(repository.id = %import.id, name, who, "a first push made a repository");
        }
        Ok(())
    }

    /// Those that are `kept`, and others for the rest.
    fn places<'a>(
        &self,
        able: impl IntoIterator<Item = &'a Fileserver>,
        kept: Vec<FileserverId>,
        wanted: u32,
    ) -> Vec<FileserverId> {
        let view = FleetView {
            fileservers: able.into_iter().map(|one| (one.id, one.clone())).collect(),
            fill_limit: self.fill_limit,
            ..FleetView::default()
        };
        placement::rest_of_new(&view, kept, wanted, 0, self.chance.next())
    }

    /// What an earlier push planned and could not finish may name fileservers that take nothing any more.
    async fn renew(&self, import: &mut Import, all: &[Fileserver]) -> database::Result<()> {
        let takes = |id: &FileserverId| all.iter().any(|one| one.id == *id && placement::takes_new(one));
        if import.fileservers.iter().all(takes) {
            return Ok(());
        }
        import.fileservers = self.places(all, Vec::new(), import.wanted);
        repositories::replan_import(&self.database, import.id, &import.fileservers).await
    }

    /// Has the planned copies made; those that were. Where they are too few, others take the places of fileservers that
    /// made none: how full a disk is may be known only when it refuses, and the next push would be refused alike.
    async fn copies_of(
        &self,
        import: &Import,
        all: &[Fileserver],
    ) -> database::Result<Vec<(FileserverId, Checksum)>> {
        let mut made = self.ask(import, &import.fileservers, all).await;
        if enough(made.len(), import.wanted).is_ok() {
            return Ok(made);
        }
        let kept: Vec<_> = made.iter().map(|(id, _)| *id).collect();
        let able = all.iter().filter(|one| !import.fileservers.contains(&one.id) || kept.contains(&one.id));
        let places = self.places(able, kept.clone(), import.wanted);
        if enough(places.len(), import.wanted).is_err() {
            return Ok(made);
        }
        repositories::replan_import(&self.database, import.id, &places).await?;
        let others: Vec<_> = places.into_iter().filter(|id| !kept.contains(id)).collect();
        made.extend(self.ask(import, &others, all).await);
        Ok(made)
    }

    /// Asks fileservers for a copy each; those that made it.
    async fn ask(
        &self,
        import: &Import,
        places: &[FileserverId],
        all: &[Fileserver],
    ) -> Vec<(FileserverId, Checksum)> {
        let asks = all.iter().filter(|one| places.contains(&one.id)).map(async |one| {
            let to = End { name: one.name.clone(), url: one.url.clone() };
            match self.agents.create(&to, import.id, &import.name, import.object_format, import.wanted).await
            {
                Ok(answer) => Some((one.id, answer.checksum)),
                Err(error) => {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(error, fileserver.name = to.name, "an empty copy was not made");
                    None
                }
            }
        });
        join_all(asks).await.into_iter().flatten().collect()
    }
}

fn enough(have: usize, copies: u32) -> Result<(), CreateError> {
    let needed = quorum(copies);
    if have < needed as usize { Err(CreateError::TooFew { have, copies, needed }) } else { Ok(()) }
}

/// None: what was to be made is there, or is not planned any more for it was finished.
fn unless_there<T>(made: database::Result<T>) -> database::Result<Option<T>> {
    match made {
        Ok(made) => Ok(Some(made)),
        Err(DatabaseError::Refused(why)) => {
            tracing::debug!(why, "somebody else made the repository");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests;
