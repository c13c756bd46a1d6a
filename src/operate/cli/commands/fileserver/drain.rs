//! `trued fileserver evacuate`, `quiesce`, `lost` and `accept-empty`.
//!
//! `--watch` prints a line on each change and reports each blocker once. It exits with 0 only when
//! no replicas remain and the agents report no running processes, and with 6 on timeout.

use crate::args::{ChangeArgs, GlobalArgs, OutputFormat};
use crate::client::ApiClient;
use crate::command_hint::command;
use crate::confirm::confirm_by_name;
use crate::deadline::Deadline;
use crate::failure::{CliError, Exit};
use crate::output::{self, format_estimate, format_number, format_rounded_size};
use clap::Args;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::slice;
use std::time::Duration;
use trued_api_types::{
    AcceptEmpty, ChangeRequest, DrainDetails, DrainList, DrainQuery, EvacuateFileservers,
    EvacuateRequest, GetFileserver, ListDrains, MarkLost, SetIntent, SetIntentRequest,
};
use trued_model::fleet::{Health, Intent};
use trued_model::settings::value;
use trued_model::{Millis, Timestamp};
use trued_runtime::clock;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

const MILLIS_PER_MINUTE: i64 = 60_000;

/// The shortest period over which a rate is computed. It prevents a division by zero.
const MIN_RATE_PERIOD: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub struct EvacuateArgs {
    /// Fileserver names or IDs. Either all are evacuated or none.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Show progress and blockers until no replicas or running processes remain.
    #[arg(long)]
    pub watch: bool,
    /// Stop watching after this time, with exit code 6.
    #[arg(long, requires = "watch", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct QuiesceArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Wait until no long-running reads remain and it is safe to reboot.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6.
    #[arg(long, requires = "wait", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct LostArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Show progress until the last replica record is dropped.
    #[arg(long)]
    pub watch: bool,
    /// Stop watching after this time, with exit code 6.
    #[arg(long, requires = "watch", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct AcceptEmptyArgs {
    /// Fileserver name or ID.
    pub name: String,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub async fn evacuate(global: &GlobalArgs, args: EvacuateArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let reason = args.change.reason;
    let dry_run = args.change.dry_run;
    let body = EvacuateRequest { fileservers: args.names.clone(), reason, dry_run };
    let changed = client.call_with(EvacuateFileservers, &body).await?;
    if dry_run {
        return output::print_change(global.output, &changed);
    }

    let format_command = |arguments: &str| command(global, arguments);
    if !args.watch {
        output::print_value(global.output, &changed, || {
            started_message(&changed.message, &args.names, &format_command)
        })?;
        return Ok(Exit::Done);
    }
    eprintln!("{}\n{}", changed.message, schedule_hint(&format_command));
    watch(global, &client, &args.names, Deadline::after(args.timeout)).await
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
        let cancel = format_command(&format!("fileserver serve {name}"));
        let _ = write!(text, "\n`{cancel}` cancels the evacuation");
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

/// Prints progress until the fileservers are empty or the deadline passes.
async fn watch(
    global: &GlobalArgs,
    client: &ApiClient,
    names: &[String],
    deadline: Deadline,
) -> anyhow::Result<Exit> {
    let mut printer = ProgressPrinter::default();
    // An argument may be an ID, so each is queried separately to learn its name.
    let mut pending: BTreeSet<String> = BTreeSet::new();
    for name in names {
        let list = client.call_with(ListDrains, &DrainQuery { fileservers: name.clone() }).await?;
        pending.extend(initial_pending_drains(name, &list)?);
    }

    loop {
        let list =
            client.call_with(ListDrains, &DrainQuery { fileservers: names.join(",") }).await?;
        pending = pending_drains(&pending, &list)?;
        printer.print_changes(global.output, &list)?;
        if list.drains.iter().all(|row| row.done) {
            return Ok(Exit::Done);
        }
        if deadline.has_passed() {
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
        let names = cancelled.join(", ");
        let verb = if cancelled.len() == 1 { "is" } else { "are" };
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
    let mut expected = BTreeSet::new();
    if list.drains.is_empty() {
        expected.insert(name.to_owned());
    }
    pending_drains(&expected, list)
}

/// Prints only what changed since the previous poll.
#[derive(Default)]
struct ProgressPrinter {
    /// What the last output was about. Rates and estimates are left out of it for tables, because
    /// they change at every poll.
    last_state: String,
    reported_blockers: BTreeSet<String>,
}

impl ProgressPrinter {
    fn print_changes(&mut self, format: OutputFormat, list: &DrainList) -> anyhow::Result<()> {
        if format != OutputFormat::Table {
            let json = serde_json::to_string(list)?;
            self.print_if_changed(json.clone(), &json);
            return Ok(());
        }

        let now = clock::now();
        let mut state = String::new();
        let mut lines = Vec::new();
        for drain in &list.drains {
            let _ = write!(state, "{}{}{}{}", drain.name, drain.left, drain.processes, drain.done);
            lines.push(format_progress(drain, now));
        }
        self.print_if_changed(state, &lines.join("\n"));

        for DrainDetails { name, blockers, .. } in &list.drains {
            for blocker in blockers {
                let line = format!("{name}  blocked by {}: {}", blocker.subject, blocker.reason);
                if self.reported_blockers.insert(line.clone()) {
                    output::line(&line);
                }
            }
        }
        Ok(())
    }

    fn print_if_changed(&mut self, state: String, text: &str) {
        if state != self.last_state {
            output::line(text);
            self.last_state = state;
        }
    }
}

/// Formats progress, such as `fs-07  61 %  120 of 308 replicas left (2.1 GiB), 41/min, ~40m00s`.
pub fn format_progress(row: &DrainDetails, now: Timestamp) -> String {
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
    let percent = moved * 100 / row.replicas.max(1);
    let Millis(elapsed_ms) = Millis::from(now.since(row.since).max(MIN_RATE_PERIOD));
    let per_minute = moved.saturating_mul(MILLIS_PER_MINUTE) / elapsed_ms;

    let mut text = format!(
        "{}  {percent} %  {} of {} replicas left ({}), {per_minute}/min",
        row.name,
        format_number(row.left),
        format_number(row.replicas),
        format_rounded_size(row.bytes),
    );
    if let Some(seconds) = row.seconds_left {
        let _ = write!(text, ", {}", format_estimate(seconds));
    }
    if let Some(limit) = &row.bottleneck {
        let _ = write!(text, "; limited by {limit}");
    }
    text
}

pub async fn quiesce(global: &GlobalArgs, args: QuiesceArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let dry_run = args.change.dry_run;
    let body = SetIntentRequest { intent: Intent::Quiesce, reason: args.change.reason, dry_run };
    let changed = client.call_with(SetIntent::new(&args.name), &body).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    if dry_run || !args.wait {
        return Ok(Exit::Done);
    }

    let deadline = Deadline::after(args.timeout);
    let mut first_status_at = None;
    loop {
        let fileserver = client.call(GetFileserver::new(&args.name)).await?;
        ensure_still_quiesced(&fileserver.row.name, fileserver.row.intent)?;

        // Ignore a status from before the change, since a read may have started after it.
        let first_seen_at = *first_status_at.get_or_insert(fileserver.seen_at);
        let is_fresh =
            fileserver.seen_at > first_seen_at && fileserver.row.health == Health::Online;
        if is_fresh && fileserver.long_reads == 0 {
            eprintln!("{}: no long-running reads remain", fileserver.row.name);
            return Ok(Exit::Done);
        }
        if deadline.has_passed() {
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

pub async fn lost(global: &GlobalArgs, args: LostArgs) -> anyhow::Result<Exit> {
    let dry_run = args.change.dry_run;
    let consequence =
        "it will never be contacted again, and its replicas are dropped once enough others exist";
    confirm_by_name(&args.name, consequence, args.yes || dry_run)?;

    let client = ApiClient::new(global)?;
    let body = ChangeRequest { reason: args.change.reason, dry_run };
    let changed = client.call_with(MarkLost::new(&args.name), &body).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    if !args.watch || dry_run {
        return Ok(Exit::Done);
    }
    watch(global, &client, slice::from_ref(&args.name), Deadline::after(args.timeout)).await
}

pub async fn accept_empty(global: &GlobalArgs, args: AcceptEmptyArgs) -> anyhow::Result<Exit> {
    let dry_run = args.change.dry_run;
    let consequence = "its previous data is abandoned, and every replica is rebuilt on the new \
                       disk (--dry-run warns if one has no other copy)";
    confirm_by_name(&args.name, consequence, args.yes || dry_run)?;
    let body = ChangeRequest { reason: args.change.reason, dry_run };
    let changed = ApiClient::new(global)?.call_with(AcceptEmpty::new(&args.name), &body).await?;
    output::print_change(global.output, &changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::LogFormatArg;
    use axum::extract::Query;
    use axum::{Json, Router, routing};
    use std::collections::BTreeMap;
    use trued_model::ByteSize;

    fn drain() -> DrainDetails {
        DrainDetails {
            name: "fs-07".into(),
            since: Timestamp::EPOCH,
            replicas: 308,
            left: 120,
            seconds_left: Some(153),
            bottleneck: None,
            bytes: ByteSize::new(3 << 30),
            processes: 0,
            lost: false,
            moved_at: Timestamp::EPOCH,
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
        let minute = Timestamp::from_secs(60);
        assert_eq!(
            format_progress(&drain(), Timestamp::from_secs(240)),
            "fs-07  61 %  120 of 308 replicas left (3.0 GiB), 47/min, ~2m33s"
        );
        assert_eq!(
            format_progress(&DrainDetails { left: 308, seconds_left: None, ..drain() }, minute),
            "fs-07  0 %  308 of 308 replicas left (3.0 GiB), 0/min"
        );
        let limited = format_progress(
            &DrainDetails { bottleneck: Some("per_rack on a".into()), ..drain() },
            minute,
        );
        assert!(limited.ends_with("~2m33s; limited by per_rack on a"), "{limited}");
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
        let cancelled = watch(&global, &client, &names, Deadline::after(None)).await.unwrap_err();
        assert_eq!(
            cancelled.to_string(),
            "fs-2 is no longer being evacuated: the evacuation was cancelled"
        );
        assert_eq!(
            watch(&global, &client, &names[..1], Deadline::after(None)).await.unwrap(),
            Exit::Done
        );
    }

    #[test]
    fn quiesce_wait_fails_if_fileserver_serves_again() {
        assert!(ensure_still_quiesced("fs-1", Intent::Quiesce).is_ok());
        assert_eq!(ensure_still_quiesced("fs-1", Intent::Serve).unwrap_err().exit, Exit::Failed);
    }

    #[test]
    fn empty_fileserver_is_evacuating_until_processes_exit() {
        let empty = DrainDetails { left: 0, processes: 1, ..drain() };
        assert_eq!(format_progress(&empty, Timestamp::EPOCH), "fs-07  evacuating (1 process)");
        assert_eq!(
            format_progress(&DrainDetails { processes: 0, ..empty.clone() }, Timestamp::EPOCH),
            "fs-07  evacuating (waiting for agent status)"
        );
        assert_eq!(
            format_progress(&DrainDetails { done: true, ..empty }, Timestamp::EPOCH),
            "fs-07  empty, no running processes"
        );
    }
}
