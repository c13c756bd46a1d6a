//! Checks credentials at the forge so that few checks fail: those that have just been rejected are
//! not tried again and again, and all wait for a trial.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use trued_db::access::forge_refusals::{self, TRIAL_LIFETIME, TRIAL_PATIENCE};

use super::replies::Reply;
use super::store::{Login, Store};
use super::trials::{Applicant, Refusal, Trials};
use crate::authorize::AuthDecision;
use crate::queries::quickly;
use crate::turns::Turns;

/// Some forges answer 401 for a repository that a valid token does not cover, so one is not enough.
const REJECTIONS_TO_REMEMBER: u8 = 3;
const REMEMBER_FOR: Duration = Duration::from_mins(1);
/// For this long after one request with known credentials, others need not wait for their turn.
const PARALLEL_FOR: Duration = Duration::from_secs(2);
/// Longer than any pause, and shorter than the idle timeout of common load balancers.
const WAIT_LIMIT: Duration = Duration::from_secs(55);
/// A request that fails after this long has met a timeout, and not a refusal.
const HANG: Duration = Duration::from_millis(1500);
const HANG_POLL_INTERVAL: Duration = Duration::from_secs(1);

const UNAVAILABLE: Reply = Reply::Decided(AuthDecision::Unavailable);
const REJECTED: Reply = Reply::Decided(AuthDecision::Unauthenticated);

#[derive(Debug, Default)]
pub(super) struct Logins {
    /// The inner lock lets a request that outlasts its client record its reply.
    histories: Turns<Login, Arc<Mutex<History>>>,
    is_grace_on: bool,
}

#[derive(Debug, Default, Clone, Copy)]
struct History {
    answered_at: Option<Instant>,
    is_accepted: bool,
    /// In a row.
    rejections: u8,
}

impl History {
    fn record(&mut self, reply: &Reply) {
        self.answered_at = Some(Instant::now());
        if *reply == REJECTED {
            self.is_accepted = false;
            self.rejections = self.rejections.saturating_add(1);
        } else if matches!(reply, Reply::Advertised(_)) {
            self.is_accepted = true;
            self.rejections = 0;
        }
    }
}

impl Logins {
    pub(super) fn new(is_grace_on: bool) -> Self {
        Self { is_grace_on, ..Self::default() }
    }

    /// Sends a `request` as soon as one more failure would not be too many.
    pub(super) async fn check<Request: Future<Output = Reply> + Send + 'static>(
        &self,
        trials: &Arc<Trials>,
        store: &Store,
        login: Login,
        applicant: &Applicant,
        request: impl Fn() -> Request,
        has_grace: impl Future<Output = bool>,
    ) -> Reply {
        let deadline = Instant::now() + WAIT_LIMIT;
        let send = || self.send(trials, store, login, applicant, request(), deadline);
        if let Some(reply) = send().await {
            return reply;
        }
        if has_grace.await {
            return Reply::Down;
        }
        // The forge may be back without answering the trials. This wait holds no turn, so that it
        // delays no reader who has grace.
        while Instant::now() + HANG_POLL_INTERVAL * 2 < deadline {
            sleep(HANG_POLL_INTERVAL).await;
            if let Some(reply) = send().await {
                return reply;
            }
        }
        Reply::Down
    }

    /// Returns `None` if trials that the forge does not answer leave no room for the request.
    async fn send(
        &self,
        trials: &Arc<Trials>,
        store: &Store,
        login: Login,
        applicant: &Applicant,
        request: impl Future<Output = Reply> + Send + 'static,
        deadline: Instant,
    ) -> Option<Reply> {
        let turns = self.histories.of(login);
        // Credentials that have expired under many jobs at once must fail only a few times.
        let Ok(turn) = timeout_at(deadline, turns.lock()).await else { return Some(UNAVAILABLE) };
        let history = Arc::clone(&turn);
        let last = *history.lock();
        let age = last.answered_at.map_or(Duration::MAX, |at| at.elapsed());
        let rejections = if age < REMEMBER_FOR { last.rejections } else { 0 };
        if rejections >= REJECTIONS_TO_REMEMBER {
            return Some(REJECTED);
        }
        let is_known = last.is_accepted || store.is_known(login).await;
        let _turn = Some(turn).filter(|_| !is_known || age >= PARALLEL_FOR);

        let (sender, receiver) = oneshot::channel();
        let exchange = exchange(request, Arc::clone(&history), sender, self.is_grace_on).boxed();
        // Credentials that have just failed must not take the turn of others.
        let may_wait = rejections == 0;
        let address = applicant.address;
        let applicant = Applicant { is_known, may_wait, outwaits_hang: false, ..applicant.clone() };
        match timeout_at(deadline, trials.start(applicant, TRIAL_LIFETIME, exchange)).await {
            Ok(Ok(())) => {
                let reply = timeout(TRIAL_PATIENCE, receiver).await.ok().and_then(Result::ok);
                Some(reply.unwrap_or_else(|| {
                    history.lock().record(&Reply::Down);
                    Reply::Down
                }))
            }
            Ok(Err(Refusal::Hanging)) => None,
            Ok(Err(Refusal::Paused)) => Some(UNAVAILABLE),
            Err(_) => {
                tracing::warn!(client = %address, "too many failed logins at the forge to try another");
                quickly(&store.db, forge_refusals::record_delayed_login(&store.db)).await;
                Some(UNAVAILABLE)
            }
        }
    }
}

/// Returns whether the forge has rejected the login.
async fn exchange(
    request: impl Future<Output = Reply>,
    history: Arc<Mutex<History>>,
    client: oneshot::Sender<Reply>,
    is_grace_on: bool,
) -> bool {
    let sent_at = Instant::now();
    let reply = request.await;
    history.lock().record(&reply);
    let is_rejected = reply == REJECTED;
    let has_hung = reply == Reply::Down && sent_at.elapsed() >= HANG;
    client.send(reply).unwrap_or_default();
    // Overdue trials tell all routers of the outage, so that readers need not queue for grace.
    if has_hung && is_grace_on {
        sleep_until(sent_at + TRIAL_PATIENCE * 3).await;
    }
    is_rejected
}
