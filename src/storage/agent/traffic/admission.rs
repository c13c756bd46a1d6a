//! Admission control: decides when git may start to build a pack or an archive.
//!
//! Every operation is charged to its user, address and repository ([`quotas`]). Expensive work also
//! needs a slot, which the pure [`scheduler`] assigns from the charges and the predicted [`cost`].
//! Quotas only order work and lower its priority, so capacity is never left idle. This module holds
//! their state and applies their decisions.
//!
//! Ref listings are not queued, because the protocol cannot keep their clients waiting. Pushes are
//! not queued, because a delayed replica would miss the push.

mod cgroup;
mod cost;
mod hardware;
mod machine;
mod pressure;
mod quotas;
mod scheduler;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use trued_git::ResourceUsage;
use trued_model::ByteSize;
use trued_model::client::Client;
use trued_model::id::RepositoryId;
use trued_model::traffic::{
    AdmissionMode, AdmissionStatus, ExceededQuota, Operation, QuotaOverride, Resource,
    overrides_digest,
};
use trued_runtime::periodic::Ticker;

use crate::settings::AdmissionSettings;
use cost::CostModel;
use pressure::PressureMonitor;
use quotas::{Accounts, Ledger};
use scheduler::{Job, Phase};

pub(crate) use machine::Machine;
pub(crate) use pressure::load_average;
pub(crate) use scheduler::{Decision, JobId, ShedReason};

/// Maximum number of client requests that wait for one limit. Each holds a connection, so all
/// queues together must stay below the connection limit.
pub(crate) const MAX_WAITERS: usize = 512;

/// Interval at which quotas are refilled and pressure is sampled.
const TICK: Duration = Duration::from_secs(1);
/// CPU time charged at least per git process. Until it exits, the kernel reports its CPU time in
/// steps of 10 ms, and an abandoned read is not measured again.
const MIN_CPU: Duration = Duration::from_millis(1);
/// Longest pause between two blocks of a response that exceeds a bandwidth quota.
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Idle time of the link that a response may still use, because timers round short pauses up.
const IDLE_CREDIT: Duration = Duration::from_millis(50);
/// How long shedding is reported. Longer than the interval between heartbeats.
const REPORT_FOR: Duration = Duration::from_mins(1);

/// Admission control of one agent.
#[derive(Debug)]
pub(crate) struct Admission {
    settings: AdmissionSettings,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    ledger: Ledger,
    /// Digest of the overrides as they were received, including any that have expired.
    quotas_digest: String,
    costs: CostModel,
    jobs: BTreeMap<JobId, Job>,
    /// Delivers decisions to the jobs that are waiting.
    waiters: BTreeMap<JobId, watch::Sender<Decision>>,
    next_job: u64,
    /// When the network link would finish sending everything so far.
    link_free_at: Instant,
    last_shed: Option<Shedding>,
}

#[derive(Debug, Clone, Copy)]
struct Shedding {
    at: Instant,
    reason: ShedReason,
}

/// The right of one git process to request a slot. Dropping it frees the slot or leaves the queue.
#[derive(Debug)]
pub(crate) struct Ticket {
    admission: Arc<Admission>,
    id: JobId,
    repository: RepositoryId,
    operation: Operation,
}

impl Admission {
    pub(crate) fn new(settings: AdmissionSettings, machine: Machine) -> Arc<Self> {
        let state = State {
            ledger: Ledger::new(machine),
            quotas_digest: String::new(),
            costs: CostModel::default(),
            jobs: BTreeMap::new(),
            waiters: BTreeMap::new(),
            next_job: 0,
            link_free_at: Instant::now(),
            last_shed: None,
        };
        Arc::new(Self { settings, state: Mutex::new(state) })
    }

    pub(crate) const fn mode(&self) -> AdmissionMode {
        self.settings.mode
    }

    pub(crate) fn cpus(&self) -> u32 {
        self.state.lock().ledger.machine.cpus
    }

    /// Registers a request that is about to start git.
    pub(crate) fn ticket(
        self: &Arc<Self>,
        client: &Client,
        repository: RepositoryId,
        operation: Operation,
        replica_size: ByteSize,
    ) -> Ticket {
        let mut state = self.state.lock();
        state.next_job += 1;
        let id = JobId(state.next_job);
        let job = Job {
            accounts: Accounts::new(client, repository),
            estimate: state.costs.estimate(repository, operation, replica_size),
            used: ResourceUsage::default(),
            phase: Phase::Negotiating,
        };
        state.jobs.insert(id, job);
        Ticket { admission: Arc::clone(self), id, repository, operation }
    }

    /// Records that `client` also waits for the output of a job. The job moves to the client with
    /// the least usage, so that a heavy user cannot delay others by sending their request first.
    pub(crate) fn share(&self, id: JobId, client: &Client, repository: RepositoryId) {
        let accounts = Accounts::new(client, repository);
        let mut guard = self.state.lock();
        let state = &mut *guard;
        let Some(job) = state.jobs.get(&id) else { return };
        if job.accounts == accounts || !matches!(job.phase, Phase::Negotiating | Phase::Queued(_)) {
            return;
        }

        // Lower is better: within quota, then authenticated, then with fewer other jobs.
        let rank = |accounts: &Accounts| {
            let others = state.jobs.iter().filter(|(other, _)| **other != id);
            let others = others.filter(|(_, other)| other.accounts == *accounts).count();
            (state.ledger.load(accounts).exceeded().is_some(), accounts.anonymous, others)
        };
        if rank(&accounts) < rank(&job.accounts)
            && let Some(job) = state.jobs.get_mut(&id)
        {
            job.accounts = accounts;
            self.reschedule(state);
        }
    }

    /// Charges work that has no ticket.
    pub(crate) fn charge(&self, client: &Client, id: RepositoryId, cpu: Duration, bytes: ByteSize) {
        let accounts = Accounts::new(client, id);
        let mut state = self.state.lock();
        state.ledger.charge_cpu(&accounts, cpu);
        state.ledger.charge_bytes(&accounts, bytes);
    }

    /// Returns a function that charges the bytes of a response and returns how long to pause before
    /// sending them. Only a response over its bandwidth quota pauses, and only while the link is
    /// saturated.
    pub(crate) fn pacer(
        self: &Arc<Self>,
        client: &Client,
        id: RepositoryId,
    ) -> impl Fn(ByteSize) -> Duration + Send + Sync + use<> {
        let admission = Arc::clone(self);
        let accounts = Accounts::new(client, id);
        move |bytes| {
            let mut state = admission.state.lock();
            let now = Instant::now();
            let over_quota = state.ledger.charge_bytes(&accounts, bytes);

            // The link is modeled as a queue that every response extends, within its quota or not.
            let backlog = state.link_free_at.saturating_duration_since(now).min(MAX_PAUSE);
            let earliest = now.checked_sub(IDLE_CREDIT).unwrap_or(now);
            let start = state.link_free_at.clamp(earliest, now + MAX_PAUSE);
            state.link_free_at = start + state.ledger.machine.transfer_time(bytes);

            let enforced = admission.settings.mode == AdmissionMode::Enforce;
            if over_quota && enforced { backlog } else { Duration::ZERO }
        }
    }

    /// Replaces all quota overrides.
    pub(crate) fn set_overrides(&self, overrides: Vec<QuotaOverride>) {
        let digest = overrides_digest(&overrides);
        let mut state = self.state.lock();
        state.quotas_digest = digest;
        state.ledger.set_overrides(overrides, trued_runtime::clock::now());
        self.reschedule(&mut state);
    }

    /// Returns the digest of the overrides that were set last.
    pub(crate) fn quotas_digest(&self) -> String {
        self.state.lock().quotas_digest.clone()
    }

    pub(crate) fn status(&self) -> AdmissionStatus {
        let state = self.state.lock();
        let running = state.jobs.values().filter(|job| matches!(job.phase, Phase::Running { .. }));
        let signed = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
        let machine = &state.ledger.machine;
        AdmissionStatus {
            running: signed(running.count()),
            waiting: signed(state.waiters.len()),
            slots: signed(machine.slots()),
            capacity_percent: machine.capacity_percent.into(),
        }
    }

    /// Describes the last shedding, if within the last minute.
    pub(crate) fn saturation(&self) -> Option<String> {
        let Shedding { at, reason } = self.state.lock().last_shed?;
        (at.elapsed() < REPORT_FOR).then(|| format!("fetches are being shed: {reason}"))
    }

    /// Refills quotas, adapts to machine pressure and expires waiters, until cancelled.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut monitor = PressureMonitor::default();
        let mut last = Instant::now();
        let mut ticker = Ticker::delayed(&stop);
        while ticker.tick(TICK).await {
            let elapsed = std::mem::replace(&mut last, Instant::now()).elapsed();
            let pressure = monitor.sample(elapsed);
            let mut state = self.state.lock();
            state.ledger.machine.adapt(pressure);
            state.ledger.refill(elapsed, trued_runtime::clock::now());
            self.reschedule(&mut state);
        }
    }

    /// Runs the scheduler and applies its decisions.
    fn reschedule(&self, state: &mut State) {
        if state.waiters.is_empty() {
            return;
        }
        let now = Instant::now();
        let observing = self.settings.mode != AdmissionMode::Enforce;

        for (id, decision) in
            scheduler::schedule(&state.jobs, &state.ledger, self.settings.max_queued, now)
        {
            let phase = match decision {
                Decision::Start { over_quota, .. } => Phase::Running { over_quota },
                _ if observing => Phase::Running { over_quota: decision.over_quota() },
                Decision::Shed { reason, over_quota } => {
                    // A client above its quota has caused its own shedding.
                    if over_quota.is_none() {
                        state.last_shed = Some(Shedding { at: now, reason });
                    }
                    Phase::Negotiating
                }
                Decision::Wait { .. } => {
                    // The waiter reads the latest reason when it next sends a message.
                    if let Some(waiter) = state.waiters.get(&id) {
                        waiter.send_if_modified(|current| {
                            *current = decision;
                            false
                        });
                    }
                    continue;
                }
            };
            if let Some(job) = state.jobs.get_mut(&id) {
                job.phase = phase;
            }
            if let Some(waiter) = state.waiters.remove(&id) {
                waiter.send_replace(decision);
            }
        }
    }
}

impl Ticket {
    pub(crate) const fn id(&self) -> JobId {
        self.id
    }

    /// Requests a slot. The receiver holds the current decision and is notified when the wait ends.
    /// In observe mode the job counts as running at once, whatever the decision.
    pub(crate) fn enqueue(&self) -> watch::Receiver<Decision> {
        let (sender, receiver) = watch::channel(Decision::Wait { over_quota: None, ahead: 0 });
        let mut state = self.admission.state.lock();
        if let Some(job) = state.jobs.get_mut(&self.id) {
            job.phase = Phase::Queued(Instant::now());
            state.waiters.insert(self.id, sender);
        }
        self.admission.reschedule(&mut state);
        receiver
    }

    /// Replaces the prediction of what git would use.
    pub(crate) fn set_estimate(&self, estimate: ResourceUsage) {
        if let Some(job) = self.admission.state.lock().jobs.get_mut(&self.id) {
            job.estimate = estimate;
        }
    }

    /// Takes a slot if one is free, nobody waits and the job is within its quotas. Returns the
    /// job's share of threads.
    pub(crate) fn try_start(&self) -> Option<usize> {
        let state = &mut *self.admission.state.lock();
        if !state.waiters.is_empty() {
            return None;
        }
        let now = Instant::now();
        state.jobs.get_mut(&self.id)?.phase = Phase::Queued(now);
        let max_queued = self.admission.settings.max_queued;
        let decisions = scheduler::schedule(&state.jobs, &state.ledger, max_queued, now);
        let threads = match decisions.into_iter().next() {
            Some((_, Decision::Start { threads, over_quota: None })) => Some(threads),
            _ => None,
        };
        state.jobs.get_mut(&self.id)?.phase = if threads.is_some() {
            Phase::Running { over_quota: None }
        } else {
            Phase::Negotiating
        };
        threads
    }

    /// Charges the growth of git's total `usage`. Returns the quota that the job now exceeds.
    pub(crate) fn report(&self, usage: ResourceUsage) -> Option<ExceededQuota> {
        let mut guard = self.admission.state.lock();
        let state = &mut *guard;
        let job = state.jobs.get_mut(&self.id)?;
        let cpu = usage.cpu.max(MIN_CPU).max(job.used.cpu);
        state.ledger.charge_cpu(&job.accounts, cpu.saturating_sub(job.used.cpu));
        job.used = ResourceUsage { cpu, memory: usage.memory.max(job.used.memory) };
        let exceeded = state.ledger.load(&job.accounts).exceeded();
        exceeded.filter(|quota| quota.resource == Resource::Cpu)
    }

    /// Frees the slot of a job that only waits for its client. Its memory stays reserved.
    pub(crate) fn release_slot(&self) {
        let mut state = self.admission.state.lock();
        if let Some(job) = state.jobs.get_mut(&self.id)
            && matches!(job.phase, Phase::Running { .. })
        {
            job.phase = Phase::Streaming;
            self.admission.reschedule(&mut state);
        }
    }

    /// Ends a job that succeeded, and adds its cost to the model if it needed a slot.
    pub(crate) fn complete(self) {
        let mut guard = self.admission.state.lock();
        let state = &mut *guard;
        if let Some(job) = state.jobs.get(&self.id).filter(|job| job.phase != Phase::Negotiating) {
            state.costs.record(self.repository, self.operation, job.used);
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut state = self.admission.state.lock();
        state.waiters.remove(&self.id);
        if state.jobs.remove(&self.id).is_some_and(|job| job.phase != Phase::Negotiating) {
            self.admission.reschedule(&mut state);
        }
    }
}

#[cfg(test)]
mod tests;
