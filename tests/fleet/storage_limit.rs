//! A storage limit that is always in force, and a tenant who exceeds it during each storm.

use super::clients::Client;
use super::model::Repository;
use super::operations::{Action, creation, lfs, policy, reads, writes};
use super::promises::Promise;
use super::transport::Role;
use std::sync::Arc;
use std::time::{Duration, Instant};
use trued_testkit::secs;

pub const PATH: &str = "goals/owners-fit.sql";
/// Routine, because a warning would excuse the failures of other clients.
pub const GOAL: &str = "\
-- summary: A limited owner stays within its plan.
-- kind:    storage-limit
-- severity: routine
-- param:   limit = 1MiB
SELECT owner, bytes
  FROM owner_usage
 WHERE owner LIKE 'limited-%'
   AND bytes > :limit;
";
pub const OWNER_PREFIX: &str = "limited-";
const REASON: &str = "A limited owner stays within its plan";
/// Above the limit even when compressed.
const BALLAST_BYTES: u64 = 2 << 20;
/// How long the limit may lag while no fault is active: twelve evaluations.
const MAX_LAG: Duration = secs(12 * 5);
/// One a second, so that the refusal must outlast several faults and evaluations.
const PUSHES_OVER_LIMIT: usize = 15;
/// The event that shows that the limit met the faults.
pub const REFUSED_IN_STORM: &str = "growth refused before the recovery";

/// Indexes of private refs. The first is pushed first, so HEAD follows it.
const GROWING_REF: usize = 0;
const DOOMED_REF: usize = 1;

const WAYS_TO_GROW: [(&str, Action); 3] = [
    ("push", |client, repository| writes::advance(client, repository, GROWING_REF, "more")),
    ("API write", |client, repository| {
        writes::advance_through_api(client, repository, GROWING_REF)
    }),
    ("LFS upload", |client, repository| lfs::upload(client, repository).map(drop)),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Growth {
    Accepted,
    Refused,
}

/// Two repositories of one limited owner, which no other user writes to.
pub struct Tenant {
    /// Far below the limit by itself. Faults damage it like any other repository.
    small: Arc<Repository>,
    large: Repository,
}

impl Tenant {
    pub fn create(client: &mut Client) -> Option<Self> {
        let owner = creation::owner_with_prefix(client, OWNER_PREFIX)?;
        let small = Arc::new(creation::create_empty(client, owner.clone(), "small")?);
        let large = creation::create_empty(client, owner, "large")?;
        for index in [GROWING_REF, DOOMED_REF] {
            client.insist(|client| writes::advance(client, &small, index, "common"))?;
        }
        client.model.repositories.lock().unwrap().push(Arc::clone(&small));
        Some(Self { small, large })
    }

    /// Exceeds the limit, and is released in both documented ways.
    pub fn run(&self, client: &mut Client) {
        let completed = self
            .exceed_limit(client)
            .and_then(|()| self.raise_limit_for_a_while(client))
            .and_then(|()| self.free_space(client));
        if completed.is_none() {
            let message = format!("{} was not limited and released", self.small.owner.name);
            client.model.judge.report(Promise::StorageLimitsHold, message);
        }
    }

    fn exceed_limit(&self, client: &mut Client) -> Option<()> {
        let push_ballast: Action = |client, repository| {
            let ballast = writes::noise_of_length(client, BALLAST_BYTES);
            writes::advance(client, repository, GROWING_REF, &ballast)
        };
        // A refusal means that an earlier try was committed without an acknowledgement.
        client.insist(|client| try_to_grow(client, &self.large, push_ballast))?;
        await_growth(client, &self.small, Growth::Refused, MAX_LAG)?;

        client.insist(|client| writes::delete(client, &self.small, DOOMED_REF))?;
        client.insist(|client| reads::clone(client, &self.small))?;
        client.model.count("delete and read over a storage limit");

        let (_, push) = WAYS_TO_GROW[0];
        for _ in 0..PUSHES_OVER_LIMIT {
            std::thread::sleep(secs(1));
            if try_to_grow(client, &self.small, push) == Some(Growth::Accepted) {
                let message = format!("{} was released while over its limit", self.small);
                client.model.judge.report(Promise::StorageLimitsHold, message);
            }
        }
        Some(())
    }

    fn raise_limit_for_a_while(&self, client: &mut Client) -> Option<()> {
        set_limit(client, "1GiB", "0")?;
        await_growth(client, &self.small, Growth::Accepted, MAX_LAG)?;
        client.model.count("released by a higher storage limit");

        set_limit(client, "1MiB", "1")?;
        await_growth(client, &self.small, Growth::Refused, MAX_LAG)
    }

    fn free_space(&self, client: &mut Client) -> Option<()> {
        let name = format!("{}/large", self.large.owner.name);
        // A removed repository would count until its purge.
        let rename = ["repo", "rename", &name, &format!("un{name}"), "--reason", "a test"];
        client.insist(|client| {
            let response = client.refusable_command(Role::Admin, None, &rename, &["not found"]);
            response.is_answered().then_some(())
        })?;
        await_growth(client, &self.small, Growth::Accepted, MAX_LAG)?;
        client.model.count("released by freeing space");
        client.insist(|client| reads::clone(client, &self.small))
    }
}

fn set_limit(client: &mut Client, limit: &str, owners_over_it: &str) -> Option<()> {
    let file = policy::save(client, PATH, &GOAL.replace("1MiB", limit));
    let set = ["apply", &file, "--yes", "--confirm", owners_over_it, "--reason", "a test"];
    client.insist(|client| {
        let _revisions = client.model.revisions.lock().unwrap();
        client.command(Role::Admin, None, &set).served().map(drop)
    })
}

/// Returns `None` if the request failed for another reason than the limit.
fn try_to_grow(client: &mut Client, repository: &Repository, grow: Action) -> Option<Growth> {
    let model = client.model;
    client.limit_refusals = Some(Vec::new());
    let result = grow(client, repository);
    let Some(refusal) = client.limit_refusals.take().and_then(|mut all| all.pop()) else {
        return result.map(|()| Growth::Accepted);
    };
    if !refusal.contains(REASON) {
        let message = format!("{repository} is refused without the reason: {refusal}");
        model.judge.report(Promise::StorageLimitsHold, message);
    }
    model.count(if model.calm.holds() { "growth refused in a calm" } else { REFUSED_IN_STORM });
    Some(Growth::Refused)
}

/// Tries each way to grow until it has the expected result. Only time without faults counts as lag.
pub fn await_growth(
    client: &mut Client,
    repository: &Repository,
    expected: Growth,
    max_lag: Duration,
) -> Option<()> {
    for (way, grow) in WAYS_TO_GROW {
        let mut since = Instant::now();
        while try_to_grow(client, repository, grow) != Some(expected) {
            if client.expects_faults() {
                since = Instant::now();
            } else if since.elapsed() >= max_lag {
                let message = format!("no {way} to {repository} was {expected:?} in {max_lag:?}");
                client.model.judge.report(Promise::StorageLimitsHold, message);
                return None;
            }
            std::thread::sleep(secs(1));
        }
    }
    eprintln!("growth of {repository}: {expected:?}");
    Some(())
}
