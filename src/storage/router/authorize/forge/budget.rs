//! Decides whether the forge can take one more failed login. GitLab, the strictest of the large
//! forges, bans an address after 30 in three minutes.
//!
//! Only the forge can tell valid credentials from wrong ones. So a login in flight counts as a
//! failure. At a limit, logins take turns, and each further failure starts a pause.

use std::time::Duration;

use trued_db::access::forge_refusals::{FailedLogins, MAX_FAILED_LOGINS};

/// From best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Admission {
    Free,
    /// The pause is over, and one login may go ahead.
    Turn,
    /// Logins in flight must end first.
    Crowded,
    /// Likewise, but the forge does not answer them.
    Hanging,
    Paused,
}

/// Known credentials fail only when they expire, and wait only at a count that others cannot reach.
pub(super) fn admission(seen: &FailedLogins, is_known: bool) -> Admission {
    let under = |limit, pause_seconds: u64, failures: i64, trials: i64| {
        // Addresses without failures go first.
        let pause = Duration::from_secs(pause_seconds + seen.of_subject.min(3).unsigned_abs());
        if failures + trials < limit {
            Admission::Free
        } else if failures >= limit && seen.quiet_ms.is_some_and(|ms| ms.to_duration() < pause) {
            Admission::Paused
        } else if trials == 0 {
            Admission::Turn
        } else if seen.overdue_trials * 2 > seen.trials {
            Admission::Hanging
        } else {
            Admission::Crowded
        }
    };
    let of_any = under(MAX_FAILED_LOGINS, 45, seen.of_all, seen.trials);
    if is_known {
        return of_any;
    }
    let of_new = under(12, 30, seen.of_all, seen.new_trials);
    of_any.max(of_new).max(under(5, 30, seen.of_subject, seen.new_trials_of_subject))
}

#[cfg(test)]
mod tests {
    use trued_db::access::forge_refusals::LOGIN_WINDOW;

    use super::*;

    /// Returns the most failures within the window, if all logins fail after 4 s for an hour.
    fn most_failures(is_known: bool, is_one_address: bool) -> FailedLogins {
        let mut failing_at: Vec<u64> = Vec::new();
        let mut most = FailedLogins::default();
        for now in 0..3600 {
            failing_at.retain(|at| at + LOGIN_WINDOW.as_secs() >= now);
            loop {
                let ages = failing_at.iter().filter_map(|at| now.checked_sub(*at));
                let of_all = i64::try_from(ages.clone().count()).unwrap();
                let trials = i64::try_from(failing_at.len()).unwrap() - of_all;
                let new_trials = if is_known { 0 } else { trials };
                let seen = FailedLogins {
                    of_all,
                    of_subject: if is_one_address { of_all } else { 0 },
                    quiet_ms: ages.min().map(|age| Duration::from_secs(age).into()),
                    trials,
                    new_trials,
                    new_trials_of_subject: if is_one_address { new_trials } else { 0 },
                    ..FailedLogins::default()
                };
                if of_all > most.of_all {
                    most = seen.clone();
                }
                if admission(&seen, is_known) > Admission::Turn {
                    break;
                }
                failing_at.push(now + 4);
            }
        }
        most
    }

    #[test]
    fn failures_stay_below_a_ban_and_wrong_credentials_delay_no_reader() {
        assert!(most_failures(true, false).of_all < 27);
        assert_eq!(admission(&most_failures(false, false), true), Admission::Free);
    }

    #[test]
    fn one_address_delays_no_other() {
        let seen = FailedLogins { of_subject: 0, ..most_failures(false, true) };
        assert_eq!(admission(&seen, false), Admission::Free, "{seen:?}");
    }
}
