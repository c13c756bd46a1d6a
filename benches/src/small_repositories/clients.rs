//! Git clients that push while replicas are copied, and how they fare compared with an idle fleet.

use crate::herd::fleet::LocalFleet;
use crate::herd::percentile;
use crate::pushes::writers::{Remote, Writers};
use crate::pushes::{Figure, per_second};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Most pushes of all writers in one scenario.
const MAX_PUSHES: u32 = 10_000;

/// A number of writers, each with its own repository.
#[derive(Debug, Clone, Copy)]
pub(super) struct Traffic {
    pub(super) name: &'static str,
    pub(super) writers: u32,
    /// Least time between the starts of a writer's pushes.
    interval: Duration,
}

impl Traffic {
    pub(super) const LIGHT: Self =
        Self { name: "light traffic", writers: 1, interval: Duration::from_millis(500) };
    pub(super) const BUSY_CLIENT: Self =
        Self { name: "one busy client", writers: 1, interval: Duration::ZERO };
    pub(super) const SATURATING: Self =
        Self { name: "saturating traffic", writers: 16, interval: Duration::ZERO };

    /// Generates the commits, on branches that no other scenario uses.
    pub(super) fn writers(self, scenario: &str) -> anyhow::Result<Writers> {
        let prefix = format!("{scenario} {}", self.name).replace(' ', "-");
        Writers::create(&prefix, self.writers, MAX_PUSHES)
    }
}

struct PushStatistics {
    per_second: f64,
    p95_ms: f64,
}

pub(super) struct Clients<'a> {
    traffic: Traffic,
    remote: Remote<'a>,
    idle: PushStatistics,
}

impl<'a> Clients<'a> {
    /// Measures `writers` for `duration` on the idle fleet. `repository` names the repository of
    /// each, counted from 1.
    pub(super) async fn calibrate(
        fleet: &LocalFleet,
        traffic: Traffic,
        writers: &'a Writers,
        repository: fn(u32) -> String,
        duration: Duration,
    ) -> anyhow::Result<Self> {
        eprintln!("measuring {} on the idle fleet", traffic.name);
        let url = |number| fleet.repository_field(&repository(number), "/clone_url");
        let mut remote = writers.spread((1..=traffic.writers).map(url).collect::<Result<_, _>>()?);
        // The first pushes open connections and fill caches.
        remote.time_pushes(traffic.writers).await?;
        let ((), idle) = push_during(&mut remote, traffic, tokio::time::sleep(duration)).await?;
        Ok(Self { traffic, remote, idle })
    }

    /// Pushes until `work` returns its rate, named `rate`. Fails if any push fails or is lost.
    pub(super) async fn measure_beside(
        &mut self,
        scenario: &str,
        rate: &str,
        work: impl Future<Output = anyhow::Result<f64>>,
    ) -> anyhow::Result<[Figure; 5]> {
        let traffic = self.traffic.name;
        eprintln!("{scenario}: copying beside {traffic}");
        let (work_rate, busy) = push_during(&mut self.remote, self.traffic, work).await?;
        self.remote.verify().await?;
        let figure =
            |name: &str, value| Figure::without_stock(&format!("{scenario}: {name}"), value);
        Ok([
            figure(&format!("{rate} beside {traffic}"), work_rate?),
            figure(&format!("pushes/s of {traffic}"), busy.per_second),
            figure(&format!("pushes/s of {traffic} when idle"), self.idle.per_second),
            figure(&format!("p95 ms of {traffic}"), busy.p95_ms),
            figure(&format!("p95 ms of {traffic} when idle"), self.idle.p95_ms),
        ])
    }
}

async fn push_during<T>(
    remote: &mut Remote<'_>,
    traffic: Traffic,
    work: impl Future<Output = T>,
) -> anyhow::Result<(T, PushStatistics)> {
    let started = Instant::now();
    let is_working = AtomicBool::new(true);
    let work = async {
        let output = work.await;
        is_working.store(false, Ordering::Relaxed);
        anyhow::Ok(output)
    };
    let pushes = remote.push_while(traffic.interval, || is_working.load(Ordering::Relaxed));
    let (times, output) = tokio::try_join!(pushes, work)?;
    let per_second = per_second(u32::try_from(times.len())?, started.elapsed());
    Ok((output, PushStatistics { per_second, p95_ms: percentile(&times, 95) }))
}
