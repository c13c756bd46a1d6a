//! Makes each request with a client's credentials wait until the budget admits it. All routers
//! count their failures, and their trials (the requests in flight), in the database.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use reqwest::Url;
use tokio::sync::{OwnedMutexGuard, oneshot};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::TaskTracker;
use trued_db::Database;
use trued_db::access::forge_refusals::{self, FailedLogins, LOGIN_WINDOW, TRIAL_PATIENCE, Trial};
use trued_model::mirror::split_url;
use trued_model::rng::Rng;

use super::budget::{Admission, admission};
use crate::queries::quickly;
use crate::turns::Turns;

const CROWDED_POLL_INTERVAL: Duration = Duration::from_millis(20);
const PAUSED_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Sends a request, and returns whether the forge has rejected its credentials.
pub(crate) type Exchange = BoxFuture<'static, bool>;

#[derive(Debug, Default)]
pub(super) struct Trials {
    /// One for each address. Known credentials have their own, so they never follow wrong ones.
    queues: Turns<(IpAddr, bool), ()>,
    /// Lets one known and one other login ask the database at a time, however many addresses wait.
    gates: Turns<bool, ()>,
    tasks: TaskTracker,
    own: Mutex<OwnCounts>,
    rng: Rng,
}

/// What this router knows without the database.
#[derive(Debug, Default)]
struct OwnCounts {
    failures: VecDeque<Instant>,
    trials: HashMap<u64, Instant>,
}

#[derive(Clone)]
pub(super) struct Applicant {
    pub(super) db: Database,
    pub(super) address: IpAddr,
    pub(super) host: String,
    pub(super) is_known: bool,
    /// Whether it waits for the end of a pause.
    pub(super) may_wait: bool,
    /// Whether it waits for trials that the forge does not answer.
    pub(super) outwaits_hang: bool,
}

#[derive(Debug)]
pub(super) enum Refusal {
    Paused,
    Hanging,
}

impl Applicant {
    /// For credentials that the forge has just accepted.
    pub(super) fn new(db: &Database, address: IpAddr, url: &Url) -> Self {
        let host = split_url(url.as_str()).0.to_owned();
        Self { db: db.clone(), address, host, is_known: true, may_wait: false, outwaits_hang: true }
    }

    async fn count(&self, own: Option<&Trial>) -> trued_db::Result<FailedLogins> {
        forge_refusals::failed_logins(&self.db, &self.host, &self.address.to_string(), own).await
    }
}

impl Trials {
    pub(super) fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self { rng: Rng::new(seed), ..Self::default() })
    }

    /// Returns once `exchange` has begun. It counts as a failure until it ends, or for `hold`.
    pub(super) async fn start(
        self: &Arc<Self>,
        applicant: Applicant,
        hold: Duration,
        mut exchange: Exchange,
    ) -> Result<(), Refusal> {
        let Applicant { db, address, is_known, may_wait, outwaits_hang, .. } = &applicant;
        let queue = self.queues.of((*address, *is_known));
        let _head = if *may_wait { Some(queue.lock().await) } else { None };
        loop {
            let gate = self.gates.of(*is_known).lock_owned().await;
            let seen = quickly(db, applicant.count(None)).await;
            match admission(&seen.unwrap_or_else(|| self.own.lock().count()), *is_known) {
                Admission::Hanging if !outwaits_hang => return Err(Refusal::Hanging),
                Admission::Paused if !may_wait => return Err(Refusal::Paused),
                Admission::Paused | Admission::Hanging => {
                    drop(gate);
                    sleep(PAUSED_POLL_INTERVAL).await;
                    continue;
                }
                Admission::Crowded => {}
                Admission::Free | Admission::Turn => {
                    let (lost, returned) = oneshot::channel();
                    // The forge counts a failure even if the client has left, so a task must too.
                    let run = Arc::clone(self).run(applicant.clone(), gate, hold, exchange, lost);
                    self.tasks.spawn(run);
                    let Ok(returned) = returned.await else { return Ok(()) };
                    exchange = returned;
                }
            }
            sleep(self.rng.jitter(CROWDED_POLL_INTERVAL)).await;
        }
    }

    /// Returns `exchange` through `lost` if another router has been quicker.
    async fn run(
        self: Arc<Self>,
        applicant: Applicant,
        gate: OwnedMutexGuard<()>,
        hold: Duration,
        mut exchange: Exchange,
        lost: oneshot::Sender<Exchange>,
    ) {
        let Applicant { db, address, is_known, .. } = &applicant;
        let id = self.rng.next();
        let trial = Trial::new(&address.to_string(), *is_known, id);
        let begin = async {
            forge_refusals::begin_trial(db, &trial).await?;
            applicant.count(Some(&trial)).await
        };
        let end = async || {
            self.own.lock().trials.remove(&id);
            quickly(db, forge_refusals::end_trial(db, &trial)).await;
        };
        let seen = quickly(db, begin).await.unwrap_or_else(|| self.own.lock().count());
        let admission = admission(&seen, *is_known);
        if admission > Admission::Turn {
            end().await;
            return lost.send(exchange).unwrap_or_default();
        }
        self.own.lock().trials.insert(id, Instant::now());
        drop((gate, lost));

        let in_time = timeout(hold, &mut exchange).await.ok();
        let is_rejected = if let Some(is_rejected) = in_time {
            is_rejected
        } else {
            end().await;
            exchange.await
        };
        if is_rejected {
            self.own.lock().record_failure();
            quickly(db, forge_refusals::record_failed_login(db, &address.to_string())).await;
        } else if admission == Admission::Turn {
            quickly(db, forge_refusals::record_delayed_login(db)).await;
        }
        if in_time.is_some() {
            end().await;
        }
    }
}

impl OwnCounts {
    fn record_failure(&mut self) {
        self.failures.retain(|at| at.elapsed() < LOGIN_WINDOW);
        self.failures.push_back(Instant::now());
    }

    fn count(&self) -> FailedLogins {
        let number = |count: usize| count.try_into().unwrap_or(i64::MAX);
        let recent = number(self.failures.iter().filter(|at| at.elapsed() < LOGIN_WINDOW).count());
        let overdue = self.trials.values().filter(|at| at.elapsed() > TRIAL_PATIENCE);
        let trials = number(self.trials.len());
        FailedLogins {
            of_all: recent,
            of_subject: recent,
            of_pulls: 0,
            quiet_ms: self.failures.back().map(|at| at.elapsed().into()),
            trials,
            overdue_trials: number(overdue.count()),
            new_trials: trials,
            new_trials_of_subject: trials,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use futures::FutureExt as _;
    use futures::future::join_all;
    use trued_db::access::forge_refusals::{TRIAL_LIFETIME, pull_subject, record_failed_login};
    use trued_testkit::on_each_engine;

    use super::*;

    const REJECTS: Option<bool> = Some(true);
    const ACCEPTS: Option<bool> = Some(false);
    const HANGS: Option<bool> = None;

    /// Tries a login from each of 60 addresses at 4 routers. Returns how many were sent.
    async fn burst(db: &Database, is_known: bool, forge: Option<bool>) -> usize {
        let routers = [0, 1, 2, 3].map(Trials::new);
        let url = "https://forge.example/a.git".parse().unwrap();
        let login = async |number: u8| {
            let address = Ipv4Addr::new(192, 0, 2, number).into();
            let applicant =
                Applicant { is_known, outwaits_hang: false, ..Applicant::new(db, address, &url) };
            let exchange = async move {
                sleep(forge.map_or(TRIAL_LIFETIME, |_| Duration::from_millis(300))).await;
                forge == REJECTS
            };
            let router = &routers[usize::from(number % 4)];
            router.start(applicant, TRIAL_LIFETIME, exchange.boxed()).await
        };
        let sent = join_all((0..60).map(login)).await.into_iter().flatten().count();
        for router in routers.iter().filter(|_| forge != HANGS) {
            router.tasks.close();
            router.tasks.wait().await;
        }
        sent
    }

    on_each_engine! {
        async fn routers_share_one_budget(scratch) {
            let db = scratch.database();
            for digest in 0..30 {
                record_failed_login(db, &pull_subject(digest, "other.example")).await.unwrap();
            }
            record_failed_login(db, &pull_subject(0, "Forge.example")).await.unwrap();
            assert_eq!(burst(db, false, ACCEPTS).await, 60);
            assert_eq!(burst(db, false, REJECTS).await, 12 - 1);
            assert_eq!(burst(db, true, ACCEPTS).await, 60);
            assert_eq!(burst(db, true, REJECTS).await, 22 - 12);
        }

        #[ignore = "slow"]
        async fn all_routers_learn_of_a_hang(scratch) {
            assert_eq!(burst(scratch.database(), true, HANGS).await, 22);
        }
    }
}
