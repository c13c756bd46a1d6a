//! Remembers the recent progress of each evacuation, for its forecast.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use trued_db::drains::Drain;
use trued_model::Timestamp;
use trued_model::forecast::BacklogSample;
use trued_model::id::FileserverId;

/// Minimum interval between samples. Replicas move in batches, as goals are evaluated.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_mins(2);

/// Samples kept per drain: one hour's worth.
const MAX_SAMPLES: usize = 30;

/// The number of replicas that a drain had left at one time.
#[derive(Debug, Clone, Copy)]
struct Remaining {
    at: Timestamp,
    left: i64,
}

/// Progress samples of each drain.
///
/// Goals have their evaluation history for this, but the database stores only a drain's start and
/// current state. After a restart the forecast therefore rests on a single interval at first.
#[derive(Debug, Default)]
pub struct DrainHistory(Mutex<BTreeMap<FileserverId, Vec<Remaining>>>);

impl DrainHistory {
    /// Records a sample if one is due, and returns the drain's progress from its start until now.
    pub(crate) fn samples(&self, drain: &Drain, now: Timestamp) -> Vec<BacklogSample> {
        let total = drain.replicas.max(drain.left);
        let current = Remaining { at: now, left: drain.left };
        let mut all = self.0.lock();
        let stored = all.entry(drain.id).or_default();
        // Discard samples from an earlier drain of the same fileserver.
        stored.retain(|point| point.at > drain.since);

        let mut points = vec![Remaining { at: drain.since, left: total }];
        points.extend(stored.iter().filter(|point| now.since(point.at) >= SAMPLE_INTERVAL));
        points.push(current);

        let last_sampled_at = stored.last().map_or(drain.since, |point| point.at);
        if now.since(last_sampled_at) >= SAMPLE_INTERVAL {
            stored.push(current);
            let excess = stored.len().saturating_sub(MAX_SAMPLES);
            stored.drain(..excess);
        }

        let mut samples = Vec::new();
        let mut before = total;
        for Remaining { at, left } in points {
            let moved = before - left;
            samples.push(BacklogSample {
                at,
                left,
                completed: moved.max(0),
                added: (-moved).max(0),
            });
            before = left;
        }
        samples
    }
}
