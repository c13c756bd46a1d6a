//! Finds a revision such as `OWNER:BRANCH` in another repository of the same family of forks.
//!
//! Its objects are fetched as the client could fetch them, so no replica ever sees more of a
//! relative than the client may.

use std::io;

use bytes::Bytes;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use trued_db::storage::repositories;
use trued_model::id::RepositoryId;
use trued_model::wire::content::{
    Answer, ContentQuery, GitBytes, HistoryFilter, MAX_PAGE_SIZE, MAX_PAYLOAD_BYTES, ObjectName,
    ObjectQuery, Page,
};
use trued_model::wire::read::ReadService;
use trued_replication::fetch::{fetch_request, pack_stream};
use trued_runtime::body::ByteStream;
use trued_runtime::memory::Reservation;

use super::packs::{format_of, one_block};
use super::{ContentError, ContentSession};
use crate::authorize::Access;
use crate::service::GitError;
use crate::service::mirrors::Need;
use crate::service::scan_limits::MAX_FORGE_QUESTIONS;

/// Each ancestor costs a statement.
const MAX_LINEAGE: usize = 64;
/// The number of recent commits among which a shared one is looked for first.
const FIRST_CANDIDATES: usize = 32;

/// A revision, and where its objects are.
pub struct Located {
    /// A commit's ID if it is in a relative.
    pub name: ObjectName,
    relative: Option<Relative>,
}

struct Relative {
    session: ContentSession,
    /// Commits of the revision's history that both repositories have.
    shared: Vec<String>,
    /// Covers the pack of the last query that was supplied.
    memory: Mutex<Option<Reservation>>,
}

impl Located {
    pub(super) const fn here(name: ObjectName) -> Self {
        Self { name, relative: None }
    }

    /// Returns the name of the relative, if the revision is in one.
    pub fn repository(&self) -> Option<&str> {
        self.relative.as_ref().map(|relative| relative.session.name())
    }

    /// Returns the relative, and the commits that need not be copied, unless nothing must be.
    pub(super) fn supplier(&self) -> Option<(&ContentSession, &[String])> {
        let Relative { session, shared, .. } = self.relative.as_ref()?;
        (!shared.contains(&self.name.to_string())).then_some((session, shared))
    }

    /// Fetches the objects that only the relative has.
    pub(super) async fn pack(&self) -> Result<Option<ByteStream>, ContentError> {
        let Some((relative, shared)) = self.supplier() else { return Ok(None) };
        let id = self.name.to_string();
        let request = fetch_request(format_of(&id)?, &[id], shared);
        // Copying the LFS objects may have taken long.
        relative.context.claim.recheck(relative.auth_target()).await?;
        let route = relative.current_route().await?;
        let body = one_block(Bytes::from(request));
        let read =
            relative.backend.read(&relative.context, route, ReadService::UploadPack, body, false);
        let response = read.await.map_err(|rejection| rejection.error)?;
        if response.failed {
            return Err(cannot_fetch(relative.name()));
        }
        Ok(Some(pack_stream(response.body)))
    }

    /// Adds the objects that only the relative has to a query, which stores none of them.
    pub async fn supply(
        &self,
        query: ObjectQuery<ObjectName>,
    ) -> Result<ObjectQuery<ObjectName>, ContentError> {
        let (Some((relative, _)), Some(mut blocks)) = (self.supplier(), self.pack().await?) else {
            return Ok(query);
        };
        let mut memory = relative.account.empty();
        let mut pack = Vec::new();
        let failed = |_: io::Error| cannot_fetch(relative.name());
        while let Some(block) = blocks.try_next().await.map_err(failed)? {
            if pack.len() + block.len() > MAX_PAYLOAD_BYTES {
                return Err(ContentError::TooLarge(format!(
                    "the commits of {} add more than {} MiB: first copy them to a branch here, \
                     with `source` in POST /git/refs",
                    relative.name(),
                    MAX_PAYLOAD_BYTES >> 20
                )));
            }
            // A vector doubles its capacity.
            memory.grow_to(2 * (pack.len() + block.len()))?;
            pack.extend_from_slice(&block);
        }
        if let Some(relative) = &self.relative {
            *relative.memory.lock() = Some(memory);
        }
        Ok(ObjectQuery::WithPack { pack: GitBytes(pack), query: Box::new(query) })
    }
}

fn cannot_fetch(name: &str) -> ContentError {
    ContentError::Unavailable(format!("cannot read the commits of {name}: try again"))
}

/// Splits `[OWNER:[REPOSITORY:]]REVISION`. No revision contains a colon.
pub(super) fn split(name: &[u8]) -> (Option<String>, &[u8]) {
    match name.iter().rposition(|byte| *byte == b':') {
        Some(colon) => (Some(String::from_utf8_lossy(&name[..colon]).into()), &name[colon + 1..]),
        None => (None, name),
    }
}

impl ContentSession {
    /// Finds the repository that a revision is in, and what this one lacks of it.
    pub async fn locate(&self, name: ObjectName) -> Result<Located, ContentError> {
        let (place, revision) = split(&name.0);
        let revision = GitBytes(revision.to_vec());
        let relative = match place {
            Some(place) => self.find_relative(&place).await?,
            None => None,
        };
        let Some(session) = relative else { return Ok(Located::here(revision)) };

        let missing = format!("{name} does not exist");
        let id = session.find_commit(revision, &missing).await?;
        // An ID can name what only a hidden ref reaches.
        if session.reachable(vec![id.clone()]).await?.is_empty() {
            return Err(ContentError::NotFound(missing));
        }
        let shared = self.shared_commits(&session, &id).await?;
        Ok(Located {
            name: id.as_str().into(),
            relative: Some(Relative { session, shared, memory: Mutex::default() }),
        })
    }

    /// Returns `None` if `place` means this repository.
    async fn find_relative(&self, place: &str) -> Result<Option<Self>, ContentError> {
        let (own_owner, own_name) = self.name.split_once('/').unwrap_or(("@", &self.name));
        let (owner, name) = place.split_once(':').unwrap_or((place, own_name));
        if owner == own_owner && name == own_name {
            return Ok(None);
        }
        let lineage = self.lineage().await?;
        let full_name = if owner == "@" { name.to_owned() } else { format!("{owner}/{name}") };
        if let Some(relative) = self.open_relative(full_name, &lineage).await? {
            return Ok(Some(relative));
        }

        // The fork may have another name.
        let mut found = Vec::new();
        if !place.contains(':') && !owner.contains(char::is_control) {
            let names = format!("{owner}/")..format!("{owner}/{}", char::MAX);
            let limit = u32::try_from(MAX_FORGE_QUESTIONS).unwrap_or(u32::MAX);
            let rows =
                repositories::summaries(&self.backend.creator.database, &names, limit).await?;
            // Among only some of the names, the one relative may not be the only one.
            let is_whole = rows.len() < MAX_FORGE_QUESTIONS;
            for row in rows.into_iter().filter(|_| is_whole) {
                let is_close = lineage.iter().any(|id| row.id == *id || row.parent_id == Some(*id));
                if is_close && found.len() < 2 {
                    found.extend(self.open_relative(row.name, &lineage).await?);
                }
            }
        }
        let hint = "name one as OWNER:REPOSITORY:BRANCH";
        match found.pop() {
            Some(relative) if found.is_empty() => Ok(Some(relative)),
            Some(_) => Err(ContentError::Invalid(format!("{owner} has several relatives: {hint}"))),
            None => Err(ContentError::NotFound(format!(
                "{place:.255} is no fork or parent of this repository that you may read: {hint}"
            ))),
        }
    }

    /// Returns `None` alike for a repository that is missing, unrelated or not readable.
    async fn open_relative(
        &self,
        name: String,
        lineage: &[RepositoryId],
    ) -> Result<Option<Self>, ContentError> {
        let mut relative = match self.authorize_name(name, Access::Read).await {
            Ok(relative) if relative.exists() => relative,
            Ok(_) | Err(ContentError::Git(GitError::NotFound | GitError::Unauthenticated)) => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        if !relative.lineage().await?.iter().any(|id| lineage.contains(id)) {
            return Ok(None);
        }
        let route = relative.current_route().await?;
        let pulled = self.backend.await_pull(&relative.context, route, Need::Fresh, false).await?;
        *relative.route.get_mut() = Some(pulled.route);
        relative.context.protocol = Some("version=2");
        Ok(Some(relative))
    }

    /// Returns this repository and its ancestors, including removed ones.
    async fn lineage(&self) -> Result<Vec<RepositoryId>, ContentError> {
        let mut lineage = Vec::new();
        let mut next = Some(self.id()?);
        while let Some(id) = next.filter(|_| lineage.len() < MAX_LINEAGE) {
            lineage.push(id);
            next = repositories::parent_of(&self.backend.creator.database, id).await?;
        }
        Ok(lineage)
    }

    /// Returns recent commits in the history of `tip` that this repository has too. The ranges
    /// that it looks at double, and beyond the size of a page they are samples.
    async fn shared_commits(
        &self,
        relative: &Self,
        tip: &str,
    ) -> Result<Vec<String>, ContentError> {
        let mut page = Page { skip: 0, limit: FIRST_CANDIDATES };
        loop {
            let filter = HistoryFilter::default();
            let query = ObjectQuery::History { commit: tip.into(), filter, page };
            let Answer::History(history) =
                relative.query(&ContentQuery::Objects(query)).await?.answer
            else {
                return Err(ContentError::unexpected_answer());
            };
            let ids = history.items.into_iter().map(|commit| commit.id).collect();
            let shared = self.reachable(ids).await?;
            if !shared.is_empty() || !history.has_more {
                return Ok(shared);
            }
            let skip = (2 * page.skip).max(FIRST_CANDIDATES);
            page = Page { skip, limit: skip.min(MAX_PAGE_SIZE) };
        }
    }

    pub(super) async fn reachable(
        &self,
        commits: Vec<String>,
    ) -> Result<Vec<String>, ContentError> {
        let query = ContentQuery::Objects(ObjectQuery::Reachable { commits });
        match self.query(&query).await?.answer {
            Answer::Commits(reached) => Ok(reached),
            _ => Err(ContentError::unexpected_answer()),
        }
    }
}
