//! Creates, moves and deletes refs, and provides the steps that all writes share.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use trued_model::backoff::Backoff;
use trued_model::checksum::RefTarget;
use trued_model::permissions::matches_glob;
use trued_model::refusal::Refusal;
use trued_model::refusal::RefusalKind;
use trued_model::wire::content::{Answer, ContentQuery, RefEntry};
use trued_model::wire::push::{RefCommand, RefName};
use trued_replication::push::{AccessCheck as _, PushContext, Submission, submit};

use super::validate::{self, BRANCH_PREFIX};
use super::{ContentError, ContentSession};
use crate::service::push::READ_ONLY_MESSAGE;
use crate::service::ref_locks::Turn;

/// How long a write waits for this router's earlier writes to its ref.
const TURN_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a write then starts again while other routers' pushes move its ref.
const RETRY_PERIOD: Duration = Duration::from_secs(30);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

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

    /// Fails if the client expects another value than `current`.
    pub(super) fn check_expected(&self, current: Option<&str>) -> Result<(), ContentError> {
        check_expected(&self.name, self.expected.as_deref(), current)
    }

    /// Pushes the update. Returns `false` if the ref has moved and the caller should start again.
    pub(super) async fn try_push(
        &mut self,
        old: Option<&str>,
        new: Option<&str>,
        pack: Option<Bytes>,
    ) -> Result<bool, ContentError> {
        let command = ref_command(&self.name, old, new);
        let submission = Submission { command, pack, fast_forward_only: self.fast_forward_only };
        match self.session.push(submission).await {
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

    /// Creates a ref to an object that the repository has.
    pub async fn create_ref(&self, name: RefName, new: &str) -> Result<RefEntry, ContentError> {
        self.check_writable(&name)?;
        let new = validate::object_id(new)?;
        let command = ref_command(&name, None, Some(&new));
        match self.push(Submission { command, pack: None, fast_forward_only: false }).await {
            Ok(()) => Ok(self.written_ref(name, new).await),
            Err(Refusal { kind: RefusalKind::Stale, .. }) => {
                Err(ContentError::Invalid("Reference already exists".to_owned()))
            }
            Err(refusal) => Err(ContentError::of_push(refusal)),
        }
    }

    /// Moves a ref. Unless `force` is set, `new` must be a descendant of its value.
    pub async fn update_ref(
        &self,
        name: RefName,
        new: &str,
        force: bool,
        expected: Option<&str>,
    ) -> Result<RefEntry, ContentError> {
        self.id()?;
        let new = validate::object_id(new)?;
        let mut write = self.begin_write(&name, expected).await?;
        write.fast_forward_only = !force;
        replace_value(write, Some(&new)).await?;
        Ok(self.written_ref(name, new).await)
    }

    pub async fn delete_ref(
        &self,
        name: RefName,
        expected: Option<&str>,
    ) -> Result<(), ContentError> {
        let write = self.begin_write(&name, expected).await?;
        replace_value(write, None).await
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

    async fn push(&self, submission: Submission) -> Result<(), Refusal> {
        let context = PushContext {
            repository: self.id().map_err(|_| Refusal::removed())?,
            client: self.context.client.clone(),
            access_check: Some(self.context.claim.clone()),
        };
        let result = submit(&self.backend.push_coordinator, &context, submission).await;
        self.expire_route();
        result
    }

    /// Describes a ref that was just written. A failure to peel it must not fail the write.
    async fn written_ref(&self, name: RefName, id: String) -> RefEntry {
        if !name.0.starts_with(BRANCH_PREFIX)
            && let Ok(Some(entry)) = self.find_ref(&name).await
            && entry.id == id
        {
            return entry;
        }
        RefEntry { name, target: None, id, peeled: None }
    }
}

/// Moves an existing ref to `new`, or deletes it.
async fn replace_value(mut write: RefWrite<'_>, new: Option<&str>) -> Result<(), ContentError> {
    loop {
        let Some(old) = write.read().await? else {
            return Err(ContentError::Invalid("Reference does not exist".to_owned()));
        };
        write.check_expected(Some(&old))?;
        if write.try_push(Some(&old), new, None).await? {
            return Ok(());
        }
    }
}
