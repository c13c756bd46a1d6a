//! Makes a write with an idempotency key take effect once, however often it is sent.
//!
//! The key is part of the write's push, so it is stored exactly if that commits. A repeat is
//! described from the push's ref update, and the database needs no copy of the answer.

use trued_db::serving::pushes::IdempotencyKey;
use trued_model::checksum::RefTarget;
use trued_model::wire::content::{Answer, Commit, ContentQuery, ObjectQuery};
use trued_model::wire::push::RefCommand;
use trued_replication::push::earlier_update;

use super::{ContentError, ContentSession};

pub(super) enum Written<T> {
    Now(T),
    /// Contains what an earlier try has pushed.
    Earlier(RefCommand),
}

impl ContentSession {
    /// Gives the session's write a key. `request` is everything that determines the write.
    pub fn set_idempotency_key(&self, key: &[u8], request: &[&[u8]]) {
        let Ok(id) = self.id() else { return };
        let key = hash(&[self.user().as_bytes(), key]);
        let scope = [key.as_bytes(), &id.0.to_be_bytes()].concat();
        let digest = hash(&[&[scope.as_slice()], request].concat());
        self.idempotency_key.get_or_init(|| IdempotencyKey { key, digest });
    }

    /// Runs `write`, unless an earlier try has taken effect.
    pub(super) async fn once<T>(
        &self,
        write: impl Future<Output = Result<T, ContentError>>,
    ) -> Result<Written<T>, ContentError> {
        if let Some(update) = self.earlier_update().await? {
            return Ok(Written::Earlier(update));
        }
        let error = match write.await {
            Ok(written) => return Ok(Written::Now(written)),
            Err(error) => error,
        };
        // An earlier try may have committed meanwhile, and be the very cause of the error.
        match self.earlier_update().await {
            Ok(Some(update)) => Ok(Written::Earlier(update)),
            Err(other) if !matches!(error, ContentError::OutcomeUnknown(_)) => Err(other),
            Ok(None) | Err(_) => Err(error),
        }
    }

    /// Whether an earlier try of this write has taken effect.
    pub async fn is_repeat(&self) -> Result<bool, ContentError> {
        Ok(self.earlier_update().await?.is_some())
    }

    pub(super) async fn earlier_update(&self) -> Result<Option<RefCommand>, ContentError> {
        let Some(key) = self.idempotency_key.get() else { return Ok(None) };
        let update = earlier_update(&self.backend.push_coordinator, self.id()?, key).await?;
        if let Some(update) = &update {
            self.check_ref_limit(&update.name)?;
            self.expire_route();
        }
        Ok(update)
    }

    /// Reads the commit that an earlier try has made.
    pub(super) async fn earlier_commit(&self, update: &RefCommand) -> Result<Commit, ContentError> {
        let id = new_id(update)?;
        let query = ObjectQuery::Commit { commit: id.as_str().into(), files: None };
        match self.query(&ContentQuery::Objects(query)).await.map(|reply| reply.answer) {
            Ok(Answer::Commit { commit, .. }) => Ok(*commit),
            Ok(_) => Err(ContentError::unexpected_answer()),
            Err(ContentError::NotFound(_)) => Err(ContentError::Conflict(format!(
                "an earlier try of this write made the commit {id}, which has been purged"
            ))),
            Err(error) => Err(error),
        }
    }
}

pub(super) fn new_id(update: &RefCommand) -> Result<String, ContentError> {
    match &update.new {
        Some(RefTarget::Object(id)) => Ok(id.clone()),
        _ => Err(ContentError::unexpected_answer()),
    }
}

/// The lengths keep different lists from having the same hash.
fn hash(parts: &[&[u8]]) -> String {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&(part.len() as u64).to_be_bytes()).update(part);
    }
    hasher.finalize().to_hex().to_string()
}
