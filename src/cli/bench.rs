//! `trued bench`: fleets made for measuring, and what things cost over them, as tables with ratios.

use super::args::{BenchCommand, BenchVerb, Global, Loss, Named, SampleFleet};
use super::failure::{Exit, Failure};
use super::output::{self, number, size, table};
use super::{migrate, settings};
use crate::bench::agents::Manner;
use crate::bench::meter::ratio;
use crate::bench::{answers, attempts, claims, dispatch, goals, growth, loss, merge, push_cost};
use crate::config::value;
use crate::database::sample::{self, Sample};
use crate::database::scratch::Scratch;
use crate::database::{Database, fileservers};
use serde_json::json;
use std::time::{Duration, Instant};

/// Runs it.
///
/// # Errors
/// When the database cannot be opened, or holds something else than what is measured.
pub async fn run(global: &Global, ask: BenchCommand) -> anyhow::Result<Exit> {
    match ask.verb {
        BenchVerb::Fleet(fleet) => make(global, &fleet).await?,
        BenchVerb::Goals { files, rounds, only, database } => {
            let db = open(global, &database).await?;
            let mut chosen = goals::chosen(&db, &files)?;
            chosen.retain(|goal| goal.name.contains(&only));
            let costs = goals::measure(&db, rounds, &chosen).await?;
            output::answer(global.output, &costs, || of_goals(&costs))?;
        }
        BenchVerb::Growth { repositories, rounds, keep, database } => {
            let sizes = grow(global, repositories, rounds, keep, &database).await?;
            let grown = growth::over(&sizes);
            output::answer(global.output, &json!({ "growth": grown, "sizes": sizes }), || {
                of_growth(&sizes, &grown)
            })?;
        }
        BenchVerb::Merge { rows, database } => {
            let scratch = beside(global, &database).await?;
            let costs = merge::measure(scratch.database(), rows).await?;
            output::answer(global.output, &json!({ "merges": costs }), || of_merges(&costs))?;
        }
        BenchVerb::Dispatch { open, due, rounds, database } => {
            let mut costs = Vec::new();
            for open in open {
                let scratch = beside(global, &database).await?;
                costs.push(dispatch::measure(&scratch, open, due, rounds.into()).await?);
            }
            output::answer(global.output, &json!({ "dispatch": costs }), || of_rounds(&costs))?;
        }
        BenchVerb::Attempts { open, length, concurrency, redis, database } => {
            let (mut costs, length) = (Vec::new(), time(&length)?);
            for open in open {
                let scratch = beside(global, &database).await?;
                let ask = attempts::Ask { open, length, concurrency, redis: redis.clone() };
                costs.push(attempts::measure(scratch.database(), &ask).await?);
            }
            output::answer(global.output, &json!({ "attempts": costs }), || of_attempts(&costs))?;
        }
        BenchVerb::Claims { open, ended, turns, database } => {
            let scratch = beside(global, &database).await?;
            let costs = claims::measure(&scratch, open, ended, turns).await?;
            output::answer(global.output, &json!({ "claims": costs }), || of_claims(&costs))?;
        }
        BenchVerb::Answers { open, rounds, database } => {
            let scratch = beside(global, &database).await?;
            let program = std::env::current_exe()?;
            let costs = answers::measure(&scratch, open, rounds, &program).await?;
            output::answer(global.output, &costs, || of_answers(&costs))?;
        }
        BenchVerb::PushCost { repositories, turns, adds, database } => {
            let adds = value::size(&adds).map_err(Failure::usage)?;
            let scratch = beside(global, &database).await?;
            let costs = push_cost::measure(&scratch, repositories, turns, adds).await?;
            output::answer(global.output, &json!({ "pushes": costs }), || of_pushes(&costs))?;
        }
        BenchVerb::Agents(ask) => {
            let db = open(global, &ask.database).await?;
            let story = loss::run(&db, &lost(&ask)?, |line| eprintln!("{line}")).await?;
            output::answer(global.output, &story, || of_loss(&story))?;
        }
    }
    Ok(Exit::Done)
}

fn time(text: &str) -> anyhow::Result<Duration> {
    let millis = value::duration(text).map_err(Failure::usage)?;
    Ok(Duration::from_millis(millis.unsigned_abs()))
}

fn lost(ask: &Loss) -> anyhow::Result<loss::Loss> {
    let manner = Manner {
        latency: time(&ask.latency)?,
        bandwidth: value::size(&ask.bandwidth).map_err(Failure::usage)?,
        failures: ask.failures.unsigned_abs(),
    };
    Ok(loss::Loss {
        fileservers: ask.lose,
        racks: ask.lose_racks,
        back_after: ask.back_after.as_deref().map(time).transpose()?,
        grace: time(&ask.grace)?,
        schedule: ask.schedule.as_deref().map(value::schedule).transpose().map_err(Failure::usage)?,
        concurrency: ask.concurrency,
        manner,
        lifted: ask.lifted,
        upkeep: !ask.no_upkeep,
        within: time(&ask.within)?,
    })
}

async fn open(global: &Global, named: &Named) -> anyhow::Result<Database> {
    let url = settings::database_url(global, named.database_url.as_deref())?;
    Ok(migrate::open_current(&url).await?.0)
}

/// A database of its own on the engine that is named, gone afterwards.
async fn beside(global: &Global, named: &Named) -> anyhow::Result<Scratch> {
    let url = settings::database_url(global, named.database_url.as_deref())?;
    Ok(if url.starts_with("sqlite:") { Scratch::sqlite().await? } else { Scratch::postgres(&url).await? })
}

/// One fleet after the other, since few disks have room for all: each in a database of its own, and the largest, if it is
/// kept, in the one that is named.
async fn grow(
    global: &Global,
    mut repositories: Vec<i64>,
    rounds: u32,
    keep: bool,
    named: &Named,
) -> anyhow::Result<Vec<growth::Size>> {
    repositories.sort_unstable();
    let kept = match repositories.pop_if(|_| keep) {
        Some(largest) => Some((largest, place(global, named, largest).await?)),
        None => None,
    };
    let say = |made| eprintln!("{} repositories", number(made));
    let mut sizes = Vec::new();
    for repositories in repositories {
        let scratch = beside(global, named).await?;
        growth::make(scratch.database(), repositories, say).await?;
        sizes.push(growth::measure(scratch.database(), repositories, rounds).await?);
        scratch.close().await;
    }
    if let Some((repositories, db)) = kept {
        if sample::untouched(&db).await?.is_none() {
            growth::make(&db, repositories, say).await?;
        }
        sizes.push(growth::measure(&db, repositories, rounds).await?);
        db.close().await;
    }
    Ok(sizes)
}

/// The database that is named, with its tables and without a fleet, or with just this one: said before the others are
/// measured.
async fn place(global: &Global, named: &Named, repositories: i64) -> anyhow::Result<Database> {
    let db = migrate::open(&settings::database_url(global, named.database_url.as_deref())?).await?;
    db.migrate().await?;
    if !fileservers::all(&db).await?.is_empty() && sample::untouched(&db).await? != Some(repositories) {
        return Err(Failure::usage("the database holds a fleet already")
            .hint("name an empty one, or leave --keep away")
            .into());
    }
    Ok(db)
}

async fn make(global: &Global, ask: &SampleFleet) -> anyhow::Result<()> {
    if ask.wanted > ask.racks || ask.racks > ask.fileservers {
        let message = format!(
            "{} copies need as many racks, and a rack a fileserver: {} racks and {} fileservers were asked for",
            ask.wanted, ask.racks, ask.fileservers
        );
        return Err(Failure::usage(message)
            .hint("raise --racks and --fileservers, or lower --wanted")
            .into());
    }
    let db = migrate::open(&settings::database_url(global, ask.database.database_url.as_deref())?).await?;
    db.migrate().await?;
    let sample = Sample {
        repositories: ask.repositories,
        fileservers: ask.fileservers,
        racks: ask.racks,
        wanted: ask.wanted,
        stale: ask.stale,
        seed: ask.seed,
    };
    let began = Instant::now();
    sample
        .make(&db, |made| eprintln!("{} repositories after {} s", number(made), began.elapsed().as_secs()))
        .await?;
    db.close().await;
    let seconds = began.elapsed().as_secs_f64();
    let made = json!({ "repositories": ask.repositories, "replicas": ask.repositories * ask.wanted, "seconds": seconds });
    output::answer(global.output, &made, || {
        let copies = number(ask.repositories * ask.wanted);
        format!("made {} repositories with {copies} copies in {seconds:.0} s", number(ask.repositories))
    })
}

fn of_goals(costs: &goals::Costs) -> String {
    let all = costs.goals.iter().chain([&costs.suspects, &costs.total]);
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
    table(&["GOAL", "MEDIAN MS", "CPU MS", "ROWS", "OF ALL"], rows)
}

fn of_growth(sizes: &[growth::Size], grown: &[growth::Growth]) -> String {
    let sizes = sizes.iter().map(|size| number(size.repositories));
    let columns: Vec<_> =
        ["MS WITH".to_owned()].into_iter().chain(sizes).chain(["SLOPE".to_owned()]).collect();
    let columns: Vec<_> = columns.iter().map(String::as_str).collect();
    let rows = grown.iter().map(|one| {
        let times = one.ms.iter().map(|time| format!("{time:.1}"));
        [one.name.clone()].into_iter().chain(times).chain([each(one.slope)]).collect()
    });
    table(&columns, rows)
}

fn of_merges(costs: &[merge::Cost]) -> String {
    let whole = |cost: &merge::Cost| cost.collecting_ms + cost.merging_ms;
    let first = costs.first().map_or(1.0, whole);
    let rows = costs.iter().map(|cost| {
        vec![
            cost.name.to_owned(),
            number(cost.rows),
            format!("{:.2}", cost.collecting_ms / 1e3),
            format!("{:.2}", cost.merging_ms / 1e3),
            format!("{:.2}", whole(cost) / first),
            size(cost.bytes),
            number(cost.written),
            format!("{:.2}", cost.slower),
        ]
    });
    let columns =
        ["INTO", "ROWS", "COLLECTING S", "MERGING S", "OF THE FIRST", "LOG", "WRITTEN", "LAST/FIRST TENTH"];
    table(&columns, rows)
}

fn of_rounds(costs: &[dispatch::Cost]) -> String {
    let least = costs.first().map_or(1.0, |cost| cost.median_ms);
    let rows = costs.iter().map(|cost| {
        let times = [cost.median_ms, cost.p99_ms, cost.first_ms].map(|time| format!("{time:.1}"));
        let ratio = format!("{:.2}", cost.median_ms / least);
        let started = [cost.started, cost.memory_bytes].map(|n| i64::try_from(n).unwrap_or(i64::MAX));
        let counts = [number(cost.open), number(cost.due)].into_iter();
        counts.chain(times).chain([ratio, number(started[0]), size(started[1])]).collect()
    });
    let columns =
        ["OPEN", "DUE", "MEDIAN MS", "99TH MS", "FIRST MS", "OF THE FIRST", "STARTED", "MORE MEMORY"];
    table(&columns, rows)
}

/// Two digits, or a dash for what nobody counts.
fn each(number: Option<f64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| format!("{number:.2}"))
}

fn of_attempts(costs: &[attempts::Cost]) -> String {
    let first = costs.first().map_or(1.0, |cost| cost.per_second);
    let rows = costs.iter().map(|cost| {
        let all = &cost.each;
        let counted = [
            all.transactions,
            all.statements,
            all.log_bytes,
            cost.redis_commands,
            Some(all.cpu_ms),
            all.database_cpu_ms,
        ];
        let rates = [format!("{:.0}", cost.per_second), format!("{:.2}", cost.per_second / first)];
        [number(cost.open), number(cost.attempts)].into_iter().chain(rates).chain(counted.map(each)).collect()
    });
    let columns = [
        "OPEN",
        "ATTEMPTS",
        "A SECOND",
        "OF THE FIRST",
        "TRANSACTIONS EACH",
        "STATEMENTS",
        "LOG BYTES",
        "REDIS",
        "CPU MS",
        "DATABASE CPU MS",
    ];
    table(&columns, rows)
}

fn of_claims(costs: &[claims::Cost]) -> String {
    let first = costs.first().map_or(1.0, |cost| cost.claim_ms);
    let rows = costs.iter().map(|cost| {
        let times = [cost.claim_ms, cost.claim_ms / first, cost.end_ms].map(|time| format!("{time:.2}"));
        [number(cost.open), number(cost.ended)].into_iter().chain(times).collect()
    });
    table(&["OPEN", "ENDED", "CLAIM OF 16 MS", "OF THE FIRST", "ENDING ONE MS"], rows)
}

fn of_answers(costs: &answers::Costs) -> String {
    let row = |cost: &answers::Cost| -> Vec<String> {
        let times = [cost.median_ms, cost.slowest_ms].map(|time| format!("{time:.1}"));
        let answer = [cost.status.to_string(), number(cost.bytes)];
        [cost.path.clone()].into_iter().chain(times).chain(answer).collect()
    };
    let answers =
        table(&["GET", "MEDIAN MS", "SLOWEST MS", "STATUS", "BYTES"], costs.answers.iter().map(row));
    let columns = ["COMMAND", "MEDIAN MS", "SLOWEST MS", "EXIT CODE", "BYTES"];
    format!("{answers}\n\n{}", table(&columns, costs.commands.iter().map(row)))
}

fn of_pushes(costs: &[push_cost::Cost]) -> String {
    let least = costs.last().map_or(1.0, |cost| cost.push_ms);
    let rows = costs.iter().map(|cost| {
        let ratio = format!("{:.3}", cost.push_ms / least);
        vec![cost.name.to_owned(), format!("{:.2}", cost.push_ms), ratio, number(cost.bytes)]
    });
    table(&["PUSHES", "MS EACH", "RATIO", "LOG BYTES EACH"], rows)
}

fn of_loss(story: &loss::Story) -> String {
    let seconds =
        |time: Option<f64>| time.map_or_else(|| "not yet".to_owned(), |time| format!("{time:.1} s"));
    let part = |ms: Option<f64>| each(story.each.and(ms).map(|ms| ms / ratio(story.attempts, 1)));
    let whole = |ms: Option<f64>| each(ms.map(|ms| ms / 1e3));
    let goals: Vec<_> =
        story.of_goals.iter().map(|(goal, done)| format!("{goal} {}", number(*done))).collect();
    let brakes: Vec<_> = story.brakes.iter().map(String::as_str).collect();
    let facts = [
        ("from the silence to the evaluation that found it", seconds(story.waited_s)),
        ("from there to the first repair", seconds(story.first_repair_s)),
        ("to all findings in the backlog", seconds(story.backlog_s)),
        ("to the end: all repaired, or there again", seconds(story.done_s)),
        ("repairs done", number(story.attempts)),
        ("a second", format!("{:.0}", story.attempts_per_s)),
        ("log bytes each", each(story.each.and_then(|one| one.log_bytes))),
        ("transactions each", each(story.each.and_then(|one| one.transactions))),
        ("statements each", each(story.each.and_then(|one| one.statements))),
        ("CPU ms each: controller", part(Some(story.parts.controller))),
        ("CPU ms each: worker", part(Some(story.parts.worker))),
        ("CPU ms each: database", part(story.parts.database)),
        ("CPU s of all: controller, worker", whole(Some(story.parts.controller + story.parts.worker))),
        ("CPU s of all: database", whole(story.parts.database)),
        ("log MB of all", each(story.whole.log_bytes.map(|bytes| bytes / 1e6))),
        ("most memory, of all three parts", size(i64::try_from(story.memory_bytes).unwrap_or(i64::MAX))),
        ("attempts of each goal", if goals.is_empty() { "none".to_owned() } else { goals.join(", ") }),
        ("attempts in vain", number(story.in_vain)),
        ("brakes that held", if brakes.is_empty() { "none".to_owned() } else { brakes.join(", ") }),
    ];
    let rows = story.evaluations.iter().map(|look| {
        let counts = [look.findings, look.opened, look.closed, look.changed].map(number);
        let error = look.error.as_deref().unwrap_or("-").to_owned();
        let began = [format!("{:.1}", look.after_s), look.took_ms.to_string()];
        began.into_iter().chain(counts).chain([error]).collect()
    });
    let facts = facts.map(|(name, value)| vec![name.to_owned(), value]);
    let columns =
        ["EVALUATION AFTER S", "TOOK MS", "FINDINGS", "OPENED", "CLOSED", "CHANGED", "DID NOT FINISH"];
    let looks = table(&columns, rows);
    format!("{}\n\n{looks}", table(&["FROM A LOSS TO ITS END", ""], facts))
}
