//! Describes and creates a repository.

use trued_db::storage::repositories::{self, RepositorySummary};
use trued_db::write_gate;
use trued_model::fleet::ObjectFormat;
use trued_model::id::RepositoryId;
use trued_model::wire::content::{GitBytes, Identity, NewCommit};
use trued_model::write_gate::{Actor, Configure};
use trued_model::{ByteSize, Timestamp};
use trued_replication::creation::CreateRequest;
use trued_replication::push::AccessCheck as _;
use trued_runtime::clock;

use super::error::change_failed;
use super::validate::is_delimiter;
use super::{
    CommitChanges, CommitRequest, ContentError, ContentSession, EditAction, ExpectedFile, FileEdit,
};
use crate::authorize::Access;
use crate::service::GitError;

/// The address in a commit that names none. `.invalid` is reserved, so it belongs to nobody.
pub const NO_REPLY_ADDRESS: &str = "noreply@trued.invalid";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryInfo {
    pub id: RepositoryId,
    pub name: String,
    /// The short name. Only replicas know it, so listings omit it.
    pub default_branch: Option<GitBytes>,
    pub size: ByteSize,
    pub format: ObjectFormat,
    pub created_at: Option<Timestamp>,
    pub pushed_at: Option<Timestamp>,
    pub is_mirror: bool,
    /// The repository that it was forked from, which the client may be unable to read.
    pub parent: Option<RepositoryId>,
    pub description: Option<String>,
}

impl From<RepositorySummary> for RepositoryInfo {
    fn from(summary: RepositorySummary) -> Self {
        Self {
            id: summary.id,
            name: summary.name,
            default_branch: None,
            size: summary.bytes,
            format: summary.object_format,
            created_at: Some(summary.created_at),
            pushed_at: summary.last_pushed_at,
            is_mirror: summary.is_mirror,
            parent: summary.parent_id,
            description: summary.description,
        }
    }
}

/// One line about a repository, or none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Description(String);

impl Description {
    /// GitHub's limit.
    const MAX_CHARS: usize = 350;

    pub fn new(text: String) -> Result<Self, ContentError> {
        if text.chars().count() > Self::MAX_CHARS || text.contains(char::is_control) {
            return Err(ContentError::Invalid(format!(
                "the description may have {} characters, and no control characters",
                Self::MAX_CHARS
            )));
        }
        Ok(Self(text))
    }

    pub fn as_str(&self) -> Option<&str> {
        Some(self.0.as_str()).filter(|text| !text.is_empty())
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewRepository {
    pub description: Description,
    pub format: ObjectFormat,
    /// Whether to make a first commit with a `README.md`.
    pub auto_init: bool,
}

/// Why a client may create a repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CreationRight {
    /// It has [`Access::Admin`] to the name.
    Admin,
    /// It could create the repository by pushing, so the limits of such a push apply.
    PushToCreate,
}

impl CreationRight {
    pub(super) const fn is_charged(self) -> bool {
        matches!(self, Self::PushToCreate)
    }
}

impl ContentSession {
    pub async fn describe(&self) -> Result<RepositoryInfo, ContentError> {
        let info = self.summary().await?;
        Ok(RepositoryInfo { default_branch: self.head().await?.branch, ..info })
    }

    /// Checks that the client may create the repository. As for a push, the former name of another
    /// repository is not free.
    pub(super) async fn check_creation(&self) -> Result<CreationRight, ContentError> {
        let claim = &self.context.claim;
        claim.recheck(self.auth_target()).await?;
        let right = if claim.allows(Access::Admin, self.auth_target()).await {
            CreationRight::Admin
        } else if self.backend.settings.auto_create && claim.ref_limit().is_none() {
            CreationRight::PushToCreate
        } else {
            let message = "creating a repository requires admin access to its name";
            return Err(ContentError::Rejected(message.to_owned()));
        };
        if self.exists() {
            return Err(ContentError::name_taken());
        }
        Ok(right)
    }

    /// Creates an empty repository, if the client may.
    pub async fn create(&self, options: NewRepository) -> Result<RepositoryInfo, ContentError> {
        let right = self.check_creation().await?;
        let request = CreateRequest {
            name: &self.name,
            user: self.user(),
            object_format: options.format,
            is_charged: right.is_charged(),
            reason: "created through the content API",
            mirror: None,
        };
        if !self.backend.creator.create_new(request).await? {
            return Err(ContentError::name_taken());
        }
        self.finish_creation(options).await
    }

    /// Initializes and describes the repository that now has the session's name.
    pub(super) async fn finish_creation(
        &self,
        options: NewRepository,
    ) -> Result<RepositoryInfo, ContentError> {
        self.initialize(options).await.map_err(|error| {
            let message = format!("the repository was created, but then: {error}");
            match error {
                ContentError::Rejected(_) => ContentError::Rejected(message),
                _ => ContentError::OutcomeUnknown(message),
            }
        })
    }

    /// Checks that the client may do what affects the whole repository.
    pub fn require_admin(&self, action: &str) -> Result<(), ContentError> {
        if self.context.claim.access < Access::Admin {
            return Err(ContentError::Rejected(format!("you need admin access to {action}")));
        }
        if self.context.claim.ref_limit().is_some() {
            let message = format!("a token that is limited to some refs cannot {action}");
            return Err(ContentError::Rejected(message));
        }
        Ok(())
    }

    pub async fn set_description(&self, description: &Description) -> Result<(), ContentError> {
        let db = &self.backend.creator.database;
        let permit = write_gate::permit(db, Configure, Actor::Client, self.id()?).await??;
        repositories::set_description(db, permit, description.as_str()).await.map_err(change_failed)
    }

    /// Like [`Self::describe`], without the default branch.
    pub async fn summary(&self) -> Result<RepositoryInfo, ContentError> {
        let id = self.id()?;
        let summary = repositories::summary(&self.backend.creator.database, id).await?;
        Ok(summary.ok_or(GitError::NotFound)?.into())
    }

    /// Binds the session to the repository that it has created, and makes the first commit.
    async fn initialize(&self, options: NewRepository) -> Result<RepositoryInfo, ContentError> {
        let route = self.resolve().await?.filter(|route| route.name == self.name);
        *self.route.lock() = route;
        if options.description.as_str().is_some() {
            self.set_description(&options.description).await?;
        }
        if options.auto_init {
            let title = self.name.rsplit('/').next().unwrap_or_default();
            let readme = FileEdit {
                path: "README.md".into(),
                action: EditAction::Write { content: format!("# {title}\n").into(), mode: None },
                expected: ExpectedFile::Absent,
            };
            let author = Identity {
                name: self.user().replace(is_delimiter, "_"),
                email: NO_REPLY_ADDRESS.to_owned(),
                time: clock::now(),
                offset_minutes: 0,
            };
            let message = "Initial commit".to_owned();
            let commit = NewCommit { committer: author.clone(), author, message };
            let changes = CommitChanges::Files(vec![readme]);
            self.commit(CommitRequest {
                branch: None,
                expected_head: None,
                start_point: None,
                commit,
                changes,
            })
            .await?;
        }
        self.describe().await
    }
}
