//! Generates synthetic fleets, runs benchmarks and prints the results as tables.

use super::args::{
    BenchDatabaseArgs, Benchmark, LossBenchArgs, PushBenchArgs, RoutingBenchArgs,
    SyntheticFleetArgs,
};
use crate::agents::AgentBehaviour;
use crate::meter::ratio;
use crate::{
    attempts, claims, dispatch, goals, growth, herd, loss, merge, push_cost, pushes, responses,
    routing,
};
use anyhow::Context as _;
use serde_json::json;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use trued_cli::args::GlobalArgs;
use trued_cli::failure::{CliError, Exit};
use trued_cli::output::{self, format_number, size, table};
use trued_cli::settings;
use trued_config::value;
use trued_db::scratch::ScratchDatabase;
use trued_db::synthetic_fleet::{self, SyntheticFleet};
use trued_db::{Database, fileservers};
use trued_server::database;

/// Runs one benchmark.
///
/// # Errors
/// Fails if the database cannot be opened or does not contain the expected fleet.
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
        Benchmark::Growth { repositories, rounds, keep, database } => {
            let sizes = measure_growth(global, repositories, rounds, keep, &database).await?;
            let grown = growth::summarize(&sizes);
            output::print_value(
                global.output,
                &json!({ "growth": grown, "sizes": sizes }),
                || growth_table(&sizes, &grown),
            )?;
        }
        Benchmark::Merge { rows, database } => {
            let scratch = scratch_database(global, &database).await?;
            let costs = merge::measure(scratch.database(), rows).await?;
            output::print_value(global.output, &json!({ "merges": costs }), || {
                merges_table(&costs)
            })?;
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
        Benchmark::Attempts { open, length, concurrency, redis, database } => {
            let (mut costs, length) = (Vec::new(), parse_duration(&length)?);
            for open in open {
                let scratch = scratch_database(global, &database).await?;
                let args = attempts::AttemptBenchOptions {
                    open,
                    duration: length,
                    concurrency,
                    redis: redis.clone(),
                };
                costs.push(attempts::measure(scratch.database(), &args).await?);
            }
            output::print_value(global.output, &json!({ "attempts": costs }), || {
                attempts_table(&costs)
            })?;
        }
        Benchmark::Claims { open, ended, turns, database } => {
            let scratch = scratch_database(global, &database).await?;
            let costs = claims::measure(&scratch, open, ended, turns).await?;
            output::print_value(global.output, &json!({ "claims": costs }), || {
                claims_table(&costs)
            })?;
        }
        Benchmark::Responses { open, rounds, trued, database } => {
            let program = trued_binary(trued)?;
            let scratch = scratch_database(global, &database).await?;
            let costs = responses::measure(&scratch, open, rounds, &program).await?;
            output::print_value(global.output, &costs, || latency_table(&costs))?;
        }
        Benchmark::PushCost { repositories, turns, adds, database } => {
            let adds = value::size(&adds).map_err(CliError::usage)?;
            let scratch = scratch_database(global, &database).await?;
            let costs = push_cost::measure(&scratch, repositories, turns, adds).await?;
            output::print_value(global.output, &json!({ "pushes": costs }), || {
                pushes_table(&costs)
            })?;
        }
        Benchmark::Agents(args) => {
            let db = open(global, &args.database).await?;
            let report = loss::run(&db, &loss_scenario(&args)?, |line| eprintln!("{line}")).await?;
            output::print_value(global.output, &report, || loss_table(&report))?;
        }
        Benchmark::Herd { repository, scenarios, trued } => {
            let (program, mut results) = (trued_binary(trued)?, Vec::new());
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
    }
    Ok(Exit::Done)
}

async fn measure_routing(global: &GlobalArgs, args: RoutingBenchArgs) -> anyhow::Result<()> {
    let (program, mut results) = (trued_binary(args.trued)?, Vec::new());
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
    let (program, mut figures) = (trued_binary(args.trued)?, Vec::new());
    if pushes::data_is_in_memory() {
        eprintln!(
            "warning: the temporary directory is on tmpfs, where fsync costs nothing; set TMPDIR \
             to a directory on a disk"
        );
    }
    for scenario in args.scenarios {
        eprintln!("running scenario {scenario:?}");
        figures.extend(Box::pin(pushes::measure(scenario, &program, args.sizes)).await?);
    }
    output::print_value(global.output, &json!({ "measurements": figures }), || {
        figure_table(&figures)
    })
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

fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    let millis = value::duration(text).map_err(CliError::usage)?;
    Ok(Duration::from_millis(millis.unsigned_abs()))
}

fn loss_scenario(args: &LossBenchArgs) -> anyhow::Result<loss::LossScenario> {
    let behaviour = AgentBehaviour {
        latency: parse_duration(&args.latency)?,
        bandwidth: value::size(&args.bandwidth).map_err(CliError::usage)?,
        failures_per_million: args.failures.unsigned_abs(),
    };
    Ok(loss::LossScenario {
        fileservers: args.lose,
        racks: args.lose_racks,
        recover_after: args.back_after.as_deref().map(parse_duration).transpose()?,
        grace_period: parse_duration(&args.grace)?,
        schedule: args
            .schedule
            .as_deref()
            .map(value::schedule)
            .transpose()
            .map_err(CliError::usage)?,
        concurrency: args.concurrency,
        behaviour,
        unlimited: args.no_limits,
        maintenance: !args.no_maintenance,
        timeout: parse_duration(&args.max_duration)?,
    })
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
    let url = settings::database_url(global, database_args.database_url.as_deref())?;
    Ok(if url.starts_with("sqlite:") {
        ScratchDatabase::sqlite().await?
    } else {
        ScratchDatabase::postgres(&url).await?
    })
}

/// Measures one fleet at a time to limit disk usage. Each uses a scratch database, except that
/// `keep` puts the largest in the selected database.
async fn measure_growth(
    global: &GlobalArgs,
    mut repositories: Vec<i64>,
    rounds: u32,
    keep: bool,
    database_args: &BenchDatabaseArgs,
) -> anyhow::Result<Vec<growth::FleetSizeCosts>> {
    repositories.sort_unstable();
    let kept = match repositories.pop_if(|_| keep) {
        Some(largest) => Some((largest, open_kept_database(global, database_args, largest).await?)),
        None => None,
    };
    let report_progress = |generated| eprintln!("{} repositories", format_number(generated));
    let mut sizes = Vec::new();
    for repositories in repositories {
        let scratch = scratch_database(global, database_args).await?;
        growth::create_fleet(scratch.database(), repositories, report_progress).await?;
        sizes.push(growth::measure(scratch.database(), repositories, rounds).await?);
        scratch.close().await;
    }
    if let Some((repositories, db)) = kept {
        if synthetic_fleet::pristine_size(&db).await?.is_none() {
            growth::create_fleet(&db, repositories, report_progress).await?;
        }
        sizes.push(growth::measure(&db, repositories, rounds).await?);
        db.close().await;
    }
    Ok(sizes)
}

/// Opens and migrates the database for `--keep`. It must be empty or contain a fleet of this size,
/// which is checked before any measurement starts.
async fn open_kept_database(
    global: &GlobalArgs,
    database_args: &BenchDatabaseArgs,
    repositories: i64,
) -> anyhow::Result<Database> {
    let db =
        database::open(&settings::database_url(global, database_args.database_url.as_deref())?)
            .await?;
    db.migrate().await?;
    if !fileservers::all(&db).await?.is_empty()
        && synthetic_fleet::pristine_size(&db).await? != Some(repositories)
    {
        return Err(CliError::usage("the database already contains a fleet")
            .hint("use an empty database, or omit --keep")
            .into());
    }
    Ok(db)
}

async fn generate_fleet(global: &GlobalArgs, args: &SyntheticFleetArgs) -> anyhow::Result<()> {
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
    let generated = json!({ "repositories": args.repositories, "replicas": args.repositories * args.replicas, "seconds": seconds });
    output::print_value(global.output, &generated, || {
        let replicas = format_number(args.repositories * args.replicas);
        format!(
            "generated {} repositories with {replicas} replicas in {seconds:.0} s",
            format_number(args.repositories)
        )
    })
}

fn goals_table(costs: &goals::GoalCosts) -> String {
    let all = costs.goals.iter().chain([&costs.candidates, &costs.total]);
    let rows = all.map(|cost| {
        let cpu = cost.cpu_ms.map_or_else(|| "-".to_owned(), |cpu| format!("{cpu:.1}"));
        let share = 100.0 * cost.median_ms / costs.total.median_ms.max(f64::MIN_POSITIVE);
        vec![
            cost.name.clone(),
            format!("{:.1}", cost.median_ms),
            cpu,
            cost.rows.to_string(),
            format!("{share:.0}%"),
        ]
    });
    table(&["GOAL", "MEDIAN MS", "CPU MS", "ROWS", "% OF TOTAL"], rows)
}

fn growth_table(sizes: &[growth::FleetSizeCosts], grown: &[growth::CostGrowth]) -> String {
    let sizes = sizes.iter().map(|size| format_number(size.repositories));
    let columns: Vec<_> =
        ["MS BY SIZE".to_owned()].into_iter().chain(sizes).chain(["SLOPE".to_owned()]).collect();
    let columns: Vec<_> = columns.iter().map(String::as_str).collect();
    let rows = grown.iter().map(|entry| {
        let times = entry.ms.iter().map(|ms| format!("{ms:.1}"));
        [entry.name.clone()].into_iter().chain(times).chain([format_decimal(entry.slope)]).collect()
    });
    table(&columns, rows)
}

fn merges_table(costs: &[merge::MergeCost]) -> String {
    let total = |cost: &merge::MergeCost| cost.collecting_ms + cost.merging_ms;
    let first = costs.first().map_or(1.0, total);
    let rows = costs.iter().map(|cost| {
        vec![
            cost.name.to_owned(),
            format_number(cost.rows),
            format!("{:.2}", cost.collecting_ms / 1e3),
            format!("{:.2}", cost.merging_ms / 1e3),
            format!("{:.2}", total(cost) / first),
            size(cost.bytes),
            format_number(cost.written),
            format!("{:.2}", cost.slower),
        ]
    });
    let columns = [
        "INTO",
        "ROWS",
        "COLLECTING S",
        "MERGING S",
        "VS FIRST",
        "LOG",
        "WRITTEN",
        "LAST/FIRST TENTH",
    ];
    table(&columns, rows)
}

fn dispatch_table(costs: &[dispatch::DispatchCost]) -> String {
    let baseline = costs.first().map_or(1.0, |cost| cost.median_ms);
    let rows = costs.iter().map(|cost| {
        let times = [cost.median_ms, cost.p99_ms, cost.first_ms].map(|ms| format!("{ms:.1}"));
        let ratio = format!("{:.2}", cost.median_ms / baseline);
        let started =
            [cost.started, cost.memory_bytes].map(|n| i64::try_from(n).unwrap_or(i64::MAX));
        let counts = [format_number(cost.open), format_number(cost.due)].into_iter();
        counts.chain(times).chain([ratio, format_number(started[0]), size(started[1])]).collect()
    });
    let columns =
        ["OPEN", "DUE", "MEDIAN MS", "P99 MS", "FIRST MS", "VS FIRST", "STARTED", "EXTRA MEMORY"];
    table(&columns, rows)
}

/// Formats a number with two decimals, or a dash if it was not measured.
fn format_decimal(number: Option<f64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| format!("{number:.2}"))
}

fn attempts_table(costs: &[attempts::AttemptCost]) -> String {
    let first = costs.first().map_or(1.0, |cost| cost.per_second);
    let rows = costs.iter().map(|cost| {
        let all = &cost.per_attempt;
        let counted = [
            all.transactions,
            all.statements,
            all.log_bytes,
            cost.redis_commands,
            Some(all.cpu_ms),
            all.database_cpu_ms,
        ];
        let rates = [format!("{:.0}", cost.per_second), format!("{:.2}", cost.per_second / first)];
        [format_number(cost.open), format_number(cost.attempts)]
            .into_iter()
            .chain(rates)
            .chain(counted.map(format_decimal))
            .collect()
    });
    let columns = [
        "OPEN",
        "ATTEMPTS",
        "PER SECOND",
        "VS FIRST",
        "TRANSACTIONS/ATTEMPT",
        "STATEMENTS",
        "LOG BYTES",
        "REDIS",
        "CPU MS",
        "DATABASE CPU MS",
    ];
    table(&columns, rows)
}

fn claims_table(costs: &[claims::ClaimCost]) -> String {
    let first = costs.first().map_or(1.0, |cost| cost.claim_ms);
    let rows = costs.iter().map(|cost| {
        let times =
            [cost.claim_ms, cost.claim_ms / first, cost.end_ms].map(|ms| format!("{ms:.2}"));
        [format_number(cost.open), format_number(cost.ended)].into_iter().chain(times).collect()
    });
    table(&["OPEN", "FINISHED", "CLAIM OF 16 MS", "VS FIRST", "FINISH MS"], rows)
}

fn latency_table(costs: &responses::ResponseCosts) -> String {
    let row = |cost: &responses::ResponseCost| -> Vec<String> {
        let times = [cost.first_ms, cost.median_ms, cost.slowest_ms].map(|ms| format!("{ms:.1}"));
        let response = [cost.status.to_string(), format_number(cost.bytes)];
        [cost.path.clone()].into_iter().chain(times).chain(response).collect()
    };
    let requests = table(
        &["GET", "FIRST MS", "MEDIAN MS", "SLOWEST MS", "STATUS", "BYTES"],
        costs.requests.iter().map(row),
    );
    let columns = ["COMMAND", "FIRST MS", "MEDIAN MS", "SLOWEST MS", "EXIT CODE", "BYTES"];
    format!("{requests}\n\n{}", table(&columns, costs.commands.iter().map(row)))
}

fn pushes_table(costs: &[push_cost::PushCost]) -> String {
    let baseline = costs.last().map_or(1.0, |cost| cost.push_ms);
    let rows = costs.iter().map(|cost| {
        let ratio = format!("{:.3}", cost.push_ms / baseline);
        vec![cost.name.to_owned(), format!("{:.2}", cost.push_ms), ratio, format_number(cost.bytes)]
    });
    table(&["PUSHES", "MS/PUSH", "RATIO", "LOG BYTES/PUSH"], rows)
}

fn measurement_table(results: &[herd::Measurement]) -> String {
    let rows = results.iter().map(|result| {
        vec![
            result.name.clone(),
            format!("{:.1}", result.on),
            result.off.map(|off| format!("{off:.1}")).unwrap_or_default(),
            result.off.map(|off| format!("{:.3}", result.on / off)).unwrap_or_default(),
            result.target.to_owned(),
        ]
    });
    table(&["MEASUREMENT", "ON", "OFF", "ON/OFF", "TARGET"], rows)
}

fn figure_table(figures: &[pushes::Figure]) -> String {
    let rows = figures.iter().map(|figure| {
        vec![
            figure.name.clone(),
            format!("{:.2}", figure.trued),
            format_decimal(figure.stock),
            format_decimal(figure.stock.map(|stock| figure.trued / stock)),
            figure.target.clone().unwrap_or_default(),
            figure.met.map_or("", |met| if met { "met" } else { "missed" }).to_owned(),
        ]
    });
    table(&["MEASUREMENT", "TRUED", "STOCK", "TRUED/STOCK", "TARGET", "RESULT"], rows)
}

fn loss_table(report: &loss::LossReport) -> String {
    let seconds = |value_s: Option<f64>| {
        value_s.map_or_else(|| "not yet".to_owned(), |value_s| format!("{value_s:.1} s"))
    };
    let per_repair = |ms: Option<f64>| {
        format_decimal(report.per_attempt.and(ms).map(|ms| ms / ratio(report.attempts, 1)))
    };
    let total = |ms: Option<f64>| format_decimal(ms.map(|ms| ms / 1e3));
    let goals: Vec<_> = report
        .attempts_by_goal
        .iter()
        .map(|(goal, done)| format!("{goal} {}", format_number(*done)))
        .collect();
    let breakers: Vec<_> = report.breakers.iter().map(String::as_str).collect();
    let summary = [
        ("time from outage to detection", seconds(report.waited_s)),
        ("time from detection to first repair", seconds(report.first_repair_s)),
        ("time until all findings are in the backlog", seconds(report.backlog_s)),
        ("time until all are repaired or back online", seconds(report.done_s)),
        ("repairs completed", format_number(report.attempts)),
        ("repairs per second", format!("{:.0}", report.attempts_per_s)),
        (
            "log bytes per repair",
            format_decimal(report.per_attempt.and_then(|entry| entry.log_bytes)),
        ),
        (
            "transactions per repair",
            format_decimal(report.per_attempt.and_then(|entry| entry.transactions)),
        ),
        (
            "statements per repair",
            format_decimal(report.per_attempt.and_then(|entry| entry.statements)),
        ),
        ("CPU ms per repair: controller", per_repair(Some(report.cpu_by_process.controller))),
        ("CPU ms per repair: worker", per_repair(Some(report.cpu_by_process.worker))),
        ("CPU ms per repair: database", per_repair(report.cpu_by_process.database)),
        (
            "total CPU s: controller, worker",
            total(Some(report.cpu_by_process.controller + report.cpu_by_process.worker)),
        ),
        ("total CPU s: database", total(report.cpu_by_process.database)),
        ("total log MB", format_decimal(report.total.log_bytes.map(|bytes| bytes / 1e6))),
        (
            "peak memory of all three components",
            size(i64::try_from(report.memory_bytes).unwrap_or(i64::MAX)),
        ),
        ("attempts per goal", if goals.is_empty() { "none".to_owned() } else { goals.join(", ") }),
        ("wasted attempts", format_number(report.unsuccessful)),
        (
            "tripped circuit breakers",
            if breakers.is_empty() { "none".to_owned() } else { breakers.join(", ") },
        ),
    ];
    let rows = report.evaluations.iter().map(|evaluation| {
        let counts =
            [evaluation.findings, evaluation.opened, evaluation.closed, evaluation.changed]
                .map(format_number);
        let error = evaluation.error.as_deref().unwrap_or("-").to_owned();
        let started = [format!("{:.1}", evaluation.after_s), evaluation.duration_ms.to_string()];
        started.into_iter().chain(counts).chain([error]).collect()
    });
    let summary = summary.map(|(name, value)| vec![name.to_owned(), value]);
    let columns = [
        "EVALUATION AFTER S",
        "DURATION MS",
        "FINDINGS",
        "OPENED",
        "CLOSED",
        "CHANGED",
        "EVALUATION ERROR",
    ];
    let evaluations = table(&columns, rows);
    format!("{}\n\n{evaluations}", table(&["LOSS AND RECOVERY", ""], summary))
}
