//! Keeps clients from getting trued's address banned for failed logins. GitLab, the strictest of
//! the large forges, bans an address after 30 in three minutes.
//!
//! Only the forge can tell valid credentials from wrong ones. So after too many failures, logins
//! wait and take turns, and each further failure starts a pause.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::TaskTracker;
use trued_db::Database;
use trued_db::access::forge_refusals::{self, FailedLogins, LOGIN_WINDOW};
use trued_model::Timestamp;

use super::replies::Reply;
use super::store::{Login, Store};
use crate::authorize::AuthDecision;
use crate::queries::quickly;
use crate::turns::Turns;

/// Some forges answer 401 for a repository that a valid token does not cover, so one is not enough.
const REJECTIONS_TO_REMEMBER: u8 = 3;
const REMEMBER_FOR: Duration = Duration::from_mins(1);
/// For this long after one request with known credentials, others need not wait for their turn.
const PARALLEL_FOR: Duration = Duration::from_secs(2);
/// Logins that one router tries at once. Each may fail beyond the limits.
const MAX_TRIALS: usize = 5;
/// A forge that keeps trials this long is not rejecting them, so known credentials go ahead.
const TRIAL_PATIENCE: Duration = Duration::from_secs(2);
/// Longer than any pause, and shorter than the idle timeout of common load balancers.
const WAIT_LIMIT: Duration = Duration::from_secs(55);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Logins {
    histories: Turns<Login, History>,
    trials: Arc<Semaphore>,
    tasks: TaskTracker,
    /// One for each address. Known credentials have their own, so they never follow wrong ones.
    queues: Turns<(IpAddr, bool), ()>,
    /// This router's recent failures, for an outage of the database.
    failures: Arc<Mutex<VecDeque<Instant>>>,
}

#[derive(Debug, Default)]
struct History {
    answered_at: Option<Instant>,
    is_accepted: bool,
    /// In a row.
    rejections: u8,
}

/// The right to try one login.
#[derive(Default)]
struct Slot {
    _trial: Option<OwnedSemaphorePermit>,
    _queue: Option<OwnedMutexGuard<()>>,
    /// The failure that was recorded in advance, so that no other router ends the same pause.
    claim: Option<Timestamp>,
}

impl Default for Logins {
    fn default() -> Self {
        Self {
            histories: Turns::default(),
            trials: Arc::new(Semaphore::new(MAX_TRIALS)),
            tasks: TaskTracker::new(),
            queues: Turns::default(),
            failures: Arc::default(),
        }
    }
}

/// Returns how long after the last failure the next login may be tried. Known credentials fail only
/// when they expire, and wait only at a count that the others cannot reach.
fn pause(failed: &FailedLogins, is_known: bool) -> Option<Duration> {
    let seconds = match failed {
        FailedLogins { of_all: 22.., .. } => 45,
        _ if is_known => return None,
        FailedLogins { of_all: 12.., .. } | FailedLogins { of_subject: 5.., .. } => 30,
        _ => return None,
    };
    // Addresses without failures go first.
    Some(Duration::from_secs(seconds + failed.of_subject.min(3).unsigned_abs()))
}

impl Logins {
    /// Sends `request` as soon as one more failure would not be too many.
    pub(super) async fn limit(
        &self,
        store: &Store,
        login: Login,
        address: IpAddr,
        request: impl Future<Output = Reply> + Send + 'static,
    ) -> Reply {
        let unavailable = Reply::Decided(AuthDecision::Unavailable);
        let deadline = Instant::now() + WAIT_LIMIT;
        let shared = self.histories.of(login);
        // Credentials that have expired under many jobs at once must fail only a few times.
        let Ok(history) = timeout_at(deadline, shared.lock()).await else { return unavailable };
        let age = history.answered_at.map_or(Duration::MAX, |at| at.elapsed());
        let rejections = if age < REMEMBER_FOR { history.rejections } else { 0 };
        if rejections >= REJECTIONS_TO_REMEMBER {
            return Reply::Decided(AuthDecision::Unauthenticated);
        }
        let is_known = history.is_accepted || store.is_known(login).await;
        let turn = Some(history).filter(|_| !is_known || age >= PARALLEL_FOR);

        let db = &store.db;
        // Credentials that have just failed must not take the turn of others.
        let slot = self.await_slot(db, address, is_known, rejections == 0);
        let Ok(slot) = timeout_at(deadline, slot).await else {
            tracing::warn!(client = %address, "too many failed logins at the forge to try another");
            quickly(db, forge_refusals::record_delayed_login(db)).await;
            return unavailable;
        };
        let Some(slot) = slot else { return unavailable };
        // The forge counts a failure even if the client has left, so a task must count it too.
        let trial = try_login(db.clone(), Arc::clone(&self.failures), address, slot, request);
        let Ok(reply) = self.tasks.spawn(trial).await else { return unavailable };

        let mut history = match turn {
            Some(history) => history,
            None => shared.lock().await,
        };
        history.answered_at = Some(Instant::now());
        match reply {
            Reply::Decided(AuthDecision::Unauthenticated) => {
                history.is_accepted = false;
                history.rejections = history.rejections.saturating_add(1);
            }
            Reply::Advertised(_) => {
                history.is_accepted = true;
                history.rejections = 0;
            }
            _ => {}
        }
        reply
    }

    async fn await_slot(
        &self,
        db: &Database,
        address: IpAddr,
        is_known: bool,
        may_wait: bool,
    ) -> Option<Slot> {
        let subject = address.to_string();
        let mut queue = None;
        loop {
            let patience = if is_known { TRIAL_PATIENCE } else { WAIT_LIMIT };
            let trial = timeout(patience, Arc::clone(&self.trials).acquire_owned()).await;
            let trial = trial.ok().and_then(Result::ok);
            let stored = quickly(db, forge_refusals::failed_logins(db, &subject)).await;
            let failed = stored.unwrap_or_else(|| self.own_failures());
            let Some(pause) = pause(&failed, is_known) else {
                return Some(Slot { _trial: trial, ..Slot::default() });
            };
            if !may_wait {
                return None;
            }
            if queue.is_some() && failed.quiet_ms.is_none_or(|quiet| quiet.to_duration() >= pause) {
                match quickly(db, forge_refusals::claim_login(db, &subject, &failed)).await {
                    Some(None) => {}
                    claim => {
                        return Some(Slot { _trial: trial, _queue: queue, claim: claim.flatten() });
                    }
                }
            }
            drop(trial);
            match queue {
                Some(_) => sleep(POLL_INTERVAL).await,
                None => queue = Some(self.queues.of((address, is_known)).lock_owned().await),
            }
        }
    }

    fn own_failures(&self) -> FailedLogins {
        let failures = self.failures.lock();
        let recent = failures.iter().filter(|at| at.elapsed() < LOGIN_WINDOW).count();
        let recent = recent.try_into().unwrap_or(i64::MAX);
        let quiet_ms = failures.back().map(|at| at.elapsed().into());
        FailedLogins { of_all: recent, of_subject: recent, quiet_ms }
    }
}

async fn try_login(
    db: Database,
    failures: Arc<Mutex<VecDeque<Instant>>>,
    address: IpAddr,
    slot: Slot,
    request: impl Future<Output = Reply>,
) -> Reply {
    let subject = address.to_string();
    let reply = request.await;
    if reply == Reply::Decided(AuthDecision::Unauthenticated) {
        {
            let mut failures = failures.lock();
            failures.retain(|at| at.elapsed() < LOGIN_WINDOW);
            failures.push_back(Instant::now());
        }
        if slot.claim.is_none() {
            quickly(&db, forge_refusals::record_failed_login(&db, &subject)).await;
        }
    } else if let Some(claim) = slot.claim {
        quickly(&db, forge_refusals::withdraw_login(&db, &subject, claim)).await;
        quickly(&db, forge_refusals::record_delayed_login(&db)).await;
    }
    drop(slot);
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the most failures within the window, if all logins fail for an hour.
    fn most_failures(is_known: bool, is_one_address: bool) -> FailedLogins {
        let mut times: Vec<u64> = Vec::new();
        let mut most = FailedLogins::default();
        for now in 0..3600 {
            loop {
                times.retain(|at| now - at <= LOGIN_WINDOW.as_secs());
                let of_all = times.len().try_into().unwrap();
                let of_subject = if is_one_address { of_all } else { 0 };
                let failed = FailedLogins { of_all, of_subject, quiet_ms: None };
                if of_all > most.of_all {
                    most = failed.clone();
                }
                match pause(&failed, is_known) {
                    None => times.extend([now; MAX_TRIALS]),
                    Some(pause) if now - times.last().unwrap() >= pause.as_secs() => {
                        assert!(pause < WAIT_LIMIT);
                        times.push(now);
                    }
                    Some(_) => break,
                }
            }
        }
        most
    }

    #[test]
    fn failures_stay_below_a_ban_and_wrong_credentials_delay_no_reader() {
        assert!(most_failures(true, false).of_all < 30);
        assert_eq!(pause(&most_failures(false, false), true), None);
    }

    #[test]
    fn one_address_delays_no_other() {
        let failed = FailedLogins { of_subject: 0, ..most_failures(false, true) };
        assert_eq!(pause(&failed, false), None, "{failed:?}");
    }
}
