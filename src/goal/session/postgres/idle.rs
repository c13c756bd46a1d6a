//! Sessions that one evaluation leaves to the next: a new process of the server costs more than most goals do.
//!
//! Only one whose evaluation went well, and reset as the server does it for poolers: nothing that a goal set or locked is
//! there for the next. Decision 0032.

use super::super::Problem;
use super::{Door, Trace, begin, close, open};
use crate::model::Millis;
use sqlx::PgConnection;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// None is taken again that is older: a name may lead to another server by now, or the role be gone.
const LIFE: Duration = Duration::from_mins(1);
/// One that does not answer within this is given up, and the evaluation has a new one.
const ANSWER: Duration = Duration::from_secs(1);
/// The server ends one that nobody came for.
const REST: &str = "/* goal.rest */ SET idle_session_timeout = '70s'";

/// An evaluation's connection.
pub struct Session {
    pub connection: PgConnection,
    /// Where the database was when it was opened.
    place: Option<(String, u16)>,
    opened: Instant,
}

/// Those that wait, with what the server calls them: no more than were ever used at once. Clones share them.
#[derive(Clone, Default)]
pub struct Idle(Arc<Mutex<Vec<Waiting>>>);

type Waiting = (Session, (i32, String));

impl Idle {
    fn waiting(&self) -> MutexGuard<'_, Vec<Waiting>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The one that was used last.
    fn take(&self, place: Option<&(String, u16)>) -> Option<Waiting> {
        let mut waiting = self.waiting();
        waiting.retain(|(one, _)| one.place.as_ref() == place && one.opened.elapsed() < LIFE);
        waiting.pop()
    }
}

/// A session whose transaction has begun: one that was left, or a new one.
pub async fn take(door: &Door, timeout: Millis, trace: &Trace) -> Result<Session, Problem> {
    let place = door.place();
    if let Some((mut session, name)) = door.idle.as_ref().and_then(|idle| idle.take(place.as_ref())) {
        let begun = tokio::time::timeout(ANSWER, begin(&mut session.connection, door.fleet, timeout)).await;
        if matches!(begun, Ok(Ok(()))) {
            trace.set(name);
            return Ok(session);
        }
    }
    Ok(Session { connection: open(door, timeout, trace).await?, place, opened: Instant::now() })
}

/// Leaves it to the next evaluation, or closes it.
pub async fn leave(door: &Door, mut session: Session, trace: &Trace) {
    let Some(idle) = &door.idle else { return close(session.connection).await };
    let reset = tokio::time::timeout(ANSWER, reset(&mut session.connection)).await;
    // Taken from the trace: nobody may end it for this evaluation's sake once another has it.
    if let (Ok(Ok(())), Some(name)) = (reset, trace.take()) {
        idle.waiting().push((session, name));
    }
}

async fn reset(connection: &mut PgConnection) -> Result<(), sqlx::Error> {
    // Each by itself: the server would make one transaction of them, and DISCARD ALL runs in none.
    for text in ["/* goal.rollback */ ROLLBACK", "/* goal.reset */ DISCARD ALL", REST] {
        sqlx::raw_sql(text).execute(&mut *connection).await?;
    }
    Ok(())
}
