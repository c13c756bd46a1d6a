//! Measures a dispatch round with 350,000 open findings, of which 50,000 became due in the same
//! second.
//!
//! `cargo bench --bench dispatch [-- OPEN DUE ROUNDS]` is equivalent to `trued bench dispatch`. It
//! runs on SQLite, and on PostgreSQL if `TRUED_TEST_POSTGRES_URL` is set. The benchmark cleans up
//! after itself. Reference results are in `docs/performance.md`.

use trued_bench::dispatch::measure;
use trued_db::scratch::ScratchDatabase;

fn main() -> anyhow::Result<()> {
    let mut numbers = std::env::args().filter_map(|arg| arg.parse::<i64>().ok());
    let (open, due) = (numbers.next().unwrap_or(350_000), numbers.next().unwrap_or(50_000));
    let rounds = usize::try_from(numbers.next().unwrap_or(200))?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let cost = measure(&ScratchDatabase::sqlite().await?, open, due, rounds).await?;
        println!("SQLite: {}", serde_json::to_string_pretty(&cost)?);
        if let Ok(url) = std::env::var("TRUED_TEST_POSTGRES_URL") {
            let cost = measure(&ScratchDatabase::postgres(&url).await?, open, due, rounds).await?;
            println!("PostgreSQL: {}", serde_json::to_string_pretty(&cost)?);
        }
        Ok(())
    })
}
