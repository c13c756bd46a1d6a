//! Keeps clients from getting trued's address banned for failed logins. GitLab, the strictest of
//! the large forges, bans an address after 30 in three minutes.

use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use trued_db::access::forge_refusals::{self, FailedLogins};

use super::replies::Reply;
use super::store::{Login, Store, quickly};
use crate::authorize::AuthDecision;
use crate::turns::Turns;

/// Some forges answer 401 for a repository that a valid token does not cover, so one is not enough.
const REJECTIONS_TO_REMEMBER: u8 = 3;
const REMEMBER_FOR: Duration = Duration::from_mins(1);
/// For this long after one request with known credentials, others need not wait for their turn.
const PARALLEL_FOR: Duration = Duration::from_secs(2);
/// Unknown credentials that one router tries at once. Each may fail beyond the limits.
const MAX_TRIALS: usize = 5;
/// After the failure of an address that has used up its allowance.
const PAUSE: Duration = Duration::from_secs(20);
const TRIAL_QUEUE_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct Logins {
    histories: Turns<Login, History>,
    trials: Semaphore,
    failed_at: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct History {
    answered_at: Option<Instant>,
    is_accepted: bool,
    /// In a row.
    rejections: u8,
}

impl Default for Logins {
    fn default() -> Self {
        Self {
            histories: Turns::default(),
            trials: Semaphore::new(MAX_TRIALS),
            failed_at: Mutex::default(),
        }
    }
}

/// Known credentials fail only when they expire, so they get what the others cannot use up.
fn may_try(failed: &FailedLogins, is_known: bool) -> bool {
    if is_known {
        return failed.of_subject < 18 && failed.of_all < 25;
    }
    let has_paused = failed.quiet_ms.is_none_or(|quiet| quiet.to_duration() >= PAUSE);
    (failed.of_subject < 5 || has_paused) && failed.of_all < 19
}

impl Logins {
    /// Sends `request`, unless one more failure would be too many.
    pub(super) async fn limit(
        &self,
        store: &Store,
        login: Login,
        address: IpAddr,
        request: impl Future<Output = Reply>,
    ) -> Reply {
        let db = &store.db;
        let address = address.to_string();
        let deadline = Instant::now() + TRIAL_QUEUE_TIMEOUT;
        let shared = self.histories.of(login);
        // Credentials that have expired under many jobs at once must fail only a few times.
        let Ok(history) = timeout(TRIAL_QUEUE_TIMEOUT, shared.lock()).await else {
            return Reply::Decided(AuthDecision::Unavailable);
        };
        let age = history.answered_at.map_or(Duration::MAX, |at| at.elapsed());
        if history.rejections >= REJECTIONS_TO_REMEMBER && age < REMEMBER_FOR {
            return Reply::Decided(AuthDecision::Unauthenticated);
        }
        let is_known = history.is_accepted || store.is_known(login).await;
        let turn = Some(history).filter(|_| !is_known || age >= PARALLEL_FOR);

        let _trial = if is_known {
            None
        } else if let Ok(trial) = tokio::time::timeout_at(deadline, self.trials.acquire()).await {
            trial.ok()
        } else {
            return Reply::Decided(AuthDecision::Unavailable);
        };
        let failed = quickly(db, forge_refusals::failed_logins(db, &address)).await;
        // Without the database, this router's last failure is all that is known.
        let is_quiet = || self.failed_at.lock().is_none_or(|at| at.elapsed() >= PAUSE);
        if !failed.map_or_else(|| is_known || is_quiet(), |failed| may_try(&failed, is_known)) {
            tracing::warn!(client = address, "too many failed logins at the forge to try another");
            return Reply::Decided(AuthDecision::Unavailable);
        }

        let reply = request.await;
        let mut history = match turn {
            Some(history) => history,
            None => shared.lock().await,
        };
        history.answered_at = Some(Instant::now());
        match reply {
            Reply::Decided(AuthDecision::Unauthenticated) => {
                *self.failed_at.lock() = history.answered_at;
                history.is_accepted = false;
                history.rejections = history.rejections.saturating_add(1);
                quickly(db, forge_refusals::record_failed_login(db, &address)).await;
            }
            Reply::Advertised(_) => {
                history.is_accepted = true;
                history.rejections = 0;
            }
            _ => {}
        }
        reply
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_cannot_use_up_the_failures_of_all() {
        let mut failed = FailedLogins::default();
        let mut last = 0;
        for second in 0..180 {
            failed.quiet_ms = Some(Duration::from_secs(second - last).into());
            while may_try(&failed, false) {
                last = second;
                failed.of_all += 1;
                failed.of_subject += 1;
                failed.quiet_ms = Some(Duration::ZERO.into());
            }
        }
        assert!(may_try(&failed, true), "{failed:?}");
        assert!(may_try(&FailedLogins { of_all: failed.of_all, ..FailedLogins::default() }, false));
    }
}
