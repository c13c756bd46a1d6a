//! Waits when an upstream limits the rate of requests.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::ensure;
use reqwest::StatusCode;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use trued_model::Timestamp;
use trued_model::backoff::Backoff;

/// Keeps `Retry-After: 0` from causing a busy loop.
const MIN_WAIT: Duration = Duration::from_secs(1);
/// Maximum total wait for one object. A waiting pull occupies one of the few slots for mirrors.
const MAX_TOTAL_WAIT: Duration = Duration::from_mins(5);
/// Maximum number of waits for one object.
const MAX_WAITS: u32 = 10;

/// A response that asks the client to repeat its request later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the upstream returned {status}")]
pub struct Throttled {
    status: StatusCode,
    pub retry_after: Option<Duration>,
}

impl Throttled {
    /// Fails for a 429, and for a 503 with a valid `Retry-After`. Any other 503 is an outage.
    pub(crate) fn check(
        status: StatusCode,
        headers: &HeaderMap,
        now: Timestamp,
    ) -> Result<(), Self> {
        let retry_after = retry_after(headers, now);
        match (status, retry_after) {
            (StatusCode::TOO_MANY_REQUESTS, _) | (StatusCode::SERVICE_UNAVAILABLE, Some(_)) => {
                Err(Self { status, retry_after })
            }
            _ => Ok(()),
        }
    }
}

/// Parses seconds or a date. A date is relative to the server's clock, if the response shows it.
fn retry_after(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    let text = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    let date = |name| httpdate::parse_http_date(text(name)?).ok();
    if let Ok(seconds) = text(RETRY_AFTER)?.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let now = date(DATE).unwrap_or(UNIX_EPOCH + now.since(Timestamp::EPOCH));
    Some(date(RETRY_AFTER)?.duration_since(now).unwrap_or_default())
}

/// The waits since the last object was finished.
#[derive(Debug, Default)]
pub(crate) struct WaitBudget {
    count: u32,
    total: Duration,
}

impl WaitBudget {
    /// Returns how long to wait. Without `Retry-After`, each wait is twice as long as the last.
    ///
    /// # Errors
    /// Fails without waiting if the wait would exceed the budget.
    pub(crate) fn spend(&mut self, throttled: Throttled) -> anyhow::Result<Duration> {
        let backoff = Backoff::uncapped(MIN_WAIT).delay(self.count);
        let wait = throttled.retry_after.unwrap_or(backoff).max(MIN_WAIT);
        self.total = self.total.saturating_add(wait);
        ensure!(
            self.count < MAX_WAITS && self.total <= MAX_TOTAL_WAIT,
            "{throttled}; try again in {} s",
            wait.as_secs()
        );
        self.count += 1;
        Ok(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the waits in seconds for a server that always sends the same response.
    fn waits(status: u16, headers: &[(&'static str, &str)]) -> Option<Vec<u64>> {
        let headers =
            headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let throttled =
            Throttled::check(status.try_into().unwrap(), &headers.collect(), Timestamp::EPOCH)
                .err()?;
        let mut budget = WaitBudget::default();
        Some(std::iter::from_fn(|| Some(budget.spend(throttled).ok()?.as_secs())).collect())
    }

    #[test]
    fn waits_as_asked_within_bounds() {
        assert_eq!(waits(429, &[("retry-after", "120")]), Some(vec![120, 120]));
        assert_eq!(waits(503, &[("retry-after", "0")]), Some(vec![1; 10]));
        assert_eq!(waits(429, &[("retry-after", "18446744073709551615")]), Some(vec![]));
        let backoff = Some(vec![1, 2, 4, 8, 16, 32, 64, 128]);
        assert_eq!(waits(429, &[("retry-after", "-1")]), backoff);
        assert_eq!(waits(429, &[]), backoff);
        assert_eq!(waits(503, &[]), None);
        assert_eq!(waits(500, &[("retry-after", "1")]), None);
    }

    #[test]
    fn a_date_is_relative_to_the_clock_of_the_server() {
        let retry_after = ("retry-after", "Thu, 01 Jan 1970 00:04:00 GMT");
        let with_date = |date| waits(503, &[retry_after, ("date", date)]);
        assert_eq!(waits(503, &[retry_after]), Some(vec![240]));
        assert_eq!(with_date("Thu, 01 Jan 1970 00:02:00 GMT"), Some(vec![120, 120]));
        assert_eq!(with_date("Thu, 01 Jan 1970 00:09:00 GMT"), Some(vec![1; 10]));
    }
}
