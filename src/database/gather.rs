//! Gathers what many callers write at the same moment into one statement.
//!
//! Whoever comes first writes for all that came while the statement before was under way,
//! so that a commit carries more the busier it is, and nobody waits for company. There is
//! no task behind it: a caller that is given up in the middle leaves the others to write
//! for themselves.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};
use tokio::sync::oneshot;

/// Written by one statement at most.
const MOST: usize = 256;

/// What waits to be written: each with whom to tell.
pub(crate) struct Gather<T, R> {
    waiting: Mutex<VecDeque<(T, oneshot::Sender<R>)>>,
    turn: tokio::sync::Mutex<()>,
}

impl<T, R> Default for Gather<T, R> {
    fn default() -> Self {
        Self { waiting: Mutex::default(), turn: tokio::sync::Mutex::default() }
    }
}

impl<T, R> Gather<T, R> {
    /// Writes one among others. `all` answers for each in their order, or for none if it failed; then, and when whoever wrote
    /// was given up, there is no answer, and it may or may not have been written.
    pub(crate) async fn write<F>(&self, one: T, all: impl Fn(Vec<T>) -> F) -> Option<R>
    where
        F: Future<Output = Option<Vec<R>>>,
    {
        let (tell, mut told) = oneshot::channel();
        self.waiting().push_back((one, tell));
        let _turn = tokio::select! {
            biased;
            answer = &mut told => return answer.ok(),
            turn = self.turn.lock() => turn,
        };
        // Those who were woken together with this one have not had their turn yet.
        tokio::task::yield_now().await;
        loop {
            match told.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => {}
                answer => return answer.ok(),
            }
            let (many, callers): (Vec<_>, Vec<_>) = {
                let mut waiting = self.waiting();
                let most = waiting.len().min(MOST);
                waiting.drain(..most).unzip()
            };
            for (caller, answer) in callers.into_iter().zip(all(many).await.into_iter().flatten()) {
                // Who does not listen any more knows why.
                let _ = caller.send(answer);
            }
        }
    }

    fn waiting(&self) -> std::sync::MutexGuard<'_, VecDeque<(T, oneshot::Sender<R>)>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};

    /// Doubles numbers; fails when there is a zero among several.
    async fn double(statements: &AtomicUsize, many: Vec<usize>) -> Option<Vec<usize>> {
        statements.fetch_add(1, Ordering::Relaxed);
        tokio::task::yield_now().await;
        let fails = many.len() > 1 && many.contains(&0);
        (!fails).then(|| many.into_iter().map(|one| 2 * one).collect())
    }

    #[tokio::test]
    async fn what_comes_at_once_is_written_together_and_each_gets_its_own_answer() {
        let (gather, statements) = (Gather::default(), AtomicUsize::new(0));
        let all = (1..=1_000).map(|one| gather.write(one, |many| double(&statements, many)));
        let answers = futures::future::join_all(all).await;
        assert!(answers.into_iter().zip(1..).all(|(answer, one)| answer == Some(2 * one)));
        let statements = statements.load(Ordering::Relaxed);
        assert!(statements <= 1_000 / MOST + 2, "{statements} statements");
    }

    #[tokio::test]
    async fn one_that_is_alone_is_written_at_once_and_a_failure_is_answered_to_nobody() {
        let (gather, statements) = (Gather::default(), AtomicUsize::new(0));
        let write = |one| gather.write(one, |many| double(&statements, many));
        assert_eq!(write(0).await, Some(0));
        assert_eq!(tokio::join!(write(5), write(1), write(0)), (None, None, None));
        assert_eq!(write(3).await, Some(6));
    }

    #[tokio::test]
    async fn who_is_given_up_in_the_middle_holds_up_nobody() {
        let gather = Gather::<usize, usize>::default();
        let never = |_| std::future::pending();
        let soon = std::time::Duration::from_millis(20);
        assert!(tokio::time::timeout(soon, gather.write(1, never)).await.is_err());
        let answer = gather.write(2, |many| std::future::ready(Some(many))).await;
        assert_eq!(answer, Some(2));
    }
}
