//! `trued fileserver evacuate`, `quiesce`, `lost`, `accept-empty` and `ok-to-stop`.
//!
//! `--watch` prints a line on each change and reports each blocker once. It exits with 0 only when
//! no replicas remain and the agents report no running processes, and with 6 on timeout.

use super::args::{
    AcceptEmptyArgs, EvacuateArgs, GlobalArgs, LostArgs, OkToStopArgs, OutputFormat, QuiesceArgs,
};
use super::client::ApiClient;
use super::command_hint::command;
use super::confirm::confirm_by_name;
use super::failure::{CliError, Exit};
use super::output::{self, counted, format_deadline, format_estimate, format_number, size};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::slice;
use std::time::Duration;
use tokio::time::Instant;
use trued_api_types::{
    ChangeRequest, ChangeResponse, DrainDetails, DrainList, EvacuateRequest, FileserverDetails,
    MaintenanceLeaseRequest, MaintenanceLeaseResponse, ReleaseLeaseRequest, SetIntentRequest,
};
use trued_config::value;
use trued_model::Timestamp;
use trued_model::fleet::{Health, Intent};
use trued_runtime::clock;

/// Interval between status requests.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `trued fileserver evacuate`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn evacuate(global: &GlobalArgs, args: EvacuateArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let (reason, dry_run) = (args.change.reason, args.change.dry_run);
    let body = EvacuateRequest { fileservers: args.names.clone(), reason, dry_run };
    let changed: ChangeResponse = client.post(&["drains"], &body).await?;
    if dry_run {
        output::print_value(global.output, &changed, || changed.message.clone())?;
        return Ok(Exit::Done);
    }
    let format_command = |arguments: &str| command(global, arguments);
    if !args.watch {
        output::print_value(global.output, &changed, || {
            started_message(&changed.message, &args.names, &format_command)
        })?;
        return Ok(Exit::Done);
    }
    eprintln!("{}\n{}", changed.message, schedule_hint(&format_command));
    watch(global, &client, &args.names, parse_deadline(args.timeout.as_deref())?).await
}

/// Formats the API's message with hints on watching and cancelling the evacuation. `format_command`
/// builds a full command line.
fn started_message(
    message: &str,
    names: &[String],
    format_command: &dyn Fn(&str) -> String,
) -> String {
    let watch = format_command(&format!("fileserver evacuate {} --watch", names.join(" ")));
    let mut text =
        format!("{message}\n{}\n`{watch}` shows its progress", schedule_hint(format_command));
    for name in names {
        let _ = write!(
            text,
            "\n`{}` cancels the evacuation",
            format_command(&format!("fileserver serve {name}"))
        );
    }
    text
}

/// Explains why there may be no progress for several minutes.
fn schedule_hint(format_command: &dyn Fn(&str) -> String) -> String {
    format!(
        "each step waits for the next goal evaluation; `{}` runs one now",
        format_command("goal evaluate")
    )
}

/// Converts a `--timeout` value to a deadline that counts from now.
pub(super) fn parse_deadline(timeout: Option<&str>) -> anyhow::Result<Option<Instant>> {
    let Some(text) = timeout else { return Ok(None) };
    let wait = value::duration(text).map_err(CliError::usage)?;
    Ok(Some(Instant::now() + Duration::from_millis(u64::try_from(wait).unwrap_or_default())))
}

/// Prints progress until the fileservers are empty or the deadline passes.
async fn watch(
    global: &GlobalArgs,
    client: &ApiClient,
    names: &[String],
    deadline: Option<Instant>,
) -> anyhow::Result<Exit> {
    let (mut reported_blockers, mut last_output) = (BTreeSet::new(), String::new());
    let mut pending: BTreeSet<String> = BTreeSet::new();
    for name in names {
        let list: DrainList = client.get(&["drains"], &[("fileservers", name.clone())]).await?;
        pending.extend(initial_pending_drains(name, &list)?);
    }
    loop {
        let list: DrainList = client.get(&["drains"], &[("fileservers", names.join(","))]).await?;
        pending = pending_drains(&pending, &list)?;
        print_changes(global, &list, &mut last_output, &mut reported_blockers)?;
        if list.drains.iter().all(|row| row.done) {
            return Ok(Exit::Done);
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            eprintln!("timed out; the evacuation continues");
            return Ok(Exit::TimedOut);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the fileservers that are not empty yet. Fails if an unfinished evacuation was cancelled,
/// because the user may power off the fileserver after a successful exit.
fn pending_drains(
    before: &BTreeSet<String>,
    list: &DrainList,
) -> Result<BTreeSet<String>, CliError> {
    let all: BTreeSet<&String> = list.drains.iter().map(|row| &row.name).collect();
    let cancelled: Vec<&str> =
        before.iter().filter(|name| !all.contains(name)).map(String::as_str).collect();
    if !cancelled.is_empty() {
        let (names, verb) = (cancelled.join(", "), if cancelled.len() == 1 { "is" } else { "are" });
        let message =
            format!("{names} {verb} no longer being evacuated: the evacuation was cancelled");
        return Err(CliError::new(Exit::Failed, message));
    }
    if all.is_empty() {
        return Err(CliError::new(
            Exit::Failed,
            "no fileserver is being evacuated: the evacuation was cancelled",
        ));
    }
    Ok(list.drains.iter().filter(|row| !row.done).map(|row| row.name.clone()).collect())
}

/// Like [`pending_drains`], for the first poll of one fileserver. `name` may be an ID, and an empty
/// list means that the evacuation was already cancelled.
fn initial_pending_drains(name: &str, list: &DrainList) -> Result<BTreeSet<String>, CliError> {
    let cancelled = list.drains.is_empty().then(|| name.to_owned());
    pending_drains(&cancelled.into_iter().collect(), list)
}

/// Prints changes since the previous poll.
fn print_changes(
    global: &GlobalArgs,
    list: &DrainList,
    last_output: &mut String,
    reported_blockers: &mut BTreeSet<(String, String, String)>,
) -> anyhow::Result<()> {
    if global.output != OutputFormat::Table {
        let line = serde_json::to_string(list)?;
        if line != *last_output {
            output::line(&line);
            *last_output = line;
        }
        return Ok(());
    }
    let now = clock::now();
    let lines =
        list.drains.iter().map(|row| format_progress(row, now)).collect::<Vec<_>>().join("\n");
    let counts = list
        .drains
        .iter()
        .map(|row| format!("{}{}{}{}", row.name, row.left, row.processes, row.done));
    let counts = counts.collect::<String>();
    if counts != *last_output {
        output::line(&lines);
        *last_output = counts;
    }
    for (drain, blocker) in
        list.drains.iter().flat_map(|row| row.blockers.iter().map(move |blocker| (row, blocker)))
    {
        if reported_blockers.insert((
            drain.name.clone(),
            blocker.subject.clone(),
            blocker.reason.clone(),
        )) {
            output::line(&format!(
                "{}  blocked by {}: {}",
                drain.name, blocker.subject, blocker.reason
            ));
        }
    }
    Ok(())
}

/// Formats progress, such as `fs-07  61 %  120 of 308 replicas left (2.1 GiB), 41/min, ~40m00s
/// (25m00s to 1h40m)`.
pub(super) fn format_progress(row: &DrainDetails, now: Timestamp) -> String {
    if row.done {
        return format!("{}  empty, no running processes", row.name);
    }
    if row.left == 0 {
        let plural = if row.processes == 1 { "" } else { "es" };
        let description = if row.processes > 0 {
            format!("{} process{plural}", row.processes)
        } else {
            "waiting for agent status".to_owned()
        };
        return format!("{}  evacuating ({description})", row.name);
    }
    let moved = (row.replicas - row.left).max(0);
    let elapsed = (now - row.since).max(1_000);
    let eta = row.seconds_left.map_or_else(String::new, |likely| {
        format!(", {}", format_estimate(likely, row.min_seconds_left, row.max_seconds_left))
    });
    let bottleneck =
        row.bottleneck.as_ref().map_or_else(String::new, |limit| format!("; limited by {limit}"));
    format!(
        "{}  {} %  {} of {} replicas left ({}), {}/min{eta}{bottleneck}",
        row.name,
        moved * 100 / row.replicas.max(1),
        format_number(row.left),
        format_number(row.replicas),
        size(row.bytes),
        moved.saturating_mul(60_000) / elapsed,
    )
}

/// Runs `trued fileserver quiesce`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn quiesce(global: &GlobalArgs, args: QuiesceArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let dry_run = args.change.dry_run;
    let body = SetIntentRequest { intent: Intent::Quiesce, reason: args.change.reason, dry_run };
    let changed: ChangeResponse = client.put(&["fileservers", &args.name, "intent"], &body).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    if dry_run || !args.wait {
        return Ok(Exit::Done);
    }
    let deadline = parse_deadline(args.timeout.as_deref())?;
    let mut first = None;
    loop {
        let fileserver: FileserverDetails = client.get(&["fileservers", &args.name], &[]).await?;
        ensure_still_quiesced(&fileserver.row.name, fileserver.row.intent)?;
        // Ignore a status from before the change, since a read may have started after it.
        let first_seen_at = *first.get_or_insert(fileserver.seen_at);
        let is_fresh =
            fileserver.seen_at > first_seen_at && fileserver.row.health == Health::Online;
        if is_fresh && fileserver.long_reads == 0 {
            eprintln!("{}: no long-running reads remain", fileserver.row.name);
            return Ok(Exit::Done);
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            eprintln!(
                "{}: {} long-running reads remain, {}",
                fileserver.row.name, fileserver.long_reads, fileserver.row.health
            );
            return Ok(Exit::TimedOut);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Fails if the fileserver is serving again. It then receives new reads, so having none right now
/// does not make a reboot safe.
fn ensure_still_quiesced(name: &str, intent: Intent) -> Result<(), CliError> {
    if intent != Intent::Serve {
        return Ok(());
    }
    Err(CliError::new(
        Exit::Failed,
        format!("{name} is no longer quiesced: it was put back in service"),
    ))
}

/// Runs `trued fileserver lost`.
///
/// # Errors
/// Fails if the user does not confirm, or if the API is unreachable or rejects the request.
pub async fn lost(global: &GlobalArgs, args: LostArgs) -> anyhow::Result<Exit> {
    let dry_run = args.change.dry_run;
    let consequence =
        "it will never be contacted again, and its replicas are dropped once enough others exist";
    confirm_by_name(&args.name, consequence, args.yes || dry_run)?;
    let client = ApiClient::new(global)?;
    let body = ChangeRequest { reason: args.change.reason, dry_run };
    let changed: ChangeResponse = client.post(&["fileservers", &args.name, "lost"], &body).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    if !args.watch || dry_run {
        return Ok(Exit::Done);
    }
    watch(global, &client, slice::from_ref(&args.name), parse_deadline(args.timeout.as_deref())?)
        .await
}

/// Runs `trued fileserver accept-empty`.
///
/// # Errors
/// See [`lost`].
pub async fn accept_empty(global: &GlobalArgs, args: AcceptEmptyArgs) -> anyhow::Result<Exit> {
    let dry_run = args.change.dry_run;
    let consequence =
        "its previous data is abandoned, and every replica is rebuilt on the new disk";
    confirm_by_name(&args.name, consequence, args.yes || dry_run)?;
    let body = ChangeRequest { reason: args.change.reason, dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.post(&["fileservers", &args.name, "accept-empty"], &body).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

/// Runs `trued fileserver ok-to-stop`.
///
/// # Errors
/// Fails if the API is unreachable.
pub async fn ok_to_stop(global: &GlobalArgs, args: OkToStopArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    if args.release {
        let changed: ChangeResponse = client
            .post(
                &["maintenance-leases", "release"],
                &ReleaseLeaseRequest { fileservers: args.names },
            )
            .await?;
        output::print_value(global.output, &changed, || changed.message.clone())?;
        return Ok(Exit::Done);
    }
    let lease_ms = value::duration(&args.duration).map_err(CliError::usage)?;
    let body = MaintenanceLeaseRequest {
        fileservers: args.names.clone(),
        lease_ms,
        reason: args.change.reason,
        dry_run: args.change.dry_run,
    };
    let response: MaintenanceLeaseResponse = client.post(&["maintenance-leases"], &body).await?;
    output::print_value(global.output, &response, || {
        format_stop_check(&args.names, &response, clock::now())
    })?;
    Ok(if response.ok { Exit::Done } else { Exit::Unsafe })
}

fn format_stop_check(
    names: &[String],
    response: &MaintenanceLeaseResponse,
    now: Timestamp,
) -> String {
    let mut text = format!(
        "{} to stop {}: of {} there, {} would lose quorum, {} would with one more failure",
        if response.ok { "yes, ok" } else { "not ok" },
        names.join(", "),
        counted(response.repositories.unsigned_abs(), "repository"),
        format_number(response.below_quorum),
        format_number(response.at_risk),
    );
    if !response.stopped_by_others.is_empty() {
        let _ = write!(
            text,
            " (counting {} as stopped by others)",
            response.stopped_by_others.join(", ")
        );
    }
    if let Some(expires_at) = response.until {
        let _ = write!(text, "; maintenance lease held until {}", format_deadline(expires_at, now));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::args::LogFormatArg;
    use super::*;
    use axum::extract::Query;
    use axum::{Json, Router, routing};
    use std::collections::BTreeMap;

    fn drain() -> DrainDetails {
        DrainDetails {
            name: "fs-07".into(),
            since: 0,
            replicas: 308,
            left: 120,
            seconds_left: Some(153),
            min_seconds_left: Some(96),
            max_seconds_left: Some(383),
            bottleneck: None,
            bytes: 3 << 30,
            processes: 0,
            lost: false,
            moved_at: 0,
            done: false,
            blockers: Vec::new(),
        }
    }

    #[test]
    fn start_message_explains_how_to_watch_and_cancel() {
        let names = ["fs-1".to_owned(), "fs-2".to_owned()];
        let text = started_message("evacuation started", &names, &|arguments| {
            format!("trued {arguments}")
        });
        insta::assert_snapshot!(text, @r"
        evacuation started
        each step waits for the next goal evaluation; `trued goal evaluate` runs one now
        `trued fileserver evacuate fs-1 fs-2 --watch` shows its progress
        `trued fileserver serve fs-1` cancels the evacuation
        `trued fileserver serve fs-2` cancels the evacuation
        ");
    }

    #[test]
    fn progress_line_shows_percentage_rate_and_eta() {
        let minute = 60_000;
        assert_eq!(
            format_progress(&drain(), 4 * minute),
            "fs-07  61 %  120 of 308 replicas left (3.0 GiB), 47/min, ~2m33s (1m36s to 6m23s)"
        );
        assert_eq!(
            format_progress(&DrainDetails { left: 308, seconds_left: None, ..drain() }, minute),
            "fs-07  0 %  308 of 308 replicas left (3.0 GiB), 0/min"
        );
        let limited = format_progress(
            &DrainDetails { bottleneck: Some("per_rack on a".into()), ..drain() },
            minute,
        );
        assert!(limited.ends_with("6m23s); limited by per_rack on a"), "{limited}");
    }

    #[test]
    fn cancelled_drain_fails_even_if_others_finish() {
        let row = |name: &str, done| DrainDetails { name: name.into(), done, ..drain() };
        let list = |drains| DrainList { drains };
        let pending =
            pending_drains(&BTreeSet::new(), &list(vec![row("a", false), row("b", false)]))
                .unwrap();
        let cancelled = pending_drains(&pending, &list(vec![row("a", true)])).unwrap_err();
        assert_eq!(
            cancelled.message,
            "b is no longer being evacuated: the evacuation was cancelled"
        );
        let pending =
            pending_drains(&pending, &list(vec![row("a", false), row("b", true)])).unwrap();
        let pending = pending_drains(&pending, &list(vec![row("a", true)])).unwrap();
        assert!(pending.is_empty(), "an empty fileserver may have been retired meanwhile");
        assert!(pending_drains(&pending, &list(Vec::new())).is_err());
    }

    #[tokio::test]
    async fn drain_cancelled_before_first_poll_fails() {
        let drains = |Query(query): Query<BTreeMap<String, String>>| async move {
            let mut drains = vec![DrainDetails { name: "fs-1".into(), done: true, ..drain() }];
            drains.retain(|row| {
                query["fileservers"].split(',').any(|name| name == row.name || name == "1")
            });
            Json(DrainList { drains })
        };
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let global = GlobalArgs {
            url: Some(format!("http://{}", listener.local_addr().unwrap())),
            token_file: None,
            data: ".".into(),
            output: OutputFormat::Table,
            log_level: None,
            log_format: LogFormatArg::Text,
            config: None,
        };
        let routes = Router::new().route("/api/v1/drains", routing::get(drains));
        let mut server = tokio::task::JoinSet::new();
        server.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        let client = ApiClient::new(&global).unwrap();
        let names = ["1", "fs-2"].map(ToOwned::to_owned);
        let cancelled = watch(&global, &client, &names, None).await.unwrap_err();
        assert_eq!(
            cancelled.to_string(),
            "fs-2 is no longer being evacuated: the evacuation was cancelled"
        );
        assert_eq!(watch(&global, &client, &names[..1], None).await.unwrap(), Exit::Done);
    }

    #[test]
    fn quiesce_wait_fails_if_fileserver_serves_again() {
        assert!(ensure_still_quiesced("fs-1", Intent::Quiesce).is_ok());
        assert_eq!(ensure_still_quiesced("fs-1", Intent::Serve).unwrap_err().exit, Exit::Failed);
    }

    #[test]
    fn empty_fileserver_is_evacuating_until_processes_exit() {
        let empty = DrainDetails { left: 0, processes: 1, ..drain() };
        assert_eq!(format_progress(&empty, 0), "fs-07  evacuating (1 process)");
        assert_eq!(
            format_progress(&DrainDetails { processes: 0, ..empty.clone() }, 0),
            "fs-07  evacuating (waiting for agent status)"
        );
        assert_eq!(
            format_progress(&DrainDetails { done: true, ..empty }, 0),
            "fs-07  empty, no running processes"
        );
    }

    #[test]
    fn stop_check_shows_the_time_left_on_the_lease() {
        let response = MaintenanceLeaseResponse {
            ok: true,
            repositories: 2,
            below_quorum: 0,
            at_risk: 0,
            stopped_by_others: Vec::new(),
            until: Some(1_860_000),
        };
        let text = format_stop_check(&["fs-07".to_owned()], &response, 60_000);
        assert!(text.ends_with("held until 1970-01-01 00:31:00Z (in 30m00s)"), "{text}");
    }
}
