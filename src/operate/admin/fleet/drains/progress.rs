//! Computes how far an evacuation has come and when it will end.

use crate::forecasts::Outlook;
use crate::forecasts::estimate::Forecast;
use trued_db::topology::drains::Drain;
use trued_model::Timestamp;
use trued_model::finding::STALLED_AFTER;
use trued_model::fleet::Health;

#[derive(Debug, PartialEq)]
pub(crate) struct Progress {
    pub(crate) percent: i64,
    /// `None` if there is no rate yet, if all replicas have moved, or if it is stalled or blocked.
    pub(crate) seconds_left: Option<i64>,
}

pub(crate) fn progress(drain: &Drain, outlooks: &[Outlook], now: Timestamp) -> Progress {
    let total = drain.replicas.max(drain.left).max(1);
    let percent = (total - drain.left) * 100 / total;
    Progress { percent, seconds_left: seconds_left(drain, outlooks, now) }
}

fn seconds_left(drain: &Drain, outlooks: &[Outlook], now: Timestamp) -> Option<i64> {
    let goals = || outlooks.iter().filter(|outlook| outlook.serves_drains);
    let is_reachable = drain.lost_at.is_some() || drain.health == Health::Online;
    if drain.left == 0 || !is_reachable || goals().any(|goal| goal.forecast.blocked.is_some()) {
        return None;
    }

    // The backlog's estimate is the drain's too, if it covers as many findings as replicas are
    // left. It does not while goals are still finding them, or have more than they can count.
    let estimated = || goals().filter_map(|goal| Some((goal.left, goal.forecast.seconds?)));
    let slowest = estimated().map(|(_, seconds)| seconds).max();
    if estimated().map(|(left, _)| left).sum::<i64>() >= drain.left {
        return slowest;
    }

    if now.since(drain.moved_at) > STALLED_AFTER {
        return None;
    }
    let moved = drain.replicas - drain.left;
    let mut estimate = Forecast::at_rate(drain.left, moved, now.since(drain.since))?;
    for limit in goals().filter_map(|goal| goal.start_limit) {
        estimate = estimate.limited(drain.left, limit);
    }
    slowest.max(Some(estimate.seconds))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use trued_model::id::FileserverId;
    use trued_model::rng::Rng;

    fn drain() -> Drain {
        Drain {
            id: FileserverId(1),
            name: "fs-1".into(),
            health: Health::Online,
            since: Timestamp::from_millis(1_000),
            replicas: 200,
            left: 0,
            moved_at: Timestamp::from_millis(5_000),
            lost_at: None,
            processes: 0,
            seen_at: Some(Timestamp::from_millis(6_000)),
            working: false,
        }
    }

    // A drain is not complete while something runs there.
    #[test]
    fn drain_is_done_only_after_idle_status() {
        assert!(drain().is_done(0));
        assert!(!Drain { processes: 1, ..drain() }.is_done(0));
        assert!(
            !Drain { seen_at: Some(Timestamp::from_millis(4_000)), ..drain() }.is_done(0),
            "the status predates the last replica's removal"
        );
        assert!(
            !Drain { health: Health::Offline, ..drain() }.is_done(0),
            "running processes are unknown"
        );
        assert!(!drain().is_done(1) && !Drain { left: 1, ..drain() }.is_done(0));
        let lost =
            Drain { health: Health::Offline, lost_at: Some(Timestamp::from_millis(1)), ..drain() };
        assert!(lost.is_done(0));
    }

    #[test]
    fn progress_reports_percent_and_time_left() {
        let progress = |drain: &Drain| {
            let now = Timestamp::from_secs(61);
            let drain = &Drain { moved_at: now, ..drain.clone() };
            progress(drain, &[], now)
        };
        let halfway = progress(&Drain { left: 100, ..drain() });
        assert_eq!(halfway.percent, 50);
        assert_eq!(halfway.seconds_left, Some(60));
        assert_eq!(
            progress(&Drain { left: 200, ..drain() }),
            Progress { percent: 0, seconds_left: None }
        );
        assert_eq!(progress(&drain()), Progress { percent: 100, seconds_left: None });
    }

    #[test]
    fn stalled_blocked_or_limited_drain_has_no_optimistic_forecast() {
        let moving = Drain { replicas: 30, left: 20, ..drain() };
        let likely = |drain: &Drain, outlooks: &[Outlook], millis| {
            let now = Timestamp::from_millis(millis);
            progress(drain, outlooks, now).seconds_left
        };
        assert_eq!(likely(&moving, &[], 6_000), Some(10));
        assert_eq!(likely(&moving, &[], 606_000), None, "nothing has moved for ten minutes");
        assert_eq!(likely(&Drain { health: Health::Offline, ..moving.clone() }, &[], 6_000), None);
        let outlook = |blocked: Option<&str>| Outlook {
            forecast: trued_api_types::GoalForecast {
                blocked: blocked.map(str::to_owned),
                ..trued_api_types::GoalForecast::default()
            },
            left: 20,
            serves_drains: true,
            is_observed: false,
            throughput_limit: None,
            start_limit: Some(2),
        };
        assert_eq!(likely(&moving, &[outlook(None)], 6_000), Some(600));
        assert_eq!(likely(&moving, &[outlook(Some("no space"))], 6_000), None);
    }

    #[test]
    fn drain_agrees_with_the_backlog() {
        let drain = Drain { replicas: 30, left: 20, ..drain() };
        let seconds = |left, seconds, now| {
            let goal = Outlook {
                forecast: trued_api_types::GoalForecast {
                    seconds: Some(seconds),
                    ..trued_api_types::GoalForecast::default()
                },
                left,
                serves_drains: true,
                is_observed: false,
                throughput_limit: None,
                start_limit: None,
            };
            let now = Timestamp::from_secs(now);
            progress(&drain, &[goal], now).seconds_left
        };
        assert_eq!(seconds(20, 55, 6), Some(55));
        assert_eq!(seconds(20, 3, 6), Some(3));
        assert_eq!(seconds(20, 20, 41), Some(20), "a wait for the next starts is no stall");
        assert_eq!(seconds(5, 3, 6), Some(10), "the backlog has only part of the work");
        assert_eq!(seconds(5, 55, 6), Some(55));
    }

    /// Simulates draining 600 replicas, up to four every ten seconds. Returns each step's forecast
    /// and the end time.
    fn simulate_drain(seed: u64) -> (Vec<(Timestamp, i64)>, Timestamp) {
        let rng = Rng::new(seed);
        let mut now = Timestamp::EPOCH;
        let mut left: i64 = 600;
        let mut forecasts = Vec::new();
        while left > 0 {
            now += Duration::from_secs(10);
            left = (left - (rng.next() % 5).cast_signed()).max(0);
            let drain =
                Drain { since: Timestamp::EPOCH, replicas: 600, left, moved_at: now, ..drain() };
            let forecast = progress(&drain, &[], now).seconds_left;
            forecasts.extend(forecast.map(|forecast| (now, forecast)));
        }
        (forecasts, now)
    }

    #[test]
    fn forecast_is_close_to_the_simulated_end() {
        let mut errors = Vec::new();
        for seed in 0..20 {
            let (forecasts, end) = simulate_drain(seed);
            errors.extend(forecasts.iter().map(|(now, forecast)| {
                let remaining = end.since(*now);
                let error = Duration::from_secs(forecast.unsigned_abs()).abs_diff(remaining);
                error.as_millis() * 100 / remaining.max(Duration::from_mins(2)).as_millis()
            }));
        }
        errors.sort_unstable();
        let median = errors[errors.len() / 2];
        assert!(median <= 20, "the median error is {median} %");
    }
}
