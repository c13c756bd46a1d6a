//! Forks a repository, and shows the relatives that the client may read.
//!
//! A fork concerns two names. The request is authorized to read the source, and a second session
//! is authorized for the new name as a creation is.

use std::sync::{Arc, OnceLock};

use futures::future::{BoxFuture, try_join_all};
use tokio::sync::oneshot;
use tracing::Instrument as _;
use trued_db::storage::repositories::{self, RepositorySummary};
use trued_model::client::Client;
use trued_model::id::RepositoryId;
use trued_model::labels::Labels;
use trued_model::permissions::ANONYMOUS_USER;
use trued_model::permissions::matches_glob;
use trued_model::refusal::Refusal;
use trued_model::wire::content::{GitBytes, Page, Paged};
use trued_replication::creation::fork::{ForkAccessCheck, ForkOptions};
use trued_replication::push::{AccessCheck as _, authorizer_unavailable};

use super::repository::CreationRight;
use super::{ContentError, ContentSession, Description, NewRepository, RepositoryInfo};
use crate::authorize::{Access, AuthDecision, AuthTarget, ClientCredentials};
use crate::service::GitError;
use crate::service::context::RequestContext;
use crate::service::error::LOOKUP_FAILED_MESSAGE;
use crate::service::recheck::{AccessClaim, Proof};
use crate::service::scan_limits::{
    FORGE_BATCH, MATCHED_BATCH, MAX_FORGE_QUESTIONS, MAX_MATCHED_NAMES,
};
use crate::target::{GitEndpoint, GitRequestTarget};

/// Memory in bytes that a running fork holds. It bounds the forks whose clients have disconnected.
const FORK_MEMORY: usize = 256 << 10;
/// Maximum length of the name of a forked branch, in bytes.
const MAX_BRANCH_BYTES: usize = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewFork {
    pub name: String,
    pub refs: ForkedRefs,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ForkedRefs {
    /// The visible branches and tags.
    All,
    DefaultBranch,
    /// Contains the short name.
    Branch(GitBytes),
}

/// Repeats both authorizations of a fork.
#[derive(Debug)]
struct ForkAccess {
    reading: Arc<AccessClaim>,
    source_id: RepositoryId,
    source_name: String,
    creating: Arc<AccessClaim>,
    new_name: String,
}

impl ForkAccessCheck for ForkAccess {
    fn verify(&self) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(async move {
            let source = AuthTarget { name: &self.source_name, id: Some(self.source_id) };
            self.reading.recheck(source).await?;
            // An external authorizer cannot know the fork's ID yet.
            self.creating.recheck(AuthTarget { name: &self.new_name, id: None }).await
        })
    }
}

/// Where a fork comes from, as far as the client may know.
#[derive(Debug, Clone)]
pub struct Ancestry {
    pub parent: RepositoryInfo,
    /// The most distant ancestor, which may be the parent.
    pub source: RepositoryInfo,
}

/// Each ancestor costs a statement and an authorization, and a client can make any number.
const MAX_ANCESTORS: usize = 16;

impl ContentSession {
    /// Fails unless the user's name can be the owner of a fork.
    pub async fn require_named_user(&self) -> Result<(), ContentError> {
        if self.user() != ANONYMOUS_USER {
            return Ok(());
        }
        let AccessClaim { authorizer, address, .. } = &*self.context.claim;
        let credentials = self.credentials();
        if authorizer.rejects_for_any_repository(Access::Write, credentials, *address).await {
            return Err(GitError::Unauthenticated.into());
        }
        Err(ContentError::Invalid("the user is not known: give an organization".to_owned()))
    }

    /// Forks the repository, if the client may create the new name. The fork is completed even if
    /// the future is dropped.
    pub async fn fork(&self, fork: NewFork) -> Result<RepositoryInfo, ContentError> {
        let source = self.id()?;
        let destination = self.authorize_name(fork.name, Access::Write).await?;
        let right = destination.check_creation().await?;
        destination.check_unrestricted(right)?;
        let branch = self.forked_branch(fork.refs).await?;

        let access = Arc::new(ForkAccess {
            reading: Arc::clone(&self.context.claim),
            source_id: source,
            source_name: self.name.clone(),
            creating: Arc::clone(&destination.context.claim),
            new_name: destination.name.clone(),
        });
        let memory = destination.account.reserve(FORK_MEMORY)?;
        let backend = Arc::clone(&self.backend);
        let name = destination.name.clone();
        let user = destination.user().to_owned();
        let (sender, receiver) = oneshot::channel();
        let work = async move {
            let _memory = memory;
            let options = ForkOptions {
                source,
                name: &name,
                branch: branch.as_ref().map(|branch| branch.0.as_slice()),
                hidden_refs: &backend.settings.hide_refs,
                user: &user,
                reason: Some("forked through the content API"),
                is_charged: right.is_charged(),
                replication_factor: None,
                labels: Labels::default(),
                lfs: backend.lfs.as_ref().and_then(|lfs| lfs.external.as_ref()),
                access_check: Some(access),
            };
            let forking = backend.creator.fork(&backend.push_coordinator, options);
            // The client may have disconnected.
            let _ = sender.send(forking.await);
        };
        self.backend.push_coordinator.tasks.spawn_once(work.in_current_span());

        let interrupted = |_| ContentError::OutcomeUnknown("the fork was interrupted".to_owned());
        let created = receiver.await.map_err(interrupted)??;
        let description = self.summary().await.ok().and_then(|source| source.description);
        let description = Description::new(description.unwrap_or_default()).unwrap_or_default();
        let options =
            NewRepository { format: created.object_format, auto_init: false, description };
        destination.finish_creation(options).await
    }

    /// Opens a session with access to another name, as the authorization layer would.
    pub(super) async fn authorize_name(
        &self,
        name: String,
        access: Access,
    ) -> Result<Self, ContentError> {
        let target = GitRequestTarget::new(name, GitEndpoint::Content).ok_or(GitError::NotFound)?;
        let route = self.backend.route_cache.resolve(&target).await;
        let found = route.as_ref().ok().and_then(Option::as_deref);
        let auth_target = AuthTarget::resolved(&target, found);
        let own = &self.context.claim;
        let claim = Arc::new(AccessClaim {
            authorizer: Arc::clone(&own.authorizer),
            access,
            proof: own.proof.clone(),
            address: own.address,
            granted: OnceLock::new(),
            origin: OnceLock::new(),
            lost: OnceLock::new(),
        });
        let allowance = match claim.decide(auth_target).await {
            AuthDecision::Allowed(allowance) => allowance,
            AuthDecision::Hidden | AuthDecision::UpstreamOnly(_) => {
                return Err(GitError::NotFound.into());
            }
            AuthDecision::Unauthenticated => return Err(GitError::Unauthenticated.into()),
            AuthDecision::ReadOnly => {
                let message = "you have read access to the fork's name, but not push access";
                return Err(GitError::Forbidden(message.to_owned()).into());
            }
            AuthDecision::Unavailable => return Err(authorizer_unavailable().into()),
        };

        claim.record_origin().await;
        let route = route.map_err(|_| ContentError::unavailable(LOOKUP_FAILED_MESSAGE))?;
        let client = Client::new(&claim.granted.get_or_init(|| allowance).user, claim.address);
        let context = RequestContext {
            target,
            client,
            claim,
            protocol: None,
            route_override: None,
            arrived: self.context.arrived,
        };
        Ok(Self::new(Arc::clone(&self.backend), context, route))
    }

    /// A fork's refs are not pushed, so it must not be a way around the limits on the client's
    /// pushes. The creator checks the branch rules and runs the hook, because only it knows the
    /// refs. It cannot run a hook that reads objects.
    fn check_unrestricted(&self, right: CreationRight) -> Result<(), ContentError> {
        let hook = self.backend.push_coordinator.pre_receive_hook.as_ref();
        let message = if self.context.claim.ref_limit().is_some() {
            "a token that is limited to some refs cannot create a fork"
        } else if right != CreationRight::Admin && hook.is_some_and(|hook| hook.needs_objects) {
            "the pre-receive hook reads pushed objects, so a fork requires admin access to its \
             name: create an empty repository and push to it, or ask an operator to run \
             `trued repo fork`"
        } else {
            return Ok(());
        };
        Err(ContentError::Rejected(message.to_owned()))
    }

    async fn forked_branch(&self, refs: ForkedRefs) -> Result<Option<GitBytes>, ContentError> {
        let message = match refs {
            ForkedRefs::All => return Ok(None),
            ForkedRefs::Branch(name) if name.0.len() <= MAX_BRANCH_BYTES => return Ok(Some(name)),
            ForkedRefs::Branch(_) => "the name of the branch is too long",
            ForkedRefs::DefaultBranch => match self.head().await?.branch {
                Some(name) => return Ok(Some(name)),
                None => "the repository has no default branch",
            },
        };
        Err(ContentError::Invalid(message.to_owned()))
    }

    /// Follows the parents of a repository for as long as they exist and the client may read them.
    pub async fn ancestry(&self, fork: &RepositoryInfo) -> Result<Option<Ancestry>, ContentError> {
        let Some(parent) = self.readable_parent(fork).await? else { return Ok(None) };
        self.ancestry_of_child(parent).await.map(Some)
    }

    /// Returns the ancestry that a fork of `parent` has.
    pub async fn ancestry_of_child(
        &self,
        parent: RepositoryInfo,
    ) -> Result<Ancestry, ContentError> {
        let mut source = parent.clone();
        for _ in 0..MAX_ANCESTORS {
            let Some(next) = self.readable_parent(&source).await? else { break };
            source = next;
        }
        Ok(Ancestry { parent, source })
    }

    async fn readable_parent(
        &self,
        fork: &RepositoryInfo,
    ) -> Result<Option<RepositoryInfo>, ContentError> {
        let Some(id) = fork.parent else { return Ok(None) };
        let Some(parent) = repositories::summary(&self.backend.creator.database, id).await? else {
            return Ok(None);
        };
        Ok(self.may_read(&parent, None).await?.then(|| RepositoryInfo::from(parent)))
    }

    /// Lists the direct forks that the client may read, by ID. As in a list of repositories, a
    /// page can be short or empty although more follow. For `counting_limit`, see `ListRequest`.
    pub async fn forks(
        &self,
        after: Option<RepositoryId>,
        page: Page,
        counting_limit: usize,
    ) -> Result<Paged<RepositoryInfo>, ContentError> {
        let parent = self.id()?;
        let db = &self.backend.creator.database;
        let AccessClaim { authorizer, address, .. } = &*self.context.claim;
        let patterns = authorizer.readable_patterns(self.credentials(), *address).await;
        let batch = if patterns.is_some() { MATCHED_BATCH } else { FORGE_BATCH };
        let mut budget = if patterns.is_some() { MAX_MATCHED_NAMES } else { MAX_FORGE_QUESTIONS };
        let mut examined = after.unwrap_or(RepositoryId(0));
        let limit = if patterns.is_some() { counting_limit } else { page.limit };
        let mut skip = page.skip;
        let mut items = Vec::new();

        while budget > 0 {
            let rows = repositories::fork_summaries(db, parent, examined, batch.into()).await?;
            let is_last_batch = rows.len() < batch as usize;
            budget = budget.saturating_sub(rows.len());
            let questions: Vec<_> =
                rows.iter().map(|row| self.may_read(row, patterns.as_deref())).collect();
            let readable = try_join_all(questions).await?;
            for (row, is_readable) in rows.into_iter().zip(readable) {
                examined = row.id;
                if !is_readable {
                    continue;
                }
                if skip > 0 {
                    skip -= 1;
                } else if items.len() < limit {
                    items.push(RepositoryInfo::from(row));
                } else {
                    return Ok(Paged { items, has_more: true });
                }
            }
            if is_last_batch {
                return Ok(Paged { items, has_more: false });
            }
        }
        Ok(Paged { items, has_more: true })
    }

    /// `patterns`, if known, match exactly the names that the client may read.
    async fn may_read(
        &self,
        repository: &RepositorySummary,
        patterns: Option<&[String]>,
    ) -> Result<bool, ContentError> {
        let name = repository.name.as_str();
        if let Some(patterns) = patterns {
            let matches = |pattern: &String| matches_glob(pattern.as_bytes(), name.as_bytes());
            return Ok(patterns.iter().any(matches));
        }
        let AccessClaim { authorizer, address, .. } = &*self.context.claim;
        let target = AuthTarget { name, id: Some(repository.id) };
        let deciding = authorizer.authorize(Access::Read, target, self.credentials(), *address);
        match deciding.await {
            AuthDecision::Allowed(_) => Ok(true),
            AuthDecision::Hidden
            | AuthDecision::UpstreamOnly(_)
            | AuthDecision::ReadOnly
            | AuthDecision::Unauthenticated => Ok(false),
            AuthDecision::Unavailable => Err(authorizer_unavailable().into()),
        }
    }

    fn credentials(&self) -> Option<&ClientCredentials> {
        match &self.context.claim.proof {
            Proof::Credentials(credentials) => credentials.as_ref(),
            Proof::LfsToken(_) => None,
        }
    }
}
