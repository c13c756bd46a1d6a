//! Generates synthetic fleets, runs benchmarks and prints their results.

use super::args::{
    BenchDatabaseArgs, Benchmark, ContentBenchArgs, ForkBenchArgs, JobBenchArgs, LossBenchArgs,
    PushBenchArgs, ReadBenchArgs, RoutingBenchArgs, SmallRepositoriesArgs, SyntheticFleetArgs,
};
use super::tables::{
    dispatch_table, figure_table, goals_table, job_table, loss_table, measurement_table,
};
use crate::agents::AgentBehaviour;
use crate::synthetic_fleet::SyntheticFleet;
use crate::{content, dispatch, forks, goals, herd, loss, pushes, routing, small_repositories};
use anyhow::Context as _;
use serde_json::json;
use std::path::PathBuf;
use std::time::Instant;
use trued_cli::args::GlobalArgs;
use trued_cli::failure::{CliError, Exit};
use trued_cli::output::{self, format_number};
use trued_cli::settings;
use trued_db::Database;
use trued_db::scratch::ScratchDatabase;
use trued_server::database;

pub async fn run(global: &GlobalArgs, benchmark: Benchmark) -> anyhow::Result<Exit> {
    match benchmark {
        Benchmark::Fleet(fleet) => generate_fleet(global, &fleet).await?,
        Benchmark::Goals { files, rounds, only, database } => {
            let db = open(global, &database).await?;
            let mut selected = goals::load(&db, &files)?;
            selected.retain(|goal| goal.name.contains(&only));
            let costs = goals::measure(&db, rounds, &selected).await?;
            output::print_value(global.output, &costs, || goals_table(&costs))?;
        }
        Benchmark::Dispatch { open, due, rounds, database } => {
            let mut costs = Vec::new();
            for open in open {
                let scratch = scratch_database(global, &database).await?;
                costs.push(dispatch::measure(&scratch, open, due, rounds.into()).await?);
            }
            output::print_value(global.output, &json!({ "dispatch": costs }), || {
                dispatch_table(&costs)
            })?;
        }
        Benchmark::Agents(args) => {
            let db = open(global, &args.database).await?;
            let report = loss::run(&db, &loss_scenario(&args), |line| eprintln!("{line}")).await?;
            output::print_value(global.output, &report, || loss_table(&report))?;
        }
        Benchmark::Herd { repository, scenarios, trued } => {
            let program = trued_binary(trued)?;
            let mut results = Vec::new();
            for scenario in scenarios {
                eprintln!("running scenario {scenario:?}");
                results.extend(Box::pin(herd::measure(scenario, &program, &repository)).await?);
            }
            output::print_value(global.output, &json!({ "measurements": results }), || {
                measurement_table(&results)
            })?;
        }
        Benchmark::Routing(args) => measure_routing(global, args).await?,
        Benchmark::Pushes(args) => measure_pushes(global, args).await?,
        Benchmark::Reads(args) => measure_reads(global, args).await?,
        Benchmark::Jobs(args) => measure_jobs(global, args).await?,
        Benchmark::Content(args) => measure_content(global, args).await?,
        Benchmark::SmallRepositories(args) => measure_small_repositories(global, args).await?,
        Benchmark::Forks(args) => measure_forks(global, args).await?,
    }
    Ok(Exit::Done)
}

async fn measure_routing(global: &GlobalArgs, args: RoutingBenchArgs) -> anyhow::Result<()> {
    let program = trued_binary(args.trued)?;
    let mut results = Vec::new();
    let inputs = routing::Inputs {
        program: &program,
        repository: &args.repository,
        size_mib: args.size_mib,
        redis_url: &args.redis_url,
    };
    for scenario in args.scenarios {
        eprintln!("running scenario {scenario:?}");
        results.extend(Box::pin(routing::measure(scenario, inputs)).await?);
    }
    output::print_value(global.output, &json!({ "measurements": results }), || {
        measurement_table(&results)
    })?;
    Ok(())
}

async fn measure_pushes(global: &GlobalArgs, args: PushBenchArgs) -> anyhow::Result<()> {
    let program = trued_binary(args.trued)?;
    let server = args.database_url.filter(|url| !url.starts_with("sqlite:"));
    let mut figures = Vec::new();
    warn_if_data_is_in_memory();
    for scenario in args.scenarios {
        eprintln!("running scenario {scenario:?}");
        let before = args.before.iter().map(|program| (program, "before, "));
        for (program, label) in before.chain([(&program, "")]) {
            let scratch = ScratchDatabase::create_unmigrated(server.as_deref()).await?;
            let run = pushes::measure(scenario, program, scratch.database(), args.sizes);
            for mut figure in Box::pin(run).await? {
                figure.name.insert_str(0, label);
                figures.push(figure);
            }
        }
    }
    output::print_value(global.output, &json!({ "measurements": figures }), || {
        figure_table(&figures)
    })
}

async fn measure_reads(global: &GlobalArgs, args: ReadBenchArgs) -> anyhow::Result<()> {
    let program = trued_binary(args.trued)?;
    let scratch = ScratchDatabase::create_unmigrated(None).await?;
    let db = scratch.database();
    let figures = pushes::reads::measure(&args.only, &program, db, &args.repository, args.samples);
    let figures = Box::pin(figures).await?;
    output::print_value(global.output, &json!({ "measurements": figures }), || {
        figure_table(&figures)
    })
}

async fn measure_jobs(global: &GlobalArgs, args: JobBenchArgs) -> anyhow::Result<()> {
    let program = trued_binary(args.trued)?;
    warn_if_data_is_in_memory();
    let jobs = Box::pin(pushes::jobs::measure(&program, &args.repository)).await?;
    output::print_value(global.output, &json!({ "jobs": jobs }), || job_table(&jobs))
}

async fn measure_content(global: &GlobalArgs, args: ContentBenchArgs) -> anyhow::Result<()> {
    let program = trued_binary(args.trued)?;
    warn_if_data_is_in_memory();
    let figures = Box::pin(content::measure(&program, args.sizes)).await?;
    output::print_value(global.output, &json!({ "measurements": figures }), || {
        figure_table(&figures)
    })
}

async fn measure_small_repositories(
    global: &GlobalArgs,
    args: SmallRepositoriesArgs,
) -> anyhow::Result<()> {
    let program = trued_binary(args.trued)?;
    warn_if_data_is_in_memory();
    let server = postgres_server(global, &args.database)?;
    let scratch = ScratchDatabase::create_unmigrated(server.as_deref()).await?;
    let run = Box::pin(small_repositories::measure(&program, scratch.database(), &args.shape));
    // Without a handler, Ctrl-C would leave file systems mounted.
    let figures = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
        figures = run => figures?,
    };
    output::print_value(global.output, &json!({ "measurements": figures }), || {
        figure_table(&figures)
    })
}

async fn measure_forks(global: &GlobalArgs, args: ForkBenchArgs) -> anyhow::Result<()> {
    let program = trued_binary(args.trued)?;
    warn_if_data_is_in_memory();
    let figures = Box::pin(forks::measure(&program, &args.repository, args.sizes)).await?;
    output::print_value(global.output, &json!({ "measurements": figures }), || {
        figure_table(&figures)
    })
}

fn warn_if_data_is_in_memory() {
    if pushes::data_is_in_memory() {
        eprintln!(
            "warning: the temporary directory is on tmpfs, where fsync costs nothing; set TMPDIR \
             to a directory on a disk"
        );
    }
}

/// Returns the path given with `--trued`, or that of the `trued` next to this executable.
fn trued_binary(flag: Option<PathBuf>) -> anyhow::Result<PathBuf> {
    let path = match flag {
        Some(path) => path,
        None => {
            std::env::current_exe().context("cannot locate trued-bench")?.with_file_name("trued")
        }
    };
    if !path.is_file() {
        let error = CliError::usage(format!("no trued binary at {}", path.display()));
        return Err(error
            .hint("build it with `cargo build --release`, or pass --trued FILE")
            .into());
    }
    Ok(path)
}

fn loss_scenario(args: &LossBenchArgs) -> loss::LossScenario {
    let behaviour = AgentBehaviour {
        latency: args.latency,
        bandwidth: args.bandwidth.as_u64(),
        failures_per_million: args.failures.unsigned_abs(),
    };
    loss::LossScenario {
        fileservers: args.lose,
        racks: args.lose_racks,
        recover_after: args.back_after,
        grace_period: args.grace,
        schedule: args.schedule.clone(),
        concurrency: args.concurrency,
        behaviour,
        unlimited: args.no_limits,
        maintenance: !args.no_maintenance,
        timeout: args.max_duration,
    }
}

async fn open(global: &GlobalArgs, database_args: &BenchDatabaseArgs) -> anyhow::Result<Database> {
    let url = settings::database_url(global, database_args.database_url.as_deref())?;
    Ok(database::open_current(&url).await?.0)
}

/// Creates a temporary database on the selected engine.
async fn scratch_database(
    global: &GlobalArgs,
    database_args: &BenchDatabaseArgs,
) -> anyhow::Result<ScratchDatabase> {
    Ok(ScratchDatabase::create(postgres_server(global, database_args)?.as_deref()).await?)
}

/// Returns the URL of the selected database, unless that is `SQLite`.
fn postgres_server(
    global: &GlobalArgs,
    database_args: &BenchDatabaseArgs,
) -> anyhow::Result<Option<String>> {
    let url = settings::database_url(global, database_args.database_url.as_deref())?;
    Ok(Some(url).filter(|url| !url.starts_with("sqlite:")))
}

async fn generate_fleet(global: &GlobalArgs, args: &SyntheticFleetArgs) -> anyhow::Result<()> {
    if args.zones > 0 && args.racks % args.zones != 0 {
        let message = format!("{} racks cannot form {} equal zones", args.racks, args.zones);
        return Err(CliError::usage(message).hint("make --racks a multiple of --zones").into());
    }
    if args.replicas > args.racks || args.racks > args.fileservers {
        let message = format!(
            "{} replicas need as many racks, each with a fileserver; got {} racks and {} \
             fileservers",
            args.replicas, args.racks, args.fileservers
        );
        return Err(CliError::usage(message)
            .hint("raise --racks and --fileservers, or lower --replicas")
            .into());
    }
    let db =
        database::open(&settings::database_url(global, args.database.database_url.as_deref())?)
            .await?;
    db.migrate().await?;
    let sample = SyntheticFleet {
        repositories: args.repositories,
        fileservers: args.fileservers,
        racks: args.racks,
        zones: args.zones,
        replication_factor: args.replicas,
        stale_per_million: args.stale,
        seed: args.seed,
    };
    let started = Instant::now();
    sample
        .create(&db, |generated| {
            eprintln!(
                "{} repositories after {} s",
                format_number(generated),
                started.elapsed().as_secs()
            );
        })
        .await?;
    db.close().await;
    let seconds = started.elapsed().as_secs_f64();
    let replicas = args.repositories * args.replicas;
    let generated =
        json!({ "repositories": args.repositories, "replicas": replicas, "seconds": seconds });
    output::print_value(global.output, &generated, || {
        let replicas = format_number(replicas);
        format!(
            "generated {} repositories with {replicas} replicas in {seconds:.0} s",
            format_number(args.repositories)
        )
    })
}
