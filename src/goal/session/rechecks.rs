//! The rechecks of a worker: those of one goal that wait at the same moment are one question.
//!
//! To open a session costs many times what all else of an attempt does. Nobody waits for company, and nobody gets an
//! answer that was begun before it asked. Where the common question fails or is slow, each asks alone: so one subject
//! spoils nothing for others, and errors are those of [`Source::recheck`].

use super::postgres::Trace;
use super::postgres::kept::{self, Kept};
use super::{Place, Problem, Source, sqlite, within};
use crate::goal::Goal;
use crate::model::Millis;
use crate::model::finding::Subject;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_util::task::TaskTracker;

/// Subjects of one question.
const MOST: usize = 256;
/// Longest common question. Where indexes find the subjects it takes milliseconds.
const TOGETHER: Millis = 1_000;
/// After one that took longer, each asks alone for so long, and does not first wait for the next that would.
const APART: Duration = Duration::from_secs(10);
/// A goal that nobody asked for so long has no session.
const IDLE: Duration = Duration::from_secs(2);

/// A subject, and who waits for the answer.
type Question = (Subject, oneshot::Sender<bool>);

/// Asks goals again, by one session for each version that is asked just now.
#[derive(Debug)]
pub struct Rechecks {
    source: Source,
    lines: Mutex<Vec<Line>>,
    /// One for each line; it ends with its line.
    tasks: TaskTracker,
}

/// Where questions to one version of a goal wait.
#[derive(Debug)]
struct Line {
    goal: Arc<Goal>,
    questions: mpsc::Sender<Question>,
}

impl Rechecks {
    /// Nothing is opened yet.
    #[must_use]
    pub fn new(source: Source) -> Self {
        Self { source, lines: Mutex::default(), tasks: TaskTracker::new() }
    }

    /// Whether the goal returns this subject now.
    ///
    /// # Errors
    /// When it could not be asked.
    pub async fn holds(&self, goal: &Arc<Goal>, subject: &Subject) -> Result<bool, Problem> {
        match self.together(goal, subject).await {
            Some(holds) => Ok(holds),
            None => self.source.recheck(goal, subject).await,
        }
    }

    /// The answer of a common question; none: there is none. No session is kept on a database that is somebody else's.
    pub(crate) async fn together(&self, goal: &Arc<Goal>, subject: &Subject) -> Option<bool> {
        if !goal.asks_fleet() || goal.is_by_name() {
            return None;
        }
        let (tell, told) = oneshot::channel();
        self.line(goal).send((subject.clone(), tell)).await.ok()?;
        told.await.ok()
    }

    fn line(&self, goal: &Arc<Goal>) -> mpsc::Sender<Question> {
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        lines.retain(|line| !line.questions.is_closed());
        if let Some(line) = lines.iter().find(|line| Arc::ptr_eq(&line.goal, goal) || line.goal == *goal) {
            return line.questions.clone();
        }
        let (questions, waiting) = mpsc::channel(MOST);
        self.tasks.spawn(answer(self.source.clone(), Arc::clone(goal), waiting));
        lines.push(Line { goal: Arc::clone(goal), questions: questions.clone() });
        questions
    }
}

/// Answers until nobody asks, or a question fails: who waits then is not answered, and asks alone.
async fn answer(source: Source, goal: Arc<Goal>, mut waiting: mpsc::Receiver<Question>) {
    let (mut kept, trace) = (None, Trace::default());
    while let Ok(Some(first)) = timeout(IDLE, waiting.recv()).await {
        // Attempts of one claim begin together, and the first of them woke this before the others had their turn.
        tokio::task::yield_now().await;
        let others = std::iter::from_fn(|| waiting.try_recv().ok());
        let (subjects, callers): (Vec<_>, Vec<_>) = std::iter::once(first).chain(others).take(MOST).unzip();
        let found = match ask(&source, &goal, &subjects, &mut kept, &trace).await {
            Ok(found) => found,
            Err(problem) => {
                tracing::debug!(goal.name, %problem, "subjects are rechecked one by one");
                drop(callers);
                if problem.late {
                    let _ = timeout(APART, turn_away(&mut waiting)).await;
                }
                break;
            }
        };
        for (caller, holds) in callers.into_iter().zip(found) {
            // An attempt that was given up meanwhile does not listen.
            let _ = caller.send(holds);
        }
    }
    // To its end: a question that is put in at this very moment would otherwise lie there, and be waited for.
    waiting.close();
    turn_away(&mut waiting).await;
    if let Some(kept) = kept {
        let _ = timeout(IDLE, kept.close()).await;
    }
}

/// Answers nobody, at once.
async fn turn_away(waiting: &mut mpsc::Receiver<Question>) {
    while waiting.recv().await.is_some() {}
}

async fn ask(
    source: &Source,
    goal: &Goal,
    subjects: &[Subject],
    kept: &mut Option<Kept>,
    trace: &Trace,
) -> Result<Vec<bool>, Problem> {
    let (place, limit) = (source.place(goal)?, goal.timeout.min(TOGETHER));
    let asking = async {
        match place {
            Place::Sqlite(door) => sqlite::recheck(door, goal, subjects, None, limit).await,
            Place::Postgres(door) => kept::recheck(door, goal, subjects, kept, limit, trace).await,
        }
    };
    within(goal, place, limit, trace, Box::pin(asking)).await
}
