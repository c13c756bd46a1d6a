//! Dispatch and work: attempts are admitted, claimed under a lease, done on disks, and recorded, or not any more.

use super::facts::{checksum, replica};
use super::rules::Left;
use super::world::{Copy, GRACE, Law, World};
use std::collections::BTreeMap;
use trued::finding::admit::{Admission, Facts, admit};
use trued::model::Millis;
use trued::model::attempt::{Attempt, AttemptEvent, AttemptState, Plan, Step};
use trued::model::finding::Finding;
use trued::model::fleet::{Health, ReplicaState};
use trued::model::id::{AttemptId, FileserverId, RackId, RepositoryId};
use trued::repair::safety;
use trued::repair::view::RepositoryView;

const LEASE: Millis = 30_000;

/// An attempt in a worker's hands.
#[derive(Debug, Clone)]
pub struct Job {
    pub attempt: Attempt,
    ends: u32,
    /// The version that the source had when it was copied from.
    copied: i64,
}

/// A worker; asleep it neither works nor renews, and does not know that it slept.
#[derive(Default)]
pub struct Worker {
    pub asleep: u32,
    pub jobs: Vec<Job>,
}

impl World {
    /// One round of the program's own decision.
    pub fn dispatch(&mut self) -> Law {
        let mut fleet = self.sql.clone();
        if self.lacks(Left::Racks) {
            for (id, one) in &mut fleet.fileservers {
                one.rack_id = RackId(1_000 + id.0);
            }
        }
        if self.lacks(Left::RemovingIsNone) {
            fleet.repositories.values_mut().for_each(call_removing_live);
        }
        let running = if self.lacks(Left::Running) { Vec::new() } else { self.attempts.clone() };
        let facts = Facts {
            findings: &self.findings,
            fleet: &fleet,
            running: &running,
            repairs: &self.repairs,
            started: &BTreeMap::new(),
            fleet_in_flight: 100,
            now: self.now,
            seed: u64::from(self.tick),
        };
        for decision in admit(&facts) {
            if let Admission::Admit { finding, plan } = decision {
                let finding = self.findings[finding].clone();
                self.keeps_to_racks(&plan)?;
                let busy = |one: &Attempt| one.plan.repository_id == plan.repository_id;
                // Where that rule is left out, it is for the laws of the world to notice.
                if !self.lacks(Left::Running) && self.attempts.iter().any(busy) {
                    return Err(format!("tick {}: {plan:?} is admitted for a busy repository", self.tick));
                }
                self.ids += 1;
                self.attempts.push(attempt(self.ids, &finding, plan, self.now));
            }
        }
        Ok(())
    }

    /// A new copy stands in a rack of its own while there is one.
    fn keeps_to_racks(&self, plan: &Plan) -> Law {
        let (Some(id), Some(place), Step::Replicate) = (plan.repository_id, plan.destination_id, plan.step)
        else {
            return Ok(());
        };
        let held = self.racks(id);
        let view = &self.sql.repositories[&id];
        let free = |one: &&trued::model::fleet::Fileserver| {
            one.health == Health::Online && !held.contains(&one.rack_id) && view.on(one.id).is_none()
        };
        if held.contains(&self.sql.fileservers[&place].rack_id)
            && self.sql.fileservers.values().any(|one| free(&one))
        {
            return Err(format!("tick {}: {plan:?} crowds a rack", self.tick));
        }
        Ok(())
    }

    /// Nobody is replaced who has not been away for longer than the grace.
    fn keeps_to_grace(&self, plan: &Plan) -> Law {
        let (Some(id), Step::Replicate) = (plan.repository_id, plan.step) else { return Ok(()) };
        let view = &self.sql.repositories[&id];
        let live = view.replicas.iter().filter(|one| one.state == ReplicaState::Live);
        let near = live.filter(|one| {
            let offline = self.sql.fileservers[&one.fileserver_id].offline_ms;
            self.away(one.fileserver_id).max(offline) < GRACE
        });
        if near.count() >= view.repository.wanted as usize {
            return Err(format!("tick {}: repository {id} is copied before the grace is over", self.tick));
        }
        Ok(())
    }

    /// Claims, renewals, takeovers, and what is done.
    pub fn work(&mut self, peace: bool) -> Law {
        for n in 0..self.workers.len() {
            if self.workers[n].asleep > self.tick && !peace {
                continue;
            }
            for job in std::mem::take(&mut self.workers[n].jobs) {
                if job.ends <= self.tick {
                    self.finish(&job)?;
                } else if self.renews(&job) {
                    self.workers[n].jobs.push(job);
                }
            }
            self.claim(n)?;
        }
        self.take_over()
    }

    /// Whether an attempt is still this worker's.
    pub fn holds(&self, job: &Job) -> bool {
        self.attempts.iter().any(|one| {
            one.id == job.attempt.id
                && one.epoch == job.attempt.epoch
                && one.lease_until.is_some_and(|until| until > self.now)
        })
    }

    fn renews(&mut self, job: &Job) -> bool {
        let holds = self.holds(job);
        if let Some(one) = self.attempts.iter_mut().find(|one| holds && one.id == job.attempt.id) {
            one.lease_until = Some(self.now + LEASE);
        }
        holds
    }

    fn claim(&mut self, worker: usize) -> Law {
        let ends = self.tick + 1 + u32::try_from(self.below(8)).unwrap();
        let Some(at) = self.attempts.iter().position(|one| one.state == AttemptState::Queued) else {
            return Ok(());
        };
        // Asked again, its goal may no longer return it.
        if !self.returned().contains(&(self.attempts[at].plan.step, self.attempts[at].subject.clone())) {
            self.attempts.remove(at);
            return Ok(());
        }
        self.keeps_to_grace(&self.attempts[at].plan)?;
        let id = self.attempts[at].plan.repository_id.unwrap();
        let view = self.sql.repositories.get_mut(&id).unwrap();
        view.repository.repair_epoch += 1;
        let one = &mut self.attempts[at];
        one.state = one.state.after(AttemptEvent::Claim).unwrap();
        (one.epoch, one.lease_until) = (view.repository.repair_epoch, Some(self.now + LEASE));
        let attempt = one.clone();
        let copied = self.read_from(&attempt.plan);
        if attempt.plan.step == Step::Remove && !self.begins_removal(&attempt)? {
            self.attempts.remove(at);
            return Ok(());
        }
        self.workers[worker].jobs.push(Job { attempt, ends, copied });
        Ok(())
    }

    /// The version that a plan's source has, if it may still be one and can be read; else 0.
    fn read_from(&self, plan: &Plan) -> i64 {
        let (Some(id), Some(source)) = (plan.repository_id, plan.source_id) else { return 0 };
        let view = &self.sql.repositories[&id];
        let agent = &self.agents[&source];
        let is_good = view.on(source).is_some_and(|one| view.is_definitive(one)) && agent.up;
        agent.copies.get(&id).filter(|copy| is_good && copy.whole).map_or(0, |copy| copy.version)
    }

    /// Attempts whose lease is over are lost; anybody may begin anew.
    fn take_over(&mut self) -> Law {
        let (now, early) = (self.now, self.lacks(Left::Leases));
        let over = |one: &Attempt| one.lease_until.is_some_and(|until| until <= now || early);
        for lost in self.attempts.extract_if(.., |one| over(one)).collect::<Vec<_>>() {
            assert_eq!(lost.state.after(AttemptEvent::Lose), Some(AttemptState::Lost));
            self.ended.insert(lost.id);
            let awake = self.workers.iter().filter(|worker| worker.asleep <= self.tick);
            let works = awake.flat_map(|worker| &worker.jobs).any(|job| job.attempt.id == lost.id);
            if works {
                return Err(format!(
                    "tick {}: {:?} is taken from a worker that renews",
                    self.tick, lost.plan
                ));
            }
        }
        // What was being removed when its worker died is finished.
        for (id, view) in &mut self.sql.repositories {
            if self.attempts.iter().all(|one| one.plan.repository_id != Some(*id))
                && self.tick.is_multiple_of(7)
            {
                for gone in view.replicas.extract_if(.., |one| one.state == ReplicaState::Removing) {
                    self.agents.get_mut(&gone.fileserver_id).unwrap().copies.remove(id);
                }
            }
        }
        Ok(())
    }

    /// Asks the others, and writes the intent; false: the copy is needed.
    fn begins_removal(&mut self, attempt: &Attempt) -> Result<bool, String> {
        let (id, here) = (attempt.plan.repository_id.unwrap(), attempt.plan.destination_id.unwrap());
        let mut asked = self.sql.repositories[&id].clone();
        for one in &mut asked.replicas {
            let agent = &self.agents[&one.fileserver_id];
            let says = agent.copies.get(&id).filter(|copy| agent.up && copy.whole);
            if !self.lacks(Left::Asking) {
                one.checksum = says.map(|copy| checksum(copy.version));
            }
        }
        if self.lacks(Left::RemovingIsNone) {
            call_removing_live(&mut asked);
        }
        if safety::may_remove(&self.sql, &asked, here).is_err() {
            return Ok(false);
        }
        let before = self.good(id).len();
        let view = self.sql.repositories.get_mut(&id).unwrap();
        let wanted = view.repository.wanted as usize;
        if let Some(one) = view.replicas.iter_mut().find(|one| one.fileserver_id == here) {
            one.state = ReplicaState::Removing;
        }
        let after = self.good(id).len();
        if after < before.min(wanted) {
            return Err(format!("tick {}: a removal leaves {after} good copies of {before}", self.tick));
        }
        Ok(true)
    }

    /// The end of a step: its agent and SQL each look whether it may still.
    fn finish(&mut self, job: &Job) -> Law {
        let plan = &job.attempt.plan;
        let (id, here) = (plan.repository_id.unwrap(), plan.destination_id.unwrap());
        let (epochs, epoch) = (!self.lacks(Left::Epochs), job.attempt.epoch);
        let agent = self.agents.get_mut(&here).unwrap();
        let seen = agent.epochs.entry(id).or_default();
        if !agent.up || (epochs && *seen > epoch) {
            self.ends(job);
            return Ok(());
        }
        *seen = epoch.max(*seen);
        let journalled = agent.copies.get(&id).map_or(0, |copy| copy.version);
        let behind = journalled > job.copied;
        match plan.step {
            Step::Remove => drop(agent.copies.remove(&id)),
            _ if job.copied == 0 || behind => {
                self.ends(job);
                return Ok(());
            }
            _ => drop(agent.copies.insert(id, Copy { version: job.copied, whole: true })),
        }
        *self.done.entry(plan.step.to_string()).or_default() += 1;
        if self.holds(job) || !epochs {
            self.record(id, here, job);
            if !self.ended.insert(job.attempt.id) {
                return Err(format!("tick {}: {plan:?} was lost, and its outcome is taken too", self.tick));
            }
        }
        self.ends(job);
        Ok(())
    }

    fn record(&mut self, id: RepositoryId, here: FileserverId, job: &Job) {
        let comparing = !self.lacks(Left::Comparing);
        let view = self.sql.repositories.get_mut(&id).unwrap();
        view.replicas.retain(|one| one.fileserver_id != here);
        if job.attempt.plan.step != Step::Remove {
            let in_sync = !comparing || job.copied == view.repository.version;
            view.replicas.push(replica(id, here, job.copied, in_sync));
        }
    }

    fn ends(&mut self, job: &Job) {
        self.attempts.retain(|one| one.id != job.attempt.id || one.epoch != job.attempt.epoch);
    }
}

/// As somebody sees them who takes copies for good ones that are being removed.
fn call_removing_live(view: &mut RepositoryView) {
    for one in view.replicas.iter_mut().filter(|one| one.state == ReplicaState::Removing) {
        one.state = ReplicaState::Live;
    }
}

fn attempt(id: i64, finding: &Finding, plan: Plan, now: Millis) -> Attempt {
    Attempt {
        id: AttemptId(id),
        finding_id: finding.id,
        goal: finding.goal.clone(),
        subject: finding.subject.clone(),
        repair: finding.repair.clone().unwrap(),
        number: 1,
        state: AttemptState::Queued,
        lane: finding.lane,
        priority: finding.priority,
        plan,
        epoch: 0,
        worker: None,
        lease_until: None,
        queued_at: now,
        started_at: None,
        progress: None,
    }
}
