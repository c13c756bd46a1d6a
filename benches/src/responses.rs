//! Measures the latency and size of API responses, web UI pages, metric scrapes and CLI commands
//! with a large backlog, an evacuation and an hour of traffic.
//!
//! The real routes run in-process over synthetic findings, without a network or browser. Commands
//! run as separate processes over HTTP. Metrics are prefetched, as they are in a controller
//! process. The first request for each target prepares its statements and may fill a cache, so it
//! is reported separately.

use super::{median, ms};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::ConnectInfo;
use axum::http::Request;
use serde::Serialize;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};
use tokio::process::Command;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;
use trued_admin::{Admin, AdminHooks, ConfiguredLimits};
use trued_api::auth::AuthConfig;
use trued_api::{ApiState, bind_anywhere, router, serve, v1};
use trued_db::goals::{self, GoalRegistration};
use trued_db::mirrors::{self, MirrorSettings};
use trued_db::report::{self, BacklogFilter};
use trued_db::scratch::{ScratchDatabase, SyntheticBacklog};
use trued_db::{Database, prunes, synthetic_fleet};
use trued_goals::library::GoalEntry;
use trued_goals::session::GoalEvaluator;
use trued_goals::{Goal, builtin};
use trued_model::checksum::ChecksumKey;
use trued_planner::library;
use trued_runtime::shutdown::Shutdown;

/// Number of fileservers in the fleet.
const FILESERVERS: i64 = 300;

/// Scales the traffic with the backlog, so that a small run is quick. From 300,000 findings on,
/// every fileserver is busy.
const FINDINGS_PER_BUSY_FILESERVER: i64 = 1_000;

/// All web UI pages.
pub(super) const PAGES: &[&str] = &[
    "/",
    "/traffic",
    "/components",
    "/fleet",
    "/fileservers",
    "/fileservers/{name}",
    "/goals",
    "/goals/{name}",
    "/goals/{name}/explain",
    "/backlog",
    "/backlog/{id}",
    "/repositories",
    "/repositories/{name}",
    "/search",
    "/attempts",
    "/limits",
    "/audit",
    "/help",
    "/help/{*page}",
    "/login",
];

/// Backlog filters to measure, both selective and unselective.
const BACKLOG_FILTERS: &[&str] = &[
    "fileserver=fs-1",
    "goal=replicas-match",
    "goal=copies-suffice",
    "state=stuck",
    "state=waiting",
    "goal=low-priority",
    "fileserver=fs-2",
    "fileserver=fs-3",
    "state=held",
];

/// Page variants to measure: the fileserver with most findings, the evacuating one, searches,
/// filters and later pages.
const PAGE_VARIANTS: &[&str] = &[
    "/fileservers/fs-2",
    "/fileservers/fs-2?after=100000",
    "/fileservers/fs-4",
    "/traffic?minutes=60",
    "/search?q=crowd",
    "/search?q=fs-1",
    "/repositories?name=crowd%2F",
    "/repositories?which=under-replicated",
    "/backlog?after=2.0",
];

/// All read-only commands.
const COMMANDS: &[&str] = &[
    "status",
    "backlog",
    "backlog show {id}",
    "why crowd/1",
    "why fs-1",
    "goal list",
    "goal show replicas-match",
    "goal history replicas-match",
    "goal explain replicas-match",
    "repair list",
    "repair show re-replicate",
    "repo list",
    "repo list --under-replicated",
    "repo list --behind",
    "repo show crowd/1",
    "fileserver list",
    "fileserver show fs-1",
    "attempts",
    "limits",
    "quota list",
    "debug-rule list",
    "component list",
    "token list",
    "git-token list",
    "audit",
];

/// Time allowed for requests to finish at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// All results, slowest first.
#[derive(Debug, Clone, Serialize)]
pub struct ResponseCosts {
    /// API responses, web UI pages and the metrics scrape.
    pub requests: Vec<ResponseCost>,
    /// Commands, timed from start to exit.
    pub commands: Vec<ResponseCost>,
}

/// Result for one request or command.
#[derive(Debug, Clone, Serialize)]
pub struct ResponseCost {
    /// Request path or command line.
    pub path: String,
    /// HTTP status or exit code. The other figures are meaningless after an error.
    pub status: u16,
    /// Duration of the first run, which the other figures exclude.
    pub first_ms: f64,
    /// Median duration.
    pub median_ms: f64,
    /// Maximum duration.
    pub slowest_ms: f64,
    /// Response size.
    pub bytes: i64,
}

/// Fills an empty database, then runs every read-only request and command `rounds` times. Results
/// are sorted slowest first.
///
/// # Errors
/// Fails on a database error or if `program` cannot be run.
pub async fn measure(
    scratch: &ScratchDatabase,
    open: i64,
    rounds: u16,
    program: &Path,
) -> anyhow::Result<ResponseCosts> {
    let db = scratch.database();
    let api = api_state(db)?;
    // Declaring goals closes the findings of all other goals, so seed the findings afterwards.
    let declared: Vec<_> = (api.admin.hooks.goals)().iter().map(goal_registration).collect();
    goals::register(db, &declared).await?;
    let backlog = SyntheticBacklog { fileservers: FILESERVERS, open, due: open };
    backlog.fill(db).await?;
    backlog.add_evacuation(db).await?;
    SyntheticBacklog::skew(db).await?;
    SyntheticBacklog::add_rare_findings(db).await?;
    add_mirror_and_purge(db).await?;
    SyntheticBacklog::add_traffic(db, (open / FINDINGS_PER_BUSY_FILESERVER).max(1)).await?;
    synthetic_fleet::vacuum_and_checkpoint(db).await?;
    let first = report::backlog::ids(db, &BacklogFilter::default(), 0, 1).await?;
    let finding = first.first().copied().unwrap_or_default();
    let tasks = Shutdown::new();
    let url = listen(api.clone(), &tasks).await?;
    // Boxed because the future is large.
    let sampling = Box::pin(api.admin.sampler.run_refresh_loop(&api.admin));
    let router = router(api.clone());
    let measuring = async {
        let requests = measure_all(readable_paths(finding), rounds, async |path: &str| {
            get(&router, path).await
        })
        .await?;
        let commands =
            COMMANDS.iter().map(|command_line| fill_placeholders(command_line, finding)).collect();
        let commands = measure_all(commands, rounds, async |command_line: &str| {
            run_command(program, &url, command_line).await
        })
        .await?;
        anyhow::Ok(ResponseCosts { requests, commands })
    };
    let costs = tokio::select! {
        () = sampling => Err(anyhow::anyhow!("the metrics sampler stopped")),
        costs = measuring => costs,
    };
    tasks.finish(SHUTDOWN_TIMEOUT).await;
    costs
}

/// Gives the first repository the records without which some routes return 404.
async fn add_mirror_and_purge(db: &Database) -> anyhow::Result<()> {
    let id = trued_model::id::RepositoryId(1);
    let (url, refs) = ("https://git.example/a.git", "refs/heads/*");
    mirrors::set(db, id, MirrorSettings { url, refs, interval_ms: 60_000, credentials: None })
        .await?;
    Ok(prunes::request(db, id, &[]).await?)
}

/// Serves the API on a free local port until shutdown and returns its URL.
///
/// # Errors
/// Fails if no port is available or a built-in definition cannot be loaded.
pub async fn serve_api(db: &Database, tasks: &Shutdown) -> anyhow::Result<String> {
    listen(api_state(db)?, tasks).await
}

async fn listen(api: ApiState, tasks: &Shutdown) -> anyhow::Result<String> {
    let listener = bind_anywhere(SocketAddr::from(([127, 0, 0, 1], 0)), "trued-bench").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let proxies = trued_runtime::listener::TrustedProxies::default();
    tasks.spawn_once(serve(listener, None, proxies, api, tasks.clone()));
    Ok(url)
}

async fn measure_all(
    targets: Vec<String>,
    rounds: u16,
    execute: impl AsyncFn(&str) -> anyhow::Result<(u16, i64)>,
) -> anyhow::Result<Vec<ResponseCost>> {
    let mut costs = Vec::new();
    for path in targets {
        let first_start = Instant::now();
        let (status, bytes) = execute(&path).await?;
        let first_ms = ms(first_start.elapsed());
        let mut durations = Vec::new();
        for _ in 0..rounds.max(1) {
            let start = Instant::now();
            execute(&path).await?;
            durations.push(start.elapsed());
        }
        let slowest = durations.iter().max().copied().unwrap_or_default();
        costs.push(ResponseCost {
            path,
            status,
            first_ms,
            median_ms: ms(median(durations)),
            slowest_ms: ms(slowest),
            bytes,
        });
    }
    costs.sort_by(|a, b| b.slowest_ms.total_cmp(&a.slowest_ms));
    Ok(costs)
}

/// Runs a command and returns its exit code and output size.
async fn run_command(program: &Path, url: &str, command_line: &str) -> anyhow::Result<(u16, i64)> {
    let mut command = Command::new(program);
    command.args(command_line.split(' ')).args(["--url", url]).env_remove("TRUED_TOKEN");
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    let code = output.status.code().and_then(|code| u16::try_from(code).ok());
    Ok((code.unwrap_or(u16::MAX), i64::try_from(output.stdout.len()).unwrap_or(i64::MAX)))
}

/// Sends a request as a loopback client and reads the whole response.
async fn get(router: &Router, path: &str) -> anyhow::Result<(u16, i64)> {
    let peer = ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 9)));
    let request = Request::builder().uri(path).extension(peer).body(Body::empty())?;
    let response = router.clone().oneshot(request).await?;
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), usize::MAX).await?;
    Ok((status, i64::try_from(body.len()).unwrap_or(i64::MAX)))
}

/// All readable paths.
fn readable_paths(finding: i64) -> Vec<String> {
    let routes = v1::routes();
    let read = routes.all().iter().filter(|route| route.method == "GET");
    let api = read.map(|route| format!("/api/v1{}", fill_placeholders(route.path, finding)));
    let pages = PAGES.iter().map(|page| fill_placeholders(page, finding));
    let filtered = ["/api/v1/backlog", "/api/v1/backlog/ids", "/backlog"];
    let filtered = filtered
        .iter()
        .flat_map(|path| BACKLOG_FILTERS.iter().map(move |filter| format!("{path}?{filter}")));
    let pages = pages.chain(PAGE_VARIANTS.iter().map(|&path| path.to_owned()));
    api.chain(pages).chain(filtered).chain(["/metrics".to_owned()]).collect()
}

/// Fills a route's placeholders with existing names and IDs.
fn fill_placeholders(route: &str, finding: i64) -> String {
    let name = match route.split('/').nth(1) {
        Some("fileservers") => "fs-1",
        Some("goals") => "replicas-match",
        Some("repairs") => "re-replicate",
        Some("why") => return format!("{route}?subject=fs-1"),
        _ if route == "/routing/explain" => return format!("{route}?repository=crowd%2F1"),
        _ => "crowd%2F1",
    };
    let named = route.replace("{name}", name).replace("{*page}", "goals/replicas-match");
    named.replace("{id}", &finding.to_string())
}

fn goal_registration(entry: &GoalEntry) -> GoalRegistration {
    GoalRegistration {
        goal: entry.name.clone(),
        digest: entry.running.as_ref().map(|goal| goal.digest.clone()),
        definition: entry.running.as_ref().map(|goal| Arc::clone(&goal.text)),
        file_error: None,
        rolled_back_digest: None,
    }
}

/// Builds the API with the built-in goals and repairs. Hooks that need a router or agent are stubs.
fn api_state(db: &Database) -> anyhow::Result<ApiState> {
    let source = GoalEvaluator::new(db.url())?;
    let entry = |goal: Goal| GoalEntry {
        name: goal.name.clone(),
        running: Some(Arc::new(goal)),
        ..GoalEntry::default()
    };
    let entries: Vec<_> = builtin::builtin_goals(source.engine())?.into_iter().map(entry).collect();
    Ok(ApiState {
        admin: Admin {
            db: db.clone(),
            source,
            limits: ConfiguredLimits {
                repairs: Arc::new(library::shipped()?).into(),
                in_flight: 2_000,
            },
            config_overrides: Arc::default(),
            hooks: AdminHooks {
                sign_import: Arc::new(|_, _, _, _| String::new()),
                raise: Arc::new(|_| {}),
                evaluate: Arc::new(|_: &[String]| {}),
                replica_path: Arc::new(|_, id| format!("{id}.git")),
                update_refs: Arc::new(|_, _, _, _| Box::pin(async { Ok(Vec::new()) })),
                deliver_markers: Arc::new(|_| Box::pin(async {})),
                undo: Arc::new(|_, _| {
                    Box::pin(async { Ok(trued_model::push::UndoPlan::default()) })
                }),
                find_forced: Arc::new(|_, _| Box::pin(async { Vec::new() })),
                set_head: Arc::new(|_, _, _| Box::pin(async { Ok(()) })),
                is_empty: Arc::new(|_| Box::pin(async { Ok(false) })),
                populate: Arc::new(|_, _, _, _| Box::pin(async { Ok(()) })),
                goals: Arc::new(move || entries.clone()),
                reload_goals: Arc::new(|| Box::pin(async {})),
            },
            fleet: "bench".into(),
            component_id: "bench".into(),
            checksum_key: ChecksumKey { id: 1, secret: [7; 32] },
            clone_base: String::new(),
            ssh_base: String::new(),
            lfs: None,
            max_utilization: 90,
            outbox: None,
            rate_percent: Arc::new(AtomicU32::new(100)),
            sampler: Arc::default(),
            stopping: CancellationToken::new(),
        },
        auth: AuthConfig { trusts_loopback: true, secure: false },
        shutdown_requested: CancellationToken::new(),
    })
}
