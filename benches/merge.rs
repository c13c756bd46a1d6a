//! Measures merging a goal's rows into the open findings: `cargo bench --bench merge [-- ROWS]`.
//!
//! `trued bench merge` measures one engine. This runs on SQLite, and on PostgreSQL if
//! `TRUED_TEST_POSTGRES_URL` is set. The benchmark cleans up after itself. Reference results are in
//! `docs/performance.md`.

use trued_bench::merge::{ROWS, measure};
use trued_db::scratch::ScratchDatabase;

fn main() -> anyhow::Result<()> {
    let rows = std::env::args().find_map(|arg| arg.parse().ok()).unwrap_or(ROWS);
    tokio::runtime::Runtime::new()?.block_on(async {
        println!(
            "{}",
            serde_json::to_string_pretty(&measure(ScratchDatabase::sqlite().await?.database(), rows).await?)?
        );
        if let Ok(url) = std::env::var("TRUED_TEST_POSTGRES_URL") {
            let scratch = ScratchDatabase::postgres(&url).await?;
            println!("{}", serde_json::to_string_pretty(&measure(scratch.database(), rows).await?)?);
        }
        Ok(())
    })
}
