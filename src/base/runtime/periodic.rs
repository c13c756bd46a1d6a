//! Paces the background loops of a process and ends them on shutdown.

use std::time::Duration;

use tokio_util::sync::CancellationToken;

/// The condition of a `while` loop that repeats until a token is cancelled.
///
/// ```text
/// let mut ticker = Ticker::delayed(&stop);
/// while ticker.tick(INTERVAL).await {
///     flush().await;                            // Shutdown waits for this.
///     stop.run_until_cancelled(scan()).await;   // Shutdown abandons this.
/// }
/// ```
///
/// Each pause starts when the previous round ends, so rounds never overlap, and a slow round is not
/// followed by a burst.
#[derive(Debug)]
pub struct Ticker {
    stop: CancellationToken,
    skip_next_pause: bool,
}

impl Ticker {
    /// Starts the first round at once.
    pub fn immediate(stop: &CancellationToken) -> Self {
        Self { stop: stop.clone(), skip_next_pause: true }
    }

    /// Pauses before the first round too.
    pub fn delayed(stop: &CancellationToken) -> Self {
        Self { stop: stop.clone(), skip_next_pause: false }
    }

    /// Waits for `pause`. Returns `false` as soon as the token is cancelled.
    pub async fn tick(&mut self, pause: Duration) -> bool {
        self.tick_on(tokio::time::sleep(pause)).await
    }

    /// Like [`Self::tick`], for a loop that a signal wakes instead of a timer, or before it.
    pub async fn tick_on(&mut self, wakeup: impl Future) -> bool {
        if !std::mem::take(&mut self.skip_next_pause) {
            self.stop.run_until_cancelled(wakeup).await;
        }
        !self.stop.is_cancelled()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{Instant, sleep};

    const PAUSE: Duration = Duration::from_secs(10);

    /// Returns the seconds at which three rounds of 25 s start.
    async fn starts(mut ticker: Ticker) -> Vec<u64> {
        let origin = Instant::now();
        let mut starts = Vec::new();
        while starts.len() < 3 && ticker.tick(PAUSE).await {
            starts.push(origin.elapsed().as_secs());
            sleep(Duration::from_secs(25)).await;
        }
        starts
    }

    #[tokio::test(start_paused = true)]
    async fn pause_follows_each_round() {
        let stop = CancellationToken::new();
        assert_eq!(starts(Ticker::immediate(&stop)).await, [0, 35, 70]);
        assert_eq!(starts(Ticker::delayed(&stop)).await, [10, 45, 80]);
    }

    #[tokio::test(start_paused = true)]
    async fn cancellation_interrupts_the_pause_and_prevents_further_rounds() {
        let stop = CancellationToken::new();
        let mut ticker = Ticker::delayed(&stop);
        let origin = Instant::now();
        let (continues, ()) = tokio::join!(ticker.tick(PAUSE), async { stop.cancel() });
        assert!(!continues && origin.elapsed() < PAUSE);
        assert!(!ticker.tick_on(std::future::ready(())).await);
        assert!(!Ticker::immediate(&stop).tick(PAUSE).await);
    }
}
