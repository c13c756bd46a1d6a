//! `trued fileserver evacuate`, `lost`, `accept-empty`, `ok-to-stop`, and waiting for a quiesced one.
//!
//! Watching prints a line whenever something changed, and each thing in the way once. It ends with
//! 0 only when nothing is left and the agents say that nothing runs, with 6 when the time is over.

use super::args::{AcceptEmpty, Evacuate as Ask, Global, Lost, OkToStop, Output, Quiesce};
use super::client::Client;
use super::confirm::confirmed;
use super::copied::command;
use super::failure::{Exit, Failure};
use super::output::{self, band, counted, moment, number, size};
use crate::clock;
use crate::config::value;
use crate::http::shapes::{
    AskToStop, Changed, Confirmed, DrainList, DrainRow, Evacuate, FileserverShown, MayStop, Named, SetIntent,
};
use crate::model::Millis;
use crate::model::fleet::{Health, Intent};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::slice;
use std::time::Duration;
use tokio::time::Instant;

/// Time between two looks.
const LOOK: Duration = Duration::from_secs(1);

/// `trued fileserver evacuate`
///
/// # Errors
/// When nobody answers, or the answer is no.
pub async fn evacuate(global: &Global, ask: Ask) -> anyhow::Result<Exit> {
    let client = Client::new(global)?;
    let (reason, dry_run) = (ask.change.reason, ask.change.dry_run);
    let body = Evacuate { fileservers: ask.names.clone(), reason, dry_run };
    let changed: Changed = client.post(&["drains"], &body).await?;
    if dry_run {
        output::answer(global.output, &changed, || changed.message.clone())?;
        return Ok(Exit::Done);
    }
    let whole = |words: &str| command(global, words);
    if !ask.watch {
        output::answer(global.output, &changed, || begun(&changed.message, &ask.names, &whole))?;
        return Ok(Exit::Done);
    }
    eprintln!("{}\n{}", changed.message, pace(&whole));
    watch(global, &client, &ask.names, until(ask.timeout.as_deref())?).await
}

/// What was answered, how to see how far it is, and the way back. `whole` makes a command of its words.
fn begun(message: &str, names: &[String], whole: &dyn Fn(&str) -> String) -> String {
    let watch = whole(&format!("fileserver evacuate {} --watch", names.join(" ")));
    let mut text = format!("{message}\n{}\n`{watch}` shows how far it is", pace(whole));
    for name in names {
        let _ = write!(text, "\n`{}` takes it back", whole(&format!("fileserver serve {name}")));
    }
    text
}

/// Why nothing may move for minutes.
fn pace(whole: &dyn Fn(&str) -> String) -> String {
    format!("each step waits for the goals' next evaluation: `{}` asks at once", whole("goal evaluate"))
}

pub(super) fn until(timeout: Option<&str>) -> anyhow::Result<Option<Instant>> {
    let Some(text) = timeout else { return Ok(None) };
    let wait = value::duration(text).map_err(Failure::usage)?;
    Ok(Some(Instant::now() + Duration::from_millis(u64::try_from(wait).unwrap_or_default())))
}

async fn watch(
    global: &Global,
    client: &Client,
    names: &[String],
    until: Option<Instant>,
) -> anyhow::Result<Exit> {
    let (mut told, mut said) = (BTreeSet::new(), String::new());
    let mut open: BTreeSet<String> = BTreeSet::new();
    for name in names {
        let list: DrainList = client.get(&["drains"], &[("fileservers", name.clone())]).await?;
        open.extend(first_open(name, &list)?);
    }
    loop {
        let list: DrainList = client.get(&["drains"], &[("fileservers", names.join(","))]).await?;
        open = still_open(&open, &list)?;
        tell(global, &list, &mut said, &mut told)?;
        if list.drains.iter().all(|one| one.done) {
            return Ok(Exit::Done);
        }
        if until.is_some_and(|until| Instant::now() >= until) {
            eprintln!("still being emptied; it goes on");
            return Ok(Exit::TimedOut);
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// Those that are not empty yet. One that was not and is no longer being emptied never will be: whoever waits for it may
/// turn it off next.
fn still_open(before: &BTreeSet<String>, list: &DrainList) -> Result<BTreeSet<String>, Failure> {
    let all: BTreeSet<&String> = list.drains.iter().map(|one| &one.name).collect();
    let ended: Vec<&str> = before.iter().filter(|name| !all.contains(name)).map(String::as_str).collect();
    if !ended.is_empty() {
        let (names, verb) = (ended.join(", "), if ended.len() == 1 { "is" } else { "are" });
        let message = format!("{names} {verb} not being emptied any more: somebody ended it");
        return Err(Failure::new(Exit::Failed, message));
    }
    if all.is_empty() {
        return Err(Failure::new(Exit::Failed, "nothing is being emptied any more: somebody ended it"));
    }
    Ok(list.drains.iter().filter(|one| !one.done).map(|one| one.name.clone()).collect())
}

/// The same for the first look at one. Ended since it was asked for, it is in no list; and it may be called by its number.
fn first_open(name: &str, list: &DrainList) -> Result<BTreeSet<String>, Failure> {
    let ended = list.drains.is_empty().then(|| name.to_owned());
    still_open(&ended.into_iter().collect(), list)
}

/// Prints what changed since the last time.
fn tell(
    global: &Global,
    list: &DrainList,
    said: &mut String,
    told: &mut BTreeSet<(String, String, String)>,
) -> anyhow::Result<()> {
    if global.output != Output::Table {
        let line = serde_json::to_string(list)?;
        if line != *said {
            output::line(&line);
            *said = line;
        }
        return Ok(());
    }
    let now = clock::now();
    let lines = list.drains.iter().map(|one| line(one, now)).collect::<Vec<_>>().join("\n");
    let counts =
        list.drains.iter().map(|one| format!("{}{}{}{}", one.name, one.left, one.processes, one.done));
    let counts = counts.collect::<String>();
    if counts != *said {
        output::line(&lines);
        *said = counts;
    }
    for (drain, blocker) in list.drains.iter().flat_map(|one| one.blockers.iter().map(move |it| (one, it))) {
        if told.insert((drain.name.clone(), blocker.subject.clone(), blocker.why.clone())) {
            output::line(&format!("{}  in the way: {}: {}", drain.name, blocker.subject, blocker.why));
        }
    }
    Ok(())
}

/// `fs-07  61 %  120 of 308 copies left (2.1 GiB), 41/min, ~40m00s (25m00s to 1h40m)`
fn line(one: &DrainRow, now: Millis) -> String {
    if one.done {
        return format!("{}  empty, nothing runs there", one.name);
    }
    if one.left == 0 {
        let plural = if one.processes == 1 { "" } else { "es" };
        let what = if one.processes > 0 {
            format!("{} process{plural}", one.processes)
        } else {
            "its agent is asked".to_owned()
        };
        return format!("{}  evacuating ({what})", one.name);
    }
    let gone = (one.replicas - one.left).max(0);
    let took = (now - one.since).max(1_000);
    let ahead = one.seconds_left.map_or_else(String::new, |likely| {
        format!(", {}", band(likely, one.least_seconds_left, one.most_seconds_left))
    });
    let binds = one.binds.as_ref().map_or_else(String::new, |limit| format!("; {limit} binds"));
    format!(
        "{}  {} %  {} of {} copies left ({}), {}/min{ahead}{binds}",
        one.name,
        gone * 100 / one.replicas.max(1),
        number(one.left),
        number(one.replicas),
        size(one.bytes),
        gone.saturating_mul(60_000) / took,
    )
}

/// `trued fileserver quiesce`
///
/// # Errors
/// When nobody answers, or the answer is no.
pub async fn quiesce(global: &Global, ask: Quiesce) -> anyhow::Result<Exit> {
    let client = Client::new(global)?;
    let dry_run = ask.change.dry_run;
    let body = SetIntent { intent: Intent::Quiesce, reason: ask.change.reason, dry_run };
    let changed: Changed = client.put(&["fileservers", &ask.name, "intent"], &body).await?;
    output::answer(global.output, &changed, || changed.message.clone())?;
    if dry_run || !ask.wait {
        return Ok(Exit::Done);
    }
    let until = until(ask.timeout.as_deref())?;
    let mut first = None;
    loop {
        let one: FileserverShown = client.get(&["fileservers", &ask.name], &[]).await?;
        still_quiet(&one.row.name, one.row.intent)?;
        // A status from before says nothing: a read may have begun after it.
        let begun = *first.get_or_insert(one.seen_at);
        let news = one.seen_at > begun && one.row.health == Health::Online;
        if news && one.long_reads == 0 {
            eprintln!("{}: no long read is left", one.row.name);
            return Ok(Exit::Done);
        }
        if until.is_some_and(|until| Instant::now() >= until) {
            eprintln!("{}: {} long reads go on, {}", one.row.name, one.long_reads, one.row.health);
            return Ok(Exit::TimedOut);
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// One that serves again is given new reads: that none is left at a moment does not make it safe to reboot.
fn still_quiet(name: &str, intent: Intent) -> Result<(), Failure> {
    if intent != Intent::Serve {
        return Ok(());
    }
    Err(Failure::new(Exit::Failed, format!("{name} is not quiesced any more: somebody let it serve again")))
}

/// `trued fileserver lost`
///
/// # Errors
/// When it was not confirmed, nobody answers, or the answer is no.
pub async fn lost(global: &Global, ask: Lost) -> anyhow::Result<Exit> {
    let dry_run = ask.change.dry_run;
    let what = "it will never be asked again, and its replicas are forgotten as others suffice";
    confirmed(&ask.name, what, ask.yes || dry_run)?;
    let client = Client::new(global)?;
    let body = Confirmed { reason: ask.change.reason, dry_run };
    let changed: Changed = client.post(&["fileservers", &ask.name, "lost"], &body).await?;
    output::answer(global.output, &changed, || changed.message.clone())?;
    if !ask.watch || dry_run {
        return Ok(Exit::Done);
    }
    watch(global, &client, slice::from_ref(&ask.name), until(ask.timeout.as_deref())?).await
}

/// `trued fileserver accept-empty`
///
/// # Errors
/// As [`lost`].
pub async fn accept_empty(global: &Global, ask: AcceptEmpty) -> anyhow::Result<Exit> {
    let dry_run = ask.change.dry_run;
    let what = "what it held is given up, and every copy is made anew on its new root";
    confirmed(&ask.name, what, ask.yes || dry_run)?;
    let body = Confirmed { reason: ask.change.reason, dry_run };
    let changed: Changed =
        Client::new(global)?.post(&["fileservers", &ask.name, "accept-empty"], &body).await?;
    output::answer(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

/// `trued fileserver ok-to-stop`
///
/// # Errors
/// When nobody answers.
pub async fn ok_to_stop(global: &Global, ask: OkToStop) -> anyhow::Result<Exit> {
    let client = Client::new(global)?;
    if ask.release {
        let changed: Changed = client.post(&["stops", "release"], &Named { fileservers: ask.names }).await?;
        output::answer(global.output, &changed, || changed.message.clone())?;
        return Ok(Exit::Done);
    }
    let keep = value::duration(&ask.keep).map_err(Failure::usage)?;
    let body = AskToStop {
        fileservers: ask.names.clone(),
        keep_ms: keep,
        reason: ask.change.reason,
        dry_run: ask.change.dry_run,
    };
    let answer: MayStop = client.post(&["stops"], &body).await?;
    output::answer(global.output, &answer, || verdict(&ask.names, &answer))?;
    Ok(if answer.ok { Exit::Done } else { Exit::Unsafe })
}

fn verdict(names: &[String], answer: &MayStop) -> String {
    let mut text = format!(
        "{} to stop {}: of {} there, {} would fall below quorum, {} with any one more",
        if answer.ok { "yes, ok" } else { "not ok" },
        names.join(", "),
        counted(answer.repositories.unsigned_abs(), "repository"),
        number(answer.below),
        number(answer.one_more),
    );
    if !answer.stopped_by_others.is_empty() {
        let _ = write!(text, " (others may stop {} meanwhile)", answer.stopped_by_others.join(", "));
    }
    if let Some(until) = answer.until {
        let _ = write!(text, "; kept for you until {}", moment(until, clock::now()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::args::Log;
    use super::*;
    use axum::extract::Query;
    use axum::{Json, Router, routing};
    use std::collections::BTreeMap;

    fn drain() -> DrainRow {
        DrainRow {
            name: "fs-07".into(),
            since: 0,
            replicas: 308,
            left: 120,
            seconds_left: Some(153),
            least_seconds_left: Some(96),
            most_seconds_left: Some(383),
            binds: None,
            bytes: 3 << 30,
            processes: 0,
            lost: false,
            moved_at: 0,
            done: false,
            blockers: Vec::new(),
        }
    }

    #[test]
    fn what_begins_is_told_with_how_to_watch_it_and_the_way_back() {
        let names = ["fs-1".to_owned(), "fs-2".to_owned()];
        let said = begun("they are being emptied", &names, &|words| format!("trued {words}"));
        insta::assert_snapshot!(said, @r"
        they are being emptied
        each step waits for the goals' next evaluation: `trued goal evaluate` asks at once
        `trued fileserver evacuate fs-1 fs-2 --watch` shows how far it is
        `trued fileserver serve fs-1` takes it back
        `trued fileserver serve fs-2` takes it back
        ");
    }

    #[test]
    fn a_line_says_how_far_how_fast_and_how_long() {
        let minute = 60_000;
        assert_eq!(
            line(&drain(), 4 * minute),
            "fs-07  61 %  120 of 308 copies left (3.0 GiB), 47/min, ~2m33s (1m36s to 6m23s)"
        );
        assert_eq!(
            line(&DrainRow { left: 308, seconds_left: None, ..drain() }, minute),
            "fs-07  0 %  308 of 308 copies left (3.0 GiB), 0/min"
        );
        let bound = line(&DrainRow { binds: Some("per_rack on a".into()), ..drain() }, minute);
        assert!(bound.ends_with("6m23s); per_rack on a binds"), "{bound}");
    }

    #[test]
    fn one_that_is_no_longer_being_emptied_is_not_taken_for_empty_because_the_others_are() {
        let one = |name: &str, done| DrainRow { name: name.into(), done, ..drain() };
        let list = |drains| DrainList { drains };
        let open = still_open(&BTreeSet::new(), &list(vec![one("a", false), one("b", false)])).unwrap();
        let ended = still_open(&open, &list(vec![one("a", true)])).unwrap_err();
        assert_eq!(ended.message, "b is not being emptied any more: somebody ended it");
        let open = still_open(&open, &list(vec![one("a", false), one("b", true)])).unwrap();
        let open = still_open(&open, &list(vec![one("a", true)])).unwrap();
        assert!(open.is_empty(), "one that was empty may have been retired since");
        assert!(still_open(&open, &list(Vec::new())).is_err());
    }

    #[tokio::test]
    async fn one_that_was_ended_before_the_first_look_is_not_taken_for_empty_either() {
        let drains = |Query(asked): Query<BTreeMap<String, String>>| async move {
            let mut drains = vec![DrainRow { name: "fs-1".into(), done: true, ..drain() }];
            drains.retain(|one| asked["fileservers"].split(',').any(|name| name == one.name || name == "1"));
            Json(DrainList { drains })
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let global = Global {
            url: Some(format!("http://{}", listener.local_addr().unwrap())),
            token_file: None,
            data: ".".into(),
            output: Output::Table,
            log_format: Log::Text,
            config: None,
        };
        let routes = Router::new().route("/api/v1/drains", routing::get(drains));
        let mut server = tokio::task::JoinSet::new();
        server.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        let client = Client::new(&global).unwrap();
        let names = ["1", "fs-2"].map(ToOwned::to_owned);
        let ended = watch(&global, &client, &names, None).await.unwrap_err();
        assert_eq!(ended.to_string(), "fs-2 is not being emptied any more: somebody ended it");
        assert_eq!(watch(&global, &client, &names[..1], None).await.unwrap(), Exit::Done);
    }

    #[test]
    fn one_that_serves_again_is_not_waited_for_and_not_called_safe_to_reboot() {
        assert!(still_quiet("fs-1", Intent::Quiesce).is_ok());
        assert_eq!(still_quiet("fs-1", Intent::Serve).unwrap_err().exit, Exit::Failed);
    }

    #[test]
    fn an_empty_one_is_evacuating_until_nothing_runs() {
        let empty = DrainRow { left: 0, processes: 1, ..drain() };
        assert_eq!(line(&empty, 0), "fs-07  evacuating (1 process)");
        assert_eq!(
            line(&DrainRow { processes: 0, ..empty.clone() }, 0),
            "fs-07  evacuating (its agent is asked)"
        );
        assert_eq!(line(&DrainRow { done: true, ..empty }, 0), "fs-07  empty, nothing runs there");
    }
}
