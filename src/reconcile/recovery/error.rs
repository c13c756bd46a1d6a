//! Why a recovery stopped. What it has already written stays valid.

use trued_db::DatabaseError;

#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(transparent)]
    Database(#[from] DatabaseError),
    #[error("{message}")]
    Stopped { fault: Fault, message: String, hint: Option<&'static str> },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The options are invalid.
    BadRequest,
    /// An agent returned an error, or what was recovered cannot be put into force.
    Refused,
    /// Going on would put data at risk.
    Unsafe,
    /// An agent did not respond.
    Unavailable,
}

impl RecoveryError {
    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::Stopped { fault: Fault::BadRequest, message: message.into(), hint: None }
    }

    pub(crate) fn refused(message: impl Into<String>) -> Self {
        Self::Stopped { fault: Fault::Refused, message: message.into(), hint: None }
    }

    pub(crate) fn unsafe_now(message: impl Into<String>) -> Self {
        Self::Stopped { fault: Fault::Unsafe, message: message.into(), hint: None }
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::Stopped { fault: Fault::Unavailable, message: message.into(), hint: None }
    }

    /// Adds a suggested next step.
    pub(crate) fn hint(mut self, next_step: &'static str) -> Self {
        if let Self::Stopped { hint, .. } = &mut self {
            *hint = Some(next_step);
        }
        self
    }
}
