//! Identifies the limits that slow down attempts once they are queued: bandwidth caps and worker
//! slots.
//!
//! Slow attempts fill the concurrency limits, so deferrals name those even though raising them
//! would not help. A cap binds if it alone accounts for half of the time that transfers take.

use crate::limits;
use crate::state::Admin;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_db::report::trend::{self, AgentCap, AttemptSample};
use trued_model::finding::STALLED_AFTER;
use trued_model::id::FileserverId;
use trued_model::{Millis, Timestamp};

/// A transfer or a wait for a worker that is shorter than this is dominated by overhead.
const MIN_DURATION: Duration = Duration::from_secs(1);

/// A queued attempt is normally claimed well within this time.
const CLAIM_TIME: Duration = Duration::from_secs(5);

/// Returns the limit that slows down each goal's attempts, for the goals that have one.
pub(crate) async fn binding_limits(
    admin: &Admin,
    now: Timestamp,
) -> trued_db::Result<BTreeMap<String, String>> {
    let attempts = trend::recent_attempts(&admin.db, now - STALLED_AFTER).await?;
    if attempts.is_empty() {
        return Ok(BTreeMap::new());
    }
    let limits = limits::rows(admin).await?;
    let caps = Caps {
        repairs: limits.into_iter().map(|limit| (limit.name, limit.value)).collect(),
        agents: trend::agent_caps(&admin.db).await?.into_iter().map(|cap| (cap.id, cap)).collect(),
    };
    Ok(by_goal(&attempts, &caps, now))
}

/// The bandwidth caps in effect.
#[derive(Debug, Default)]
struct Caps {
    /// All limits, by their name in `policy.toml`.
    repairs: BTreeMap<String, i64>,
    agents: BTreeMap<FileserverId, AgentCap>,
}

/// An attempt that sends data, with the time that it has taken.
struct Transfer<'a> {
    attempt: &'a AttemptSample,
    start: Timestamp,
    end: Timestamp,
}

impl Transfer<'_> {
    fn fileservers(&self) -> impl Iterator<Item = FileserverId> {
        self.attempt.source_id.into_iter().chain(self.attempt.destination_id)
    }

    fn duration(&self) -> Duration {
        self.end.since(self.start)
    }

    /// Returns the bytes per second that the transfer gets halfway through. An agent divides its
    /// cap among the transfers that run at the same time.
    fn share_of(&self, cap: &AgentCap, all: &[Self]) -> i64 {
        let middle = self.start + self.duration() / 2;
        let concurrent = all.iter().filter(|other| {
            (other.start..=other.end).contains(&middle)
                && other.fileservers().any(|id| id == cap.id)
        });
        let count = i64::try_from(concurrent.count()).unwrap_or(1).max(1);
        (cap.bytes_per_second / count).max(1)
    }

    /// Returns the name of the cap that explains how long the transfer takes, if any.
    fn binding_cap(&self, all: &[Self], caps: &Caps) -> Option<String> {
        let duration = self.duration();
        if duration < MIN_DURATION {
            return None;
        }

        let repair_cap_name = format!("{}.bytes_per_second", self.attempt.repair);
        let repair_rate = caps.repairs.get(&repair_cap_name).filter(|rate| **rate > 0);
        let repair_cap = repair_rate.map(|rate| (*rate, repair_cap_name));
        let agent_caps = self.fileservers().filter_map(|id| caps.agents.get(&id)).map(|cap| {
            (self.share_of(cap, all), format!("agent.bytes_per_second on {}", cap.name))
        });
        let (rate, name) = agent_caps.chain(repair_cap).min()?;

        let millis_at_cap = self.attempt.bytes.as_i64().saturating_mul(1_000) / rate;
        (millis_at_cap >= Millis::from(duration / 2).0).then_some(name)
    }
}

fn by_goal(attempts: &[AttemptSample], caps: &Caps, now: Timestamp) -> BTreeMap<String, String> {
    let transfers: Vec<_> = attempts
        .iter()
        .filter(|attempt| attempt.source_id.is_some())
        .filter_map(|attempt| {
            let end = attempt.finished_at.unwrap_or(now);
            Some(Transfer { attempt, start: attempt.started_at?, end })
        })
        .collect();

    let mut limits = BTreeMap::new();
    for attempt in attempts {
        if attempt.started_at.is_none() && now.since(attempt.queued_at) > CLAIM_TIME {
            limits.insert(attempt.goal.clone(), "worker.concurrency".to_owned());
        }
    }

    // For each goal, the time that its transfers took, by the cap that explains it.
    let mut times: BTreeMap<&str, BTreeMap<Option<String>, Duration>> = BTreeMap::new();
    // For each goal, the cap that explains all of its running transfers.
    let mut running: BTreeMap<&str, Option<String>> = BTreeMap::new();
    for transfer in &transfers {
        let cap = transfer.binding_cap(&transfers, caps);
        if transfer.attempt.finished_at.is_none() {
            let shared = running.entry(&transfer.attempt.goal).or_insert_with(|| cap.clone());
            if *shared != cap {
                *shared = None;
            }
        }
        let by_cap = times.entry(&transfer.attempt.goal).or_default();
        *by_cap.entry(cap).or_default() += transfer.duration();
    }
    for (goal, mut by_cap) in times {
        let unexplained = by_cap.remove(&None).unwrap_or_default();
        let is_capped = by_cap.values().sum::<Duration>() >= unexplained;
        let longest = by_cap.into_iter().max_by_key(|(_, time)| *time);
        if is_capped && let Some((Some(cap), _)) = longest {
            limits.insert(goal.to_owned(), cap);
        }
    }
    // Many small transfers that have ended must not hide what the last large ones wait for.
    limits.extend(running.into_iter().filter_map(|(goal, cap)| Some((goal.to_owned(), cap?))));
    limits
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = Timestamp::from_secs(100);
    const KIB: i64 = 1 << 10;
    const MIB: i64 = 1 << 20;

    /// A transfer of 1 MiB from fileserver 1 that has just ended.
    fn transfer(millis: u64) -> AttemptSample {
        let duration = Duration::from_millis(millis);
        AttemptSample {
            goal: "g".into(),
            repair: "copy".into(),
            source_id: Some(FileserverId(1)),
            destination_id: Some(FileserverId(2)),
            bytes: trued_model::ByteSize::mib(1),
            queued_at: NOW - duration,
            started_at: Some(NOW - duration),
            finished_at: Some(NOW),
        }
    }

    fn limit(attempts: &[AttemptSample], repair: i64, agent: Option<i64>) -> Option<String> {
        let id = FileserverId(1);
        let agent =
            agent.map(|bytes_per_second| AgentCap { id, name: "fs-1".into(), bytes_per_second });
        let caps = Caps {
            repairs: [("copy.bytes_per_second".to_owned(), repair)].into(),
            agents: agent.into_iter().map(|cap| (id, cap)).collect(),
        };
        by_goal(attempts, &caps, NOW).remove("g")
    }

    #[test]
    fn bandwidth_cap_is_named_only_if_it_explains_the_time_taken() {
        let slow = [transfer(16_000)];
        assert_eq!(limit(&slow, 64 * KIB, None).unwrap(), "copy.bytes_per_second");
        assert_eq!(limit(&slow, 100 * MIB, Some(100 * MIB)), None, "something else is slow");
        assert_eq!(limit(&slow, 0, None), None);
        let first = [AttemptSample { finished_at: None, ..transfer(3_000) }];
        assert_eq!(limit(&first, 64 * KIB, None).unwrap(), "copy.bytes_per_second");
    }

    #[test]
    fn cap_of_the_last_running_transfer_is_named() {
        let running = |millis| AttemptSample { finished_at: None, ..transfer(millis) };
        let mut attempts = vec![transfer(900); 50];
        attempts.push(running(3_000));
        assert_eq!(limit(&attempts, 64 * KIB, None).unwrap(), "copy.bytes_per_second");
        attempts.push(running(100));
        assert_eq!(limit(&attempts, 64 * KIB, None), None, "small transfers are still running");
    }

    #[test]
    fn agent_cap_is_shared_by_concurrent_transfers() {
        let four = vec![transfer(32_000); 4];
        let named = limit(&four, 64 * KIB, Some(128 * KIB));
        assert_eq!(named.unwrap(), "agent.bytes_per_second on fs-1");
    }

    #[test]
    fn unclaimed_attempts_are_limited_by_the_workers() {
        let queued = |age| AttemptSample { started_at: None, finished_at: None, ..transfer(age) };
        assert_eq!(limit(&[queued(30_000)], 0, None).unwrap(), "worker.concurrency");
        assert_eq!(limit(&[queued(100)], 0, None), None);
    }
}
