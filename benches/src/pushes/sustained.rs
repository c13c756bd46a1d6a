//! Measures how many pushes a server takes, and whether their cost grows while they go on.

use super::prepared::PreparedWriter;
use super::writers::{git, run};
use super::{FEW_REFS, FILESERVERS, Figure, Servers, per_second};
use crate::herd::fleet::stdout_of;
use crate::ms;
use anyhow::ensure;
use futures::future::{try_join, try_join_all};
use std::cell::Cell;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(super) const WRITERS: usize = 64;
/// The run is divided into fifths.
const PARTS: u32 = 5;

/// Totals of one server at some time.
#[derive(Clone, Copy)]
struct Sample {
    at: Instant,
    pushes: u32,
    cpu: Duration,
}

/// Spreads the writers over this many new repositories.
pub(super) async fn measure(
    servers: &Servers,
    scenario: &str,
    repositories: usize,
    duration: Duration,
) -> anyhow::Result<Vec<Figure>> {
    let mut urls = [Vec::new(), Vec::new()];
    let mut start = String::new();
    for name in (0..repositories).map(|number| format!("sustained-{number}")) {
        let (source, stock_url) = servers.stock.create(&name, FEW_REFS)?;
        start = stdout_of(git(&source).args(["rev-parse", "main"]))?;
        urls[0].push(servers.import(&name, &source)?);
        urls[1].push(stock_url);
    }

    let mut samples = [Vec::new(), Vec::new()];
    for (side, urls) in urls.iter().enumerate() {
        // Maintenance must not slow down the next side.
        servers.fleet.wait_until_idle().await?;
        let new = |number: usize| PreparedWriter::new(&urls[number % repositories], number, &start);
        let mut writers = (0..WRITERS).map(new).collect::<anyhow::Result<Vec<_>>>()?;
        samples[side] = push_for(duration, &mut writers, || servers.cpu_time(side)).await?;
        for PreparedWriter { url, branch, tip, .. } in &writers {
            let listed = run(git(&std::env::temp_dir()), &["ls-remote", url, branch]).await?;
            ensure!(listed.starts_with(tip), "{url} has {listed:?} instead of {tip}");
        }
    }
    for name in (1..=FILESERVERS).map(|number| format!("fs-{number}")) {
        let replicas = servers.fleet.replicas_on_disk(&name);
        ensure!(replicas.len() >= repositories, "{name} lacks replicas");
        for replica in replicas {
            run(git(&replica), &["fsck", "--strict", "--no-dangling"]).await?;
        }
    }

    let last = PARTS as usize;
    let figure = |what: &str, value: &dyn Fn(&[Sample]) -> f64| {
        Figure::new(&format!("{scenario}: {what}"), samples.each_ref().map(|side| value(side)))
    };
    let cpu = |from: Sample, to: Sample| {
        ms(to.cpu.saturating_sub(from.cpu)) / f64::from(to.pushes - from.pushes)
    };
    Ok(vec![
        figure("64 writers, pushes/s", &|it| per_second(it[last].pushes, it[last].at - it[0].at)),
        figure("server CPU per push, ms", &|it| cpu(it[0], it[last])),
        figure("the same in the first fifth, ms", &|it| cpu(it[0], it[1])),
        figure("the same in the last fifth, ms", &|it| cpu(it[last - 1], it[last])),
    ])
}

/// Returns a sample at the start and after each part. A clone runs in each part but the outer two.
async fn push_for(
    duration: Duration,
    writers: &mut [PreparedWriter],
    cpu_time: impl Fn() -> Duration,
) -> anyhow::Result<Vec<Sample>> {
    // The first pushes open connections and create the branches.
    try_join_all(writers.iter_mut().map(PreparedWriter::push)).await?;
    let url = writers[0].url.clone();
    let pushes = &Cell::new(0);
    let is_over = &Cell::new(false);
    let push = writers.iter_mut().map(|writer| async move {
        while !is_over.get() {
            writer.push().await?;
            pushes.set(pushes.get() + 1);
        }
        anyhow::Ok(())
    });
    let observe = async {
        let sample = || Sample { at: Instant::now(), pushes: pushes.get(), cpu: cpu_time() };
        let mut samples = vec![sample()];
        for part in 1..=PARTS {
            let end = tokio::time::sleep(duration / PARTS);
            if part != 1 && part != PARTS {
                let copy = TempDir::new()?;
                run(git(copy.path()), &["clone", "-q", "--bare", "--template=", &url, "."]).await?;
            }
            end.await;
            samples.push(sample());
        }
        is_over.set(true);
        Ok(samples)
    };
    Ok(try_join(try_join_all(push), observe).await?.1)
}

#[cfg(test)]
mod tests {
    use super::super::stock::StockServer;
    use super::*;

    #[tokio::test]
    async fn stock_git_accepts_prepared_pushes_and_a_rejection_fails_the_run() {
        let server = StockServer::start().await.unwrap();
        let (path, url) = server.create("test", 1).unwrap();
        let start = stdout_of(git(&path).args(["rev-parse", "main"])).unwrap();
        let writer = || PreparedWriter::new(&url, 0, &start).unwrap();
        let mut writers = [writer()];
        let samples = push_for(Duration::ZERO, &mut writers, || server.cpu_time()).await.unwrap();
        assert_eq!(samples.len(), 6);
        assert_eq!(stdout_of(git(&path).args(["rev-parse", "writer-0"])).unwrap(), writers[0].tip);
        stdout_of(git(&path).args(["fsck", "--strict"])).unwrap();
        assert!(writer().push().await.is_err(), "the branch exists");
    }
}
