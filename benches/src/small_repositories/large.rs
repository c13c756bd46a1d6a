//! Measures the loss of a fileserver whose time goes into bytes, and not into replicas.

use super::clients::{Clients, Traffic};
use super::replacement::{Replacement, check_and_clone, reserve_spares};
use super::{FILESERVERS, FleetShape, SEEDED, SPARES};
use crate::herd::fleet::LocalFleet;
use crate::meter::ratio;
use crate::pushes::Figure;
use crate::pushes::writers::{add_data, create_repository};
use std::path::Path;
use tempfile::TempDir;
use trued_db::scratch::ScratchDatabase;
use trued_model::ByteSize;

/// Twice as many as `re-replicate` copies at once.
const REPOSITORIES: u32 = 8;

fn pushed_repository(number: u32) -> String {
    format!("tiny/{number}")
}

pub(super) async fn measure(program: &Path, shape: &FleetShape) -> anyhow::Result<Vec<Figure>> {
    eprintln!("importing large repositories");
    let scratch = ScratchDatabase::create_unmigrated(None).await?;
    let db = scratch.database();
    let settings = [("TRUED_DATABASE__URL", db.url())];
    let fleet = LocalFleet::start_empty(program, FILESERVERS, &settings).await?;
    reserve_spares(&fleet)?;
    let directory = TempDir::new()?;
    let source = directory.path().join("source");
    let import = |name: String| {
        fleet.cli(["repo", "import", "--name", &name, &source.to_string_lossy()]).map(drop)
    };
    let traffic = Traffic::SATURATING;
    create_repository(&source, 0)?;
    (1..=traffic.writers).map(pushed_repository).try_for_each(import)?;
    add_data(&source, shape.large_size)?;
    (1..=REPOSITORIES).map(|number| format!("large/{number}")).try_for_each(import)?;
    fleet.wait_until_idle().await?;

    let mib_each = ratio(shape.large_size.as_i64(), ByteSize::mib(1).as_i64());
    let mib = mib_each * f64::from(REPOSITORIES);
    let stock = check_and_clone(&vec![source.clone(); REPOSITORIES as usize])?;
    let alone = Replacement::lose(&fleet, db, SEEDED[0], SPARES[0]).await?.finish().await?;
    let rates = [mib / alone.as_secs_f64(), mib_each * stock.per_second];
    let mut figures = vec![Figure::new("large: MiB/s alone", rates)];

    fleet.wait_until_idle().await?;
    let writers = traffic.writers("large")?;
    let mut clients =
        Clients::calibrate(&fleet, traffic, &writers, pushed_repository, shape.duration).await?;
    let replacement = Replacement::lose(&fleet, db, SEEDED[1], SPARES[1]).await?;
    let rate = async { Ok(mib / replacement.finish().await?.as_secs_f64()) };
    figures.extend(clients.measure_beside("large", "MiB/s", rate).await?);
    Ok(figures)
}
