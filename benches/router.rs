//! Measures router overhead for `ls-remote`, a clone and a single-ref push, alternating between a
//! router, a direct agent connection and `git http-backend` behind nginx.
//!
//! Run with `cargo bench --bench router [-- MEGABYTES ROUNDS]` (defaults 500 and 9). Requires
//! `nginx` and `fcgiwrap`. A push through the router writes three replicas, so its baseline is
//! three concurrent pushes to separate repositories on the same disk. Prints medians and their
//! ratios.

use anyhow::{Context as _, ensure};
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use trued_model::grant::{Action, Credentials, Endpoint, GRANT_HEADER, Grant};
use trued_model::id::RepositoryId;
use trued_runtime::mtls::{Identity, git_pin};
use trued_testkit::git::{git, git_command};
use trued_testkit::mtls::read_credentials;
use trued_testkit::port::free_port;
use trued_testkit::process::{Process, trued};
use trued_testkit::up::LocalFleet;
use trued_testkit::{secs, wait_until};

fn main() -> anyhow::Result<()> {
    let mut numbers = std::env::args().filter_map(|word| word.parse::<usize>().ok());
    let megabytes = numbers.next().unwrap_or(500);
    let rounds = numbers.next().unwrap_or(9);
    let directory = tempfile::tempdir()?;
    let dir = directory.path();
    let source = source(dir, megabytes)?;
    let fleet = Fleet::start(dir, &source)?;
    let nginx = Nginx::start(dir, &source)?;
    let clients = Clients { dir, fleet: &fleet, nginx: &nginx };
    println!("{megabytes} MB, 1,000 tags, {rounds} rounds; medians");
    clients.listing(rounds * 5)?;
    clients.clones(rounds)?;
    clients.pushes(rounds * 3)
}

/// Creates a repository with one commit of random data and 1,000 tags on it.
fn source(dir: &Path, megabytes: usize) -> anyhow::Result<PathBuf> {
    let path = dir.join("source");
    std::fs::create_dir(&path)?;
    git(&path, &["init", "-q", "-b", "main"]);
    let mut noise = vec![0_u8; 1 << 20];
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for number in 0..megabytes {
        for chunk in noise.chunks_mut(8) {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            chunk.copy_from_slice(&state.to_le_bytes());
        }
        std::fs::write(path.join(format!("noise-{number}")), &noise)?;
    }
    git(&path, &["add", "."]);
    git(&path, &["commit", "-q", "-m", "noise"]);
    let tip = git(&path, &["rev-parse", "HEAD"]);
    let mut packed = "# pack-refs with: peeled fully-peeled sorted \n".to_owned();
    for number in 0..1_000 {
        writeln!(packed, "{tip} refs/tags/t{number:04}")?;
    }
    std::fs::write(path.join(".git/packed-refs"), packed)?;
    git(&path, &["repack", "-q", "-a", "-d"]);
    Ok(path)
}

/// A `trued up` fleet with three replicas, and direct read access to one agent.
struct Fleet {
    router: String,
    agent: String,
    /// Git settings for requests to the agent: the grant and mutual TLS.
    settings: Vec<String>,
    _up: LocalFleet,
}

impl Fleet {
    fn start(dir: &Path, source: &Path) -> anyhow::Result<Self> {
        let mut up = LocalFleet::idle(&["--fileservers", "3"]);
        up.keeps_defaults = true;
        up.launch();
        let data = up.data();
        let source = source.to_str().context("the path is not UTF-8")?;
        up.run_ok(&["repo", "import", source, "--name", "noise"]);
        let shown = up.json(&["repo", "show", "noise"]);
        let text = |value: &serde_json::Value| {
            value.as_str().map(ToOwned::to_owned).context("expected a string")
        };
        let router = text(&shown["clone_url"])?;
        let name = text(&shown["replicas"][0]["fileserver"])?;
        let id = shown["id"].as_i64().context("expected a number")?;
        let fileserver = up.json(&["fileserver", "show", &name]);
        let agent_credentials = read_credentials(&data.join("keys"), &name);
        let keys = agent_credentials.component.keys();
        let endpoint = Endpoint { name, url: text(&fileserver["url"])?, keys };
        let database = format!("sqlite:{}", data.join("trued.db").display());
        let component = stdout_of(trued().args([
            "component",
            "add",
            "router",
            "bench",
            "--database-url",
            &database,
        ]))?;
        let credentials: Credentials = serde_json::from_str(&component)?;
        let certificate = dir.join("bench.pem");
        std::fs::write(&certificate, Identity::of(&credentials)?.pem())?;
        let settings = vec![
            format!("http.extraHeader={}", grant(&credentials, RepositoryId(id), &endpoint)?),
            format!("http.sslCert={}", certificate.display()),
            format!("http.pinnedPubkey={}", git_pin(&endpoint.keys)),
            "http.sslVerify=false".to_owned(),
            // Otherwise curl may load all of the system's CA certificates on every run.
            format!("http.sslCAInfo={}", certificate.display()),
        ];
        let agent = format!("{}/v1/repositories/{id}/git", endpoint.url);
        wait_until("the agent trusts the new component", secs(60), || {
            let listed = stdout_of(client(dir, &settings).args(["ls-remote", "-q", &agent]));
            listed.map(drop).map_err(|error| error.to_string())
        });
        Ok(Self { router, agent, settings, _up: up })
    }
}

fn grant(credentials: &Credentials, id: RepositoryId, to: &Endpoint) -> anyhow::Result<String> {
    let grant = Grant {
        fleet: credentials.fleet.clone(),
        component: credentials.component.id.clone(),
        holder: None,
        action: Action::Read,
        repository: Some(id),
        destination: to.clone(),
        source: None,
        epoch: None,
        is_background: false,
        expires_at: trued_runtime::clock::now() + Duration::from_hours(24),
    };
    let key = credentials.signing_key().context("invalid signing key")?;
    Ok(format!("{GRANT_HEADER}: {}", grant.sign(&key)))
}

/// nginx in front of `git http-backend`, serving four bare repositories.
struct Nginx {
    url: String,
    _running: [Process; 2],
}

impl Nginx {
    fn start(dir: &Path, source: &Path) -> anyhow::Result<Self> {
        let root = dir.join("plain");
        std::fs::create_dir(&root)?;
        for name in ["read", "one", "two", "three"] {
            let to = root.join(name);
            let from = source.to_str().context("text")?;
            let to = to.to_str().context("text")?;
            git(dir, &["clone", "-q", "--mirror", "--no-local", from, to]);
            git(&root.join(name), &["config", "http.receivepack", "true"]);
        }
        let listen = std::net::SocketAddr::from(([127, 0, 0, 1], free_port()));
        let socket = dir.join("fcgi.sock");
        let settings = dir.join("nginx.conf");
        std::fs::write(&settings, configuration(dir, &listen.to_string(), &socket)?)?;
        let mut wrap = Command::new("fcgiwrap");
        wrap.args(["-c", "4", "-s"]).arg(format!("unix:{}", socket.display()));
        let wrap = Process::start(&mut wrap);
        wait_until("fcgiwrap listens", secs(60), || {
            if socket.exists() { Ok(()) } else { Err(wrap.logs()) }
        });
        let mut nginx = Command::new("/usr/sbin/nginx");
        nginx.arg("-p").arg(dir).arg("-c").arg(&settings).args(["-g", "daemon off;"]);
        let nginx = Process::start(&mut nginx);
        wait_until("nginx listens", secs(60), || {
            std::net::TcpStream::connect(listen).map(drop).map_err(|_| nginx.logs())
        });
        Ok(Self { url: format!("http://{listen}"), _running: [nginx, wrap] })
    }

    fn repository(&self, name: &str) -> String {
        format!("{}/{name}", self.url)
    }
}

fn configuration(dir: &Path, listen: &str, socket: &Path) -> anyhow::Result<String> {
    let backend =
        format!("{}/git-http-backend", stdout_of(Command::new("git").arg("--exec-path"))?);
    let user = stdout_of(Command::new("id").args(["-u", "-n"]))?;
    let group = stdout_of(Command::new("id").args(["-g", "-n"]))?;
    let user = if user == "root" { format!("user {user} {group};") } else { String::new() };
    let dir = dir.display();
    let socket = socket.display();
    Ok(format!(
        "{user} pid {dir}/nginx.pid; error_log {dir}/nginx.log; worker_processes 2; events {{}}
         http {{
           access_log off; client_max_body_size 0; tcp_nodelay on;
           client_body_temp_path {dir}/t1; fastcgi_temp_path {dir}/t2; proxy_temp_path {dir}/t3;
           uwsgi_temp_path {dir}/t4; scgi_temp_path {dir}/t5;
           server {{ listen {listen}; location / {{
             fastcgi_pass unix:{socket}; fastcgi_buffering off; fastcgi_request_buffering off;
             fastcgi_read_timeout 600;
             fastcgi_param SCRIPT_FILENAME {backend}; fastcgi_param GIT_PROJECT_ROOT {dir}/plain;
             fastcgi_param GIT_HTTP_EXPORT_ALL 1; fastcgi_param PATH_INFO $uri;
             fastcgi_param QUERY_STRING $query_string;
             fastcgi_param REQUEST_METHOD $request_method; fastcgi_param CONTENT_TYPE $content_type;
             fastcgi_param CONTENT_LENGTH $content_length; fastcgi_param REMOTE_USER bench;
             fastcgi_param REMOTE_ADDR $remote_addr;
         }} }} }}"
    ))
}

/// Runs the Git client operations.
struct Clients<'a> {
    dir: &'a Path,
    fleet: &'a Fleet,
    nginx: &'a Nginx,
}

impl Clients<'_> {
    fn listing(&self, rounds: usize) -> anyhow::Result<()> {
        let list = |url: &str| {
            let mut command = client(self.dir, &self.fleet.settings);
            timed(|| stdout_of(command.args(["ls-remote", "-q", url])).map(drop))
        };
        let urls = [&self.fleet.router, &self.fleet.agent, &self.nginx.repository("read")]
            .map(String::clone);
        let durations = alternate(rounds, 3, |variant, _| list(&urls[variant]))?;
        print_table("ls-remote", &["router", "agent directly", "http-backend"], &durations);
        Ok(())
    }

    fn clones(&self, rounds: usize) -> anyhow::Result<()> {
        let to = self.dir.join("clone");
        let clone = |url: &str| {
            let mut command = client(self.dir, &self.fleet.settings);
            let durations = timed(|| {
                stdout_of(command.args(["clone", "-q", "--bare", url]).arg(&to)).map(drop)
            });
            std::fs::remove_dir_all(&to)?;
            durations
        };
        let urls = [&self.fleet.router, &self.fleet.agent, &self.nginx.repository("read")]
            .map(String::clone);
        let durations = alternate(rounds, 3, |variant, _| clone(&urls[variant]))?;
        print_table("clone", &["router", "agent directly", "http-backend"], &durations);
        Ok(())
    }

    fn pushes(&self, rounds: usize) -> anyhow::Result<()> {
        let source = self.dir.join("source");
        let three = ["one", "two", "three"].map(|name| self.nginx.repository(name));
        let durations = alternate(rounds, 3, |variant, round| {
            let message = format!("{variant} {round}");
            let commit =
                git(&source, &["commit-tree", "HEAD^{tree}", "-p", "HEAD", "-m", &message]);
            let refspec = format!("{commit}:refs/heads/b{variant}-{round}");
            let to = match variant {
                0 => std::slice::from_ref(&self.fleet.router),
                1 => &three[..],
                _ => &three[..1],
            };
            timed(|| push_concurrently(&source, to, &refspec))
        })?;
        print_table(
            "push",
            &["router, three replicas", "http-backend, three at once", "http-backend, one"],
            &durations,
        );
        Ok(())
    }
}

/// Pushes to all URLs concurrently.
fn push_concurrently(source: &Path, to: &[String], refspec: &str) -> anyhow::Result<()> {
    let started: Result<Vec<Child>, _> = to
        .iter()
        .map(|url| {
            let mut command = client(source, &[]);
            command.args(["push", "-q", url, refspec]).stderr(Stdio::null()).spawn()
        })
        .collect();
    for mut child in started? {
        ensure!(child.wait()?.success(), "a push failed");
    }
    Ok(())
}

/// Runs the variants in alternation and returns the durations per variant.
fn alternate(
    rounds: usize,
    variants: usize,
    mut run_once: impl FnMut(usize, usize) -> anyhow::Result<Duration>,
) -> anyhow::Result<Vec<Vec<Duration>>> {
    let mut durations = vec![Vec::with_capacity(rounds); variants];
    // Round 0 warms the disk cache and is not counted.
    for round in 0..=rounds {
        for (variant, times) in durations.iter_mut().enumerate() {
            let time = run_once(variant, round)?;
            if round > 0 {
                times.push(time);
            }
        }
    }
    Ok(durations)
}

fn print_table(operation: &str, names: &[&str], durations: &[Vec<Duration>]) {
    let medians: Vec<f64> = durations.iter().map(|times| median(times)).collect();
    for (name, time) in names.iter().zip(&medians) {
        let ratios = medians
            .iter()
            .map(|other| format!("{:6.3}", time / other))
            .collect::<Vec<_>>()
            .join(" ");
        println!("{operation:10} {name:28} {:9.1} ms   ratios: {ratios}", time * 1e3);
    }
}

fn median(times: &[Duration]) -> f64 {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).map_or(0.0, Duration::as_secs_f64)
}

fn timed(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Duration> {
    let start = Instant::now();
    work()?;
    Ok(start.elapsed())
}

/// Builds a Git command with additional `KEY=VALUE` settings.
fn client(dir: &Path, settings: &[String]) -> Command {
    let mut command = git_command(dir);
    command.args(["-c", "protocol.version=2"]);
    command.args(settings.iter().flat_map(|setting| ["-c", setting.as_str()]));
    command
}

/// Runs a command and returns its stdout. The error includes its stderr.
fn stdout_of(command: &mut Command) -> anyhow::Result<String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .with_context(|| format!("failed to run {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}: {stderr}", output.status);
    Ok(String::from_utf8(output.stdout)?.trim_end().to_owned())
}
