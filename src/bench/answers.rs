//! How long the API's answers, the pages, a scrape and the commands take with very many open findings, and how large
//! they are.
//!
//! The real routes in this process, over findings that were made for it; only the network and the browser are left out.
//! Commands are processes of their own, which ask over HTTP. Metrics are read ahead as beside a controller. Each is asked
//! once before it is measured: statements are prepared then.

use super::{median, ms};
use crate::database::goals::{self, Declared};
use crate::database::report::{self, BacklogFilter};
use crate::database::scratch::{Crowd, Scratch};
use crate::database::{Database, sample};
use crate::goal::library::Entry;
use crate::goal::session::Source;
use crate::goal::{Goal, shipped};
use crate::http::access::Door;
use crate::http::{Api, Hooks, Limited, bind, router, serve, v1};
use crate::model::checksum::ChecksumKey;
use crate::repair::library;
use crate::shutdown::Shutdown;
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

/// Fileservers of the fleet.
const FILESERVERS: i64 = 300;

/// Every page that people look at.
pub(super) const PAGES: &[&str] = &[
    "/",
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
    "/attempts",
    "/limits",
    "/audit",
    "/help",
    "/help/{*page}",
    "/login",
];

/// What is asked of the backlog beside all of it: that which few findings match, and which most do.
const CHOSEN: &[&str] =
    &["fileserver=fs-1", "goal=replicas-match", "goal=copies-suffice", "state=stuck", "state=waiting"];

/// Every command that only looks.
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
    "repo list --behind",
    "repo show crowd/1",
    "fileserver list",
    "fileserver show fs-1",
    "attempts",
    "limits",
    "part list",
    "token list",
    "audit",
];

/// How long requests may take to end once all was measured.
const LAST: Duration = Duration::from_secs(5);

/// What everything costs, the slowest first.
#[derive(Debug, Clone, Serialize)]
pub struct Costs {
    /// The API's answers, pages, and a scrape.
    pub answers: Vec<Cost>,
    /// Commands, each from its start to its end.
    pub commands: Vec<Cost>,
}

/// What one answer costs.
#[derive(Debug, Clone, Serialize)]
pub struct Cost {
    /// What was asked for.
    pub path: String,
    /// The answer's status, or the command's exit code: of an error the other figures say nothing.
    pub status: u16,
    /// The middle one of all times.
    pub median_ms: f64,
    /// The longest.
    pub slowest_ms: f64,
    /// Length of the answer.
    pub bytes: i64,
}

/// Fills an empty database and asks for everything that can be read, so many times each; then the same of this program's
/// commands. The slowest comes first.
///
/// # Errors
/// When the engine fails, or the program does not run.
pub async fn measure(scratch: &Scratch, open: i64, times: u16, program: &Path) -> anyhow::Result<Costs> {
    let db = scratch.database();
    let api = api(db)?;
    // Whoever declares goals closes the findings of all others: those of the crowd come later.
    let declared: Vec<_> = (api.hooks.goals)().iter().map(declared).collect();
    goals::declare(db, &declared).await?;
    Crowd { fileservers: FILESERVERS, open, due: open }.fill(db).await?;
    Crowd::few(db).await?;
    sample::settled(db).await?;
    let first = report::backlog::ids(db, &BacklogFilter::default(), 0, 1).await?;
    let finding = first.first().copied().unwrap_or_default();
    let tasks = Shutdown::new();
    let url = listen(api.clone(), &tasks).await?;
    // Apart, for it is as large as all that it reads.
    let ahead = Box::pin(api.sampler.keep(&api));
    let router = router(api.clone());
    let asked = async {
        let answers = ask_all(paths(finding), times, async |path: &str| ask(&router, path).await).await?;
        let commands = COMMANDS.iter().map(|words| filled(words, finding)).collect();
        let commands = ask_all(commands, times, async |words: &str| run(program, &url, words).await).await?;
        anyhow::Ok(Costs { answers, commands })
    };
    let costs = tokio::select! {
        () = ahead => Err(anyhow::anyhow!("metrics are not read ahead any more")),
        costs = asked => costs,
    };
    tasks.finish(LAST).await;
    costs
}

/// Answers over this database on a free port of this machine, until the tasks are asked to end. Returns its address.
///
/// # Errors
/// When there is no port, or a shipped file cannot be read.
pub async fn listening(db: &Database, tasks: &Shutdown) -> anyhow::Result<String> {
    listen(api(db)?, tasks).await
}

async fn listen(api: Api, tasks: &Shutdown) -> anyhow::Result<String> {
    let listener = bind(SocketAddr::from(([127, 0, 0, 1], 0)), "trued bench").await?;
    let url = format!("http://{}", listener.local_addr()?);
    tasks.spawn_once(serve(listener, None, api, tasks.clone()));
    Ok(url)
}

async fn ask_all(
    all: Vec<String>,
    times: u16,
    ask: impl AsyncFn(&str) -> anyhow::Result<(u16, i64)>,
) -> anyhow::Result<Vec<Cost>> {
    let mut costs = Vec::new();
    for path in all {
        let (status, bytes) = ask(&path).await?;
        let mut took = Vec::new();
        for _ in 0..times.max(1) {
            let began = Instant::now();
            ask(&path).await?;
            took.push(began.elapsed());
        }
        let slowest = took.iter().max().copied().unwrap_or_default();
        costs.push(Cost { path, status, median_ms: ms(median(took)), slowest_ms: ms(slowest), bytes });
    }
    costs.sort_by(|one, other| other.slowest_ms.total_cmp(&one.slowest_ms));
    Ok(costs)
}

/// Runs a command to its end: its exit code, and how much it wrote.
async fn run(program: &Path, url: &str, words: &str) -> anyhow::Result<(u16, i64)> {
    let mut command = Command::new(program);
    command.args(words.split(' ')).args(["--url", url]).env_remove("TRUED_TOKEN");
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    let code = output.status.code().and_then(|code| u16::try_from(code).ok());
    Ok((code.unwrap_or(u16::MAX), i64::try_from(output.stdout.len()).unwrap_or(i64::MAX)))
}

/// Asks as whoever sits at this machine, and reads the answer to its end.
async fn ask(router: &Router, path: &str) -> anyhow::Result<(u16, i64)> {
    let here = ConnectInfo(SocketAddr::from(([127, 0, 0, 1], 9)));
    let request = Request::builder().uri(path).extension(here).body(Body::empty())?;
    let answer = router.clone().oneshot(request).await?;
    let status = answer.status().as_u16();
    let body = to_bytes(answer.into_body(), usize::MAX).await?;
    Ok((status, i64::try_from(body.len()).unwrap_or(i64::MAX)))
}

/// Everything that can be read.
fn paths(finding: i64) -> Vec<String> {
    let routes = v1::routes();
    let read = routes.all().iter().filter(|route| route.method == "GET");
    let api = read.map(|route| format!("/api/v1{}", filled(route.path, finding)));
    let pages = PAGES.iter().map(|page| filled(page, finding));
    let chosen = ["/api/v1/backlog", "/api/v1/backlog/ids", "/backlog"];
    let chosen = chosen.iter().flat_map(|path| CHOSEN.iter().map(move |filter| format!("{path}?{filter}")));
    api.chain(pages).chain(chosen).chain(["/metrics".to_owned()]).collect()
}

/// A route with the names of what there is.
fn filled(route: &str, finding: i64) -> String {
    let name = match route.split('/').nth(1) {
        Some("fileservers") => "fs-1",
        Some("goals") => "replicas-match",
        Some("repairs") => "re-replicate",
        Some("why") => return format!("{route}?subject=fs-1"),
        _ => "crowd%2F1",
    };
    let named = route.replace("{name}", name).replace("{*page}", "operating");
    named.replace("{id}", &finding.to_string())
}

fn declared(entry: &Entry) -> Declared {
    Declared {
        goal: entry.name.clone(),
        digest: entry.running.as_ref().map(|goal| goal.digest.clone()),
        text: entry.running.as_ref().map(|goal| Arc::clone(&goal.text)),
        file_error: None,
        gave_way: None,
    }
}

/// The API with the shipped goals and repairs. Nothing is asked of it that needs a router or an agent.
fn api(db: &Database) -> anyhow::Result<Api> {
    let source = Source::new(db.url())?;
    let entry =
        |goal: Goal| Entry { name: goal.name.clone(), running: Some(Arc::new(goal)), ..Entry::default() };
    let entries: Vec<_> = shipped::shipped(source.engine())?.into_iter().map(entry).collect();
    Ok(Api {
        db: db.clone(),
        source,
        limited: Limited { repairs: Arc::new(library::shipped()?).into(), in_flight: 2_000 },
        configured: Arc::default(),
        hooks: Hooks {
            sign_import: Arc::new(|_, _, _| String::new()),
            evaluate: Arc::new(|_: &[String]| {}),
            path_of: Arc::new(|_, id| format!("{id}.git")),
            change_references: Arc::new(|_, _, _| Box::pin(async { Ok(Vec::new()) })),
            deliver_markers: Arc::new(|_| Box::pin(async {})),
            set_head: Arc::new(|_, _| Box::pin(async { Ok(()) })),
            is_empty: Arc::new(|_| Box::pin(async { Ok(false) })),
            populate: Arc::new(|_, _, _| Box::pin(async { Ok(()) })),
            goals: Arc::new(move || entries.clone()),
            catch_up: Arc::new(|| Box::pin(async {})),
        },
        door: Door { trusts_loopback: true, secure: false },
        fleet: "bench".into(),
        part: "bench".into(),
        checksum_key: ChecksumKey { id: 1, secret: [7; 32] },
        clone_base: String::new(),
        fill_limit: 90,
        post: None,
        pace: Arc::new(AtomicU32::new(100)),
        leaving: CancellationToken::new(),
        sampler: Arc::default(),
        stopping: CancellationToken::new(),
    })
}
