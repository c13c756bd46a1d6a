//! A fleet that trusts signed tokens, and the runner of the steps that use it.

use serde_json::json;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use trued_testkit::engine::TestDatabase;
use trued_testkit::fleet::TestFleet;
use trued_testkit::git::{isolate, output_text};
use trued_testkit::jwt::Issuer;
use trued_testkit::port::free_port;
use trued_testkit::process::program;
use trued_testkit::up::QUIET_SCHEDULE;

pub const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/content_api");

/// The timeouts keep a busy test machine from looking like a failed fileserver.
const SETTINGS: &str = "[router]\nper_try_timeout = \"30s\"\ndeadline = \"60s\"\n\
     hide_refs = [\"refs/heads/embargo\"]\n\
     [heartbeat]\ninterval = \"1s\"\ntimeout = \"30s\"\n";
const HOOK: &str = "#!/bin/sh\n\
     if grep -q refs/heads/frozen; then echo 'the hook says no'; exit 1; fi\n";
/// The issuer whose tokens `libraries.py` signs.
const SECOND_ISSUER: &str = "\n[[git]]\nissuer = \"https://pyjwt.example\"\n\
     audience = \"trued-git\"\nkeys = [\"pyjwt.pem\"]\n";

/// Three fileservers, a worker and routers, with a pre-receive hook and no anonymous access.
pub struct Fixture {
    pub fleet: TestFleet,
    pub issuer: Issuer,
    variables: Vec<(&'static str, String)>,
    failures: Vec<String>,
    directory: tempfile::TempDir,
}

impl Fixture {
    pub fn start(routers: usize, more_settings: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let issuer = Issuer::new(root);
        let issuers_file = with_second_issuer(&issuer.issuers_file(), root);
        let hook = root.join("pre-receive");
        std::fs::write(&hook, HOOK).unwrap();
        std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755)).unwrap();
        let store = root.join("lfs");
        std::fs::create_dir(&store).unwrap();
        let settings = format!(
            "{SETTINGS}[goals]\nschedule = \"{QUIET_SCHEDULE}\"\n[jwt]\nissuers_file = \"{}\"\n\
             [push]\nlease = \"5s\"\npre_receive_hook = \"{}\"\npre_receive_timeout = \"30s\"\n\
             [lfs]\nurl = \"{}\"\n{more_settings}",
            issuers_file.display(),
            hook.display(),
            store.display()
        );
        let mut fleet = TestFleet::start(root, &TestDatabase::sqlite(root).url, 3, &settings);
        fleet.start_worker();

        let mut addresses = Vec::new();
        let mut ssh_address = String::new();
        for number in 1..=routers {
            ssh_address = format!("127.0.0.1:{}", free_port());
            fleet.environment = vec![("TRUED_SSH__LISTEN".to_owned(), ssh_address.clone())];
            addresses.push(fleet.add_router(&format!("rt-{number}"), &[]).git);
        }
        let agents: Vec<_> = fleet.agents.iter().map(|agent| agent.pid().to_string()).collect();
        let routers: Vec<_> = fleet.routers.iter().map(|router| router.pid().to_string()).collect();
        let variables = vec![
            ("FLEET", root.display().to_string()),
            ("ROUTERS", addresses.join(" ")),
            ("ROUTER_PIDS", routers.join(" ")),
            ("AGENT_PIDS", agents.join(" ")),
            ("SSH_ADDRESS", ssh_address),
            ("OPERATOR_API", fleet.url.clone()),
        ];
        Self { fleet, issuer, variables, failures: Vec::new(), directory }
    }

    /// Appends a router with this environment to `ROUTERS`, but not to `ROUTER_PIDS`.
    pub fn add_router(&mut self, environment: &[(&str, &str)]) {
        let owned = environment.iter().map(|&(name, value)| (name.to_owned(), value.to_owned()));
        self.fleet.environment = owned.collect();
        let name = format!("rt-{}", self.fleet.routers.len() + 1);
        let address = self.fleet.add_router(&name, &[]).git;
        let (_, routers) = self.variables.iter_mut().find(|(name, _)| *name == "ROUTERS").unwrap();
        *routers = format!("{routers} {address}");
    }

    /// Sets a variable for the following steps.
    pub fn set(&mut self, name: &'static str, value: &str) {
        self.variables.push((name, value.to_owned()));
    }

    /// Runs a step in a directory of its own. Steps use different repositories, so a failure is
    /// kept for [`Self::finish`] and does not hide those of later steps.
    pub fn step(&mut self, module: &str, function: &str) {
        let work_dir = self.directory.path().join(function);
        std::fs::create_dir(&work_dir).unwrap();
        let limited = json!({"write": ["acme/*"], "refs": ["refs/heads/agent/*"]});
        let tokens = json!({
            "admin": self.issuer.sign("platform", json!({"admin": ["acme/**"]})),
            "writer": self.issuer.sign("ann", json!({"write": ["acme/*"]})),
            "reader": self.issuer.sign("rita", json!({"read": ["acme/*"]})),
            "agent": self.issuer.sign("agent", limited.clone()),
            "limited_admin": self.issuer.sign("lee", json!({"admin": ["acme/*"], "refs": []})),
            "forker": self.issuer.sign("fay", json!({"read": ["acme/guarded"], "admin": ["fay/*"]})),
            "both": self.issuer.sign("bo", json!({"admin": ["acme/*", "fay/*"]})),
            "lister": self.issuer.sign("lis", json!({"admin": ["lis/*", "team/*"]})),
            "ann_reading": self.issuer.sign("ann", json!({"read": ["acme/*"]})),
            "ann_limited": self.issuer.sign("ann", limited),
            "outsider": self.issuer.sign("otto", json!({"admin": ["other/*"]})),
        });
        let call = format!(
            "import sys; sys.path.insert(0, sys.argv[1]); import {module}; {module}.{function}()"
        );
        let output = isolate(&mut Command::new("python3"))
            .args(["-B", "-c", &call, SCRIPTS])
            .current_dir(work_dir)
            .envs(self.variables.clone())
            .env("TOKENS", tokens.to_string())
            .env("PROGRAM", program())
            .env("no_proxy", "*")
            .env_remove("TRUED_TOKEN")
            .output()
            .expect("run python");
        if !output.status.success() {
            self.failures.push(format!("{module}.{function}: {}", output_text(&output)));
        }
    }

    /// Fails if any step did.
    pub fn finish(self) {
        assert!(self.failures.is_empty(), "{}\n{}", self.failures.join("\n"), self.fleet.logs());
    }
}

/// Adds [`SECOND_ISSUER`] to the file, and writes its private key to `pyjwt.key` in `root`.
fn with_second_issuer(issuers_file: &Path, root: &Path) -> PathBuf {
    let commands = "openssl genpkey -algorithm ed25519 -out pyjwt.key && \
         openssl pkey -in pyjwt.key -pubout -out \"$0\"";
    let mut shell = Command::new("sh");
    shell.args(["-c", commands]).arg(issuers_file.with_file_name("pyjwt.pem")).current_dir(root);
    let output = shell.output().expect("run openssl");
    assert!(output.status.success(), "{}", output_text(&output));
    let text = std::fs::read_to_string(issuers_file).unwrap();
    std::fs::write(issuers_file, text + SECOND_ISSUER).unwrap();
    issuers_file.to_owned()
}

/// Whether Python can import the comma-separated modules. If not, records a skip.
pub fn has_python_modules(modules: &str) -> bool {
    let output = Command::new("python3").args(["-c", &format!("import {modules}")]).output();
    let are_installed = output.is_ok_and(|output| output.status.success());
    if !are_installed {
        trued_testkit::skip(&format!("Python cannot import {modules}"));
    }
    are_installed
}
