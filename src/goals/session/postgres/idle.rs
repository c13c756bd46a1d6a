//! Pool of sessions reused between evaluations. Starting a server backend costs more than most
//! goals.
//!
//! A session is reused only after a successful evaluation, and is reset as connection poolers do,
//! so that no settings or locks carry over. See decision 0032.

use super::super::GoalError;
use super::{PgConnector, BackendHandle, begin, close, open};
use trued_model::Millis;
use sqlx::PgConnection;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum age for reuse. The host name may resolve to another server by then, or the role may be
/// gone.
const MAX_AGE: Duration = Duration::from_mins(1);
/// Timeout for reusing or resetting a session. On expiry the session is discarded.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Makes the server close sessions that are never reused.
const SET_IDLE_TIMEOUT: &str = "/* goal.rest */ SET idle_session_timeout = '70s'";

/// The connection of one evaluation.
pub struct PooledSession {
    pub connection: PgConnection,
    /// Database address at the time of connecting.
    address: Option<(String, u16)>,
    opened: Instant,
}

/// Idle sessions with their backend IDs. The pool never exceeds peak concurrency. Clones share it.
#[derive(Clone, Default)]
pub struct SessionPool(Arc<Mutex<Vec<IdleSession>>>);

type IdleSession = (PooledSession, (i32, String));

impl SessionPool {
    fn sessions(&self) -> MutexGuard<'_, Vec<IdleSession>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes the most recently used session that is still valid.
    fn take(&self, address: Option<&(String, u16)>) -> Option<IdleSession> {
        let mut sessions = self.sessions();
        sessions.retain(|(session, _)| session.address.as_ref() == address && session.opened.elapsed() < MAX_AGE);
        sessions.pop()
    }
}

/// Returns a pooled or new session with an open transaction.
pub async fn take(connector: &PgConnector, timeout: Millis, backend: &BackendHandle) -> Result<PooledSession, GoalError> {
    let address = connector.address();
    if let Some((mut session, backend_id)) = connector.idle.as_ref().and_then(|idle| idle.take(address.as_ref())) {
        let begun = tokio::time::timeout(RESPONSE_TIMEOUT, begin(&mut session.connection, connector.is_fleet, timeout)).await;
        if matches!(begun, Ok(Ok(()))) {
            backend.set(backend_id);
            return Ok(session);
        }
    }
    Ok(PooledSession { connection: open(connector, timeout, backend).await?, address, opened: Instant::now() })
}

/// Returns a session to the pool, or closes it.
pub async fn release(connector: &PgConnector, mut session: PooledSession, backend: &BackendHandle) {
    let Some(idle) = &connector.idle else { return close(session.connection).await };
    let reset = tokio::time::timeout(RESPONSE_TIMEOUT, reset(&mut session.connection)).await;
    // Clear the handle, so that this evaluation cannot terminate a session that another one is
    // using.
    if let (Ok(Ok(())), Some(backend_id)) = (reset, backend.take()) {
        idle.sessions().push((session, backend_id));
    }
}

async fn reset(connection: &mut PgConnection) -> Result<(), sqlx::Error> {
    // Run separately: the server would combine them into one transaction, in which `DISCARD ALL` is
    // not allowed.
    for text in ["/* goal.rollback */ ROLLBACK", "/* goal.reset */ DISCARD ALL", SET_IDLE_TIMEOUT] {
        sqlx::raw_sql(text).execute(&mut *connection).await?;
    }
    Ok(())
}
