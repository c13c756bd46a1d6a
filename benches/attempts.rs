//! What an attempt costs that does nothing: dispatched, reminded of, claimed, rechecked, done, recorded.
//!
//! `cargo bench --bench attempts [-- SECONDS [BACKLOG…]]`: as `trued bench attempts`, with `TRUED_TEST_POSTGRES_URL` naming
//! a server whose role may make databases, and `TRUED_TEST_REDIS_URL` a Redis, if reminders are to go that way.
//! `-- claims` is `trued bench claims` with ten million ended attempts. Nothing is left behind. The numbers worth keeping
//! are in `docs/performance.md`.

use std::time::Duration;
use trued::bench::{attempts, claims};
use trued::database::scratch::Scratch;

fn main() -> anyhow::Result<()> {
    let words: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with("--")).collect();
    let numbers: Vec<i64> = words.iter().filter_map(|word| word.parse().ok()).collect();
    let length = Duration::from_secs(u64::try_from(numbers.first().copied().unwrap_or(20))?);
    let Ok(url) = std::env::var("TRUED_TEST_POSTGRES_URL") else {
        println!("skipped: TRUED_TEST_POSTGRES_URL is not set");
        return Ok(());
    };
    let redis = std::env::var("TRUED_TEST_REDIS_URL").ok();
    tokio::runtime::Runtime::new()?.block_on(async {
        if words.iter().any(|word| word == "claims") {
            let scratch = Scratch::postgres(&url).await?;
            let costs = claims::measure(&scratch, 20_000, 10_000_000, 20).await?;
            println!("{}", serde_json::to_string_pretty(&costs)?);
            return Ok(());
        }
        let backlogs = if numbers.len() > 1 { numbers[1..].to_vec() } else { vec![1_000, 350_000] };
        for open in backlogs {
            let ask =
                attempts::Ask { open, length, concurrency: attempts::CONCURRENCY, redis: redis.clone() };
            let cost = attempts::measure(Scratch::postgres(&url).await?.database(), &ask).await?;
            println!("{}", serde_json::to_string_pretty(&cost)?);
        }
        Ok(())
    })
}
