//! Remembers which fileservers recently served as sources, so that transfers are spread out.

use std::collections::BTreeMap;

use tokio::time::Instant;
use trued_model::id::FileserverId;
use trued_planner::per_id::PerId;

/// Recent transfers per source fileserver. Counts halve every minute.
///
/// Live attempts alone are not enough: small transfers finish between two rounds. The counts are
/// only a preference, so they stay in memory and restart at zero when another controller takes
/// over.
#[derive(Debug, Default)]
pub(super) struct RecentSources {
    counts: BTreeMap<FileserverId, u32>,
    decayed_at: Option<Instant>,
}

impl RecentSources {
    pub(super) fn record(&mut self, sources: impl Iterator<Item = FileserverId>) {
        for source in sources {
            *self.counts.entry(source).or_default() += 1;
        }
    }

    /// Applies the decay up to `now` and returns the counts.
    pub(super) fn counts(&mut self, now: Instant) -> PerId<FileserverId, u32> {
        let decayed_at = self.decayed_at.get_or_insert(now);
        let minutes =
            u32::try_from(now.duration_since(*decayed_at).as_secs() / 60).unwrap_or(u32::MAX);
        if minutes > 0 {
            *decayed_at = now;
        }
        let mut counts = PerId::default();
        for (source, count) in &mut self.counts {
            *count = count.checked_shr(minutes).unwrap_or(0);
            *counts.slot(*source) = *count;
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn counts_halve_every_minute() {
        let mut recent = RecentSources::default();
        let source = FileserverId(1);
        let start = Instant::now();
        recent.record(std::iter::repeat_n(source, 16));
        let counts = [0, 59, 60, 180, 9_000]
            .map(|at| recent.counts(start + Duration::from_secs(at)).get(source));
        assert_eq!(counts, [16, 16, 8, 2, 0]);
    }
}
