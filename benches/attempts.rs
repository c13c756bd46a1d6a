//! Measures the overhead of a no-op attempt: dispatch, notification, claim, recheck and recording.
//!
//! `cargo bench --bench attempts [-- SECONDS [BACKLOG…]]` is equivalent to `trued bench attempts`.
//! `TRUED_TEST_POSTGRES_URL` must name a server whose role can create databases. Set
//! `TRUED_TEST_REDIS_URL` to send notifications through Redis. `-- claims` runs `trued bench
//! claims` with ten million finished attempts. The benchmark cleans up after itself. Reference
//! results are in `docs/performance.md`.

use std::time::Duration;
use trued_bench::{attempts, claims};
use trued_db::scratch::ScratchDatabase;

fn main() -> anyhow::Result<()> {
    let args: Vec<String> = std::env::args().skip(1).filter(|arg| !arg.starts_with("--")).collect();
    let numbers: Vec<i64> = args.iter().filter_map(|arg| arg.parse().ok()).collect();
    let duration = Duration::from_secs(u64::try_from(numbers.first().copied().unwrap_or(20))?);
    let Ok(url) = std::env::var("TRUED_TEST_POSTGRES_URL") else {
        println!("skipped: TRUED_TEST_POSTGRES_URL is not set");
        return Ok(());
    };
    let redis = std::env::var("TRUED_TEST_REDIS_URL").ok();
    tokio::runtime::Runtime::new()?.block_on(async {
        if args.iter().any(|arg| arg == "claims") {
            let scratch = ScratchDatabase::postgres(&url).await?;
            let costs = claims::measure(&scratch, 20_000, 10_000_000, 20).await?;
            println!("{}", serde_json::to_string_pretty(&costs)?);
            return Ok(());
        }
        let backlogs = if numbers.len() > 1 { numbers[1..].to_vec() } else { vec![1_000, 350_000] };
        for open in backlogs {
            let options =
                attempts::AttemptBenchOptions { open, duration, concurrency: attempts::CONCURRENCY, redis: redis.clone() };
            let cost = attempts::measure(ScratchDatabase::postgres(&url).await?.database(), &options).await?;
            println!("{}", serde_json::to_string_pretty(&cost)?);
        }
        Ok(())
    })
}
