//! Creates, moves and deletes refs, and provides the steps that all writes share.

use std::time::Duration;

use tokio::time::Instant;
use trued_model::backoff::Backoff;
use trued_model::checksum::RefTarget;
use trued_model::permissions::matches_glob;
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::wire::content::{Answer, ContentQuery, ObjectName, ObjectQuery, RefEntry};
use trued_model::wire::push::{RefCommand, RefName};
use trued_replication::push::{AccessCheck as _, PushContext, Submission, submit};
use trued_runtime::body::ByteStream;

use super::once::{Written, new_id};
use super::validate::{self, BRANCH_PREFIX};
use super::{ContentError, ContentSession, Located};
use crate::service::push::READ_ONLY_MESSAGE;
use crate::service::ref_locks::Turn;

/// How long a write waits for this router's earlier writes to its ref.
const TURN_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a write then starts again while other routers' pushes move its ref.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// What a ref is set to.
#[derive(Debug, Clone)]
pub enum RefValue {
    /// The ID of an object that the repository has.
    Object(String),
    /// A commit of this repository or of a relative.
    Revision(ObjectName),
}

/// One write to a ref, over all its tries.
pub(super) struct RefWrite<'a> {
    session: &'a ContentSession,
    name: RefName,
    /// The value that the client requires the ref to have.
    expected: Option<String>,
    fast_forward_only: bool,
    retry_until: Instant,
    retries: u32,
    _turn: Turn<'a>,
}

impl RefWrite<'_> {
    /// Returns the ref's value, or `None` if it does not exist.
    pub(super) async fn read(&self) -> Result<Option<String>, ContentError> {
        self.session.read_ref(&self.name).await
    }

    /// Returns the ref's value, if it exists and is the expected one.
    async fn read_existing(&self) -> Result<String, ContentError> {
        let missing = || ContentError::Invalid("Reference does not exist".to_owned());
        let current = self.read().await?.ok_or_else(missing)?;
        self.check_expected(Some(&current))?;
        Ok(current)
    }

    /// Fails if the client expects another value than `current`.
    pub(super) fn check_expected(&self, current: Option<&str>) -> Result<(), ContentError> {
        check_expected(&self.name, self.expected.as_deref(), current)
    }

    /// Pushes the update. Returns `false` if the ref has moved and the caller should start again.
    pub(super) async fn try_push(
        &mut self,
        old: Option<&str>,
        new: Option<&str>,
        pack: Option<ByteStream>,
    ) -> Result<bool, ContentError> {
        let command = ref_command(&self.name, old, new);
        match self.session.push(command, pack, self.fast_forward_only).await {
            Ok(()) => Ok(true),
            Err(Refusal { kind: RefusalKind::Stale, .. })
                if self.expected.is_none() && Instant::now() < self.retry_until =>
            {
                let rng = &self.session.backend.push_coordinator.rng;
                tokio::time::sleep(rng.up_to(RETRY_BACKOFF.delay(self.retries))).await;
                self.retries += 1;
                Ok(false)
            }
            Err(refusal) => Err(ContentError::of_push(refusal)),
        }
    }
}

pub(super) fn check_expected(
    name: &RefName,
    expected: Option<&str>,
    current: Option<&str>,
) -> Result<(), ContentError> {
    match expected {
        Some(expected) if Some(expected) != current => Err(ContentError::Conflict(format!(
            "{name} is at {}, but {expected} was expected",
            current.unwrap_or("no commit")
        ))),
        _ => Ok(()),
    }
}

pub(super) fn ref_command(name: &RefName, old: Option<&str>, new: Option<&str>) -> RefCommand {
    let target = |id: &str| RefTarget::Object(id.to_owned());
    RefCommand { name: name.clone(), old: old.map(target), new: new.map(target) }
}

impl ContentSession {
    /// Returns for each full ref name whether a branch rule covers it.
    pub async fn is_protected(&self, branches: &[RefName]) -> Result<Vec<bool>, ContentError> {
        let id = self.id()?;
        let rules = self.backend.push_coordinator.rules_for(id).await?;
        Ok(branches.iter().map(|name| rules.protects(name)).collect())
    }

    pub async fn create_ref(&self, name: RefName, new: RefValue) -> Result<RefEntry, ContentError> {
        let write = async {
            self.check_writable(&name)?;
            let new = self.locate_value(new).await?;
            self.copy_lfs(&new).await?;
            let command = ref_command(&name, None, Some(&new.name.to_string()));
            match self.push(command, new.pack().await?, false).await {
                Ok(()) => Ok(new.name.to_string()),
                Err(Refusal { kind: RefusalKind::Stale, .. }) => Err(already_exists()),
                Err(refusal) => Err(ContentError::of_push(refusal)),
            }
        };
        let written = self.once(write).await?;
        self.written_ref(name, written).await
    }

    /// Moves a ref. Unless `force` is set, `new` must be a descendant of its value.
    pub async fn update_ref(
        &self,
        name: RefName,
        new: RefValue,
        force: bool,
        expected: Option<&str>,
    ) -> Result<RefEntry, ContentError> {
        let write = async {
            self.check_writable(&name)?;
            let new = self.locate_value(new).await?;
            self.copy_lfs(&new).await?;
            let id = new.name.to_string();
            let mut write = self.begin_write(&name, expected).await?;
            write.fast_forward_only = !force;
            loop {
                let old = write.read_existing().await?;
                if write.try_push(Some(&old), Some(&id), new.pack().await?).await? {
                    return Ok(id);
                }
            }
        };
        let written = self.once(write).await?;
        self.written_ref(name, written).await
    }

    pub async fn delete_ref(
        &self,
        name: RefName,
        expected: Option<&str>,
    ) -> Result<(), ContentError> {
        let write = async {
            let mut write = self.begin_write(&name, expected).await?;
            loop {
                let old = write.read_existing().await?;
                if write.try_push(Some(&old), None, None).await? {
                    return Ok(());
                }
            }
        };
        self.once(write).await.map(drop)
    }

    /// The result is named by its ID.
    async fn locate_value(&self, value: RefValue) -> Result<Located, ContentError> {
        match value {
            RefValue::Object(id) => Ok(Located::here(validate::object_id(&id)?.as_str().into())),
            RefValue::Revision(name) => {
                let located = self.locate(name).await?;
                if located.repository().is_some() {
                    return Ok(located);
                }
                let id = self.find_commit(located.name, "The source does not exist").await?;
                Ok(Located::here(id.as_str().into()))
            }
        }
    }

    /// Waits for this router's earlier writes to the ref.
    pub(super) async fn begin_write(
        &self,
        name: &RefName,
        expected: Option<&str>,
    ) -> Result<RefWrite<'_>, ContentError> {
        self.check_writable(name)?;
        let expected = expected.map(validate::object_id).transpose()?;
        let id = self.id()?;
        let waiting = self.backend.ref_locks.acquire(id, name);
        let turn = tokio::time::timeout(TURN_TIMEOUT, waiting).await.map_err(|_| {
            ContentError::Overloaded(format!("too many writes are waiting for {name}: try again"))
        })?;
        Ok(RefWrite {
            session: self,
            name: name.clone(),
            expected,
            fast_forward_only: false,
            retry_until: Instant::now() + RETRY_PERIOD,
            retries: 0,
            _turn: turn,
        })
    }

    /// Refuses early what the push would refuse, so that such a request delays no other.
    fn check_writable(&self, name: &RefName) -> Result<(), ContentError> {
        self.id()?;
        validate::ref_name(name)?;
        if self.backend.route_cache.is_database_down() {
            return Err(ContentError::unavailable(READ_ONLY_MESSAGE));
        }
        self.check_ref_limit(name)
    }

    pub(super) fn check_ref_limit(&self, name: &RefName) -> Result<(), ContentError> {
        if let Some(patterns) = self.context.claim.ref_limit()
            && !patterns.iter().any(|pattern| matches_glob(pattern.as_bytes(), &name.0))
        {
            return Err(ContentError::Rejected(format!("the token may not write to {name}")));
        }
        Ok(())
    }

    /// Returns the value that a write would replace, or `None` if the ref does not exist.
    pub(super) async fn read_ref(&self, name: &RefName) -> Result<Option<String>, ContentError> {
        self.expire_route();
        match self.find_ref(name).await? {
            Some(RefEntry { target: Some(target), .. }) => Err(ContentError::Invalid(format!(
                "{name} is a symbolic ref: write to {target} instead"
            ))),
            entry => Ok(entry.map(|entry| entry.id)),
        }
    }

    async fn find_ref(&self, name: &RefName) -> Result<Option<RefEntry>, ContentError> {
        match self.query(&ContentQuery::Ref(name.clone())).await.map(|reply| reply.answer) {
            Ok(Answer::Ref(entry)) => Ok(Some(entry)),
            Ok(_) => Err(ContentError::unexpected_answer()),
            Err(ContentError::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn push(
        &self,
        command: RefCommand,
        pack: Option<ByteStream>,
        fast_forward_only: bool,
    ) -> Result<(), Refusal> {
        let key = self.idempotency_key.get().cloned();
        let submission = Submission { command, pack, fast_forward_only, key };
        let context = PushContext {
            repository: self.id().map_err(|_| Refusal::removed())?,
            client: self.context.client.clone(),
            access_check: Some(self.context.claim.clone()),
        };
        let result = submit(&self.backend.push_coordinator, &context, submission).await;
        self.expire_route();
        result
    }

    /// Describes a ref as it was written. A failure to peel it must not fail the write.
    async fn written_ref(
        &self,
        name: RefName,
        written: Written<String>,
    ) -> Result<RefEntry, ContentError> {
        let id = match written {
            Written::Now(id) => id,
            Written::Earlier(update) => new_id(&update)?,
        };
        let query = ContentQuery::Objects(ObjectQuery::Tag { tag: id.as_str().into() });
        let mut peeled = None;
        if !name.0.starts_with(BRANCH_PREFIX)
            && let Ok(Answer::Tag(tag)) = self.query(&query).await.map(|reply| reply.answer)
        {
            peeled = Some(tag.target);
        }
        Ok(RefEntry { name, target: None, id, peeled })
    }
}

pub(super) fn already_exists() -> ContentError {
    ContentError::Invalid("Reference already exists".to_owned())
}
