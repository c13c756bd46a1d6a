//! Sends one request of a user with `git`, `curl` or `trued`, and classifies the response.

use super::components::{ChaosFleet, ROUTERS, api_command};
use super::ledger::PushOutcome;
use super::network::Network;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use trued_testkit::git::{isolate, output_text};
use trued_testkit::process::output_with_input;
use trued_testkit::ssh::{SshClient, require_openssh};

/// Seconds after which a client gives up. Longer than any fault.
pub const TIMEOUT: &str = "90";
/// An apply first simulates the fleet, which is slow in a debug build.
const COMMAND_TIMEOUT: &str = "200";

/// The role of an API token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Viewer,
    Planner,
    Operator,
    Admin,
}

/// The access of a Git client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    Read,
    Write,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Served,
    /// Refused for a reason that the model expects.
    Refused,
    /// Failed with an invitation to try again.
    Busy,
    Failed,
}

pub struct Response {
    pub verdict: Verdict,
    pub body: String,
    /// The body and all diagnostics.
    pub text: String,
}

impl Response {
    fn of(command: &mut Command) -> Self {
        Self::from_output(&command.output().expect("run a client"))
    }

    fn from_output(output: &Output) -> Self {
        let text = format!("{}{}", output_text(output), output.status);
        let invitations = ["try again", "returned error: 503", "returned error: 429"];
        let verdict = if output.status.success() {
            Verdict::Served
        } else if invitations.iter().any(|invitation| text.contains(invitation)) {
            Verdict::Busy
        } else {
            Verdict::Failed
        };
        Self { verdict, body: String::from_utf8_lossy(&output.stdout).into_owned(), text }
    }

    /// Takes a failure with one of these reasons for a deliberate refusal.
    pub fn refusable(mut self, reasons: &[&str]) -> Self {
        if !self.is_served() && reasons.iter().any(|reason| self.text.contains(reason)) {
            self.verdict = Verdict::Refused;
        }
        self
    }

    pub fn is_served(&self) -> bool {
        self.verdict == Verdict::Served
    }

    pub fn is_answered(&self) -> bool {
        matches!(self.verdict, Verdict::Served | Verdict::Refused)
    }

    /// The outcome of a change whose failure does not say whether it was made.
    pub fn outcome(&self) -> PushOutcome {
        if self.is_served() { PushOutcome::Acknowledged } else { PushOutcome::Unknown }
    }

    pub fn served(self) -> Option<String> {
        self.is_served().then_some(self.body)
    }

    pub fn json(self) -> Option<Value> {
        self.served().map(|body| serde_json::from_str(&body).expect(&body))
    }
}

/// A repository's URL on one router, and the Git setting that holds the credential for it.
pub struct Remote {
    pub router: usize,
    pub url: String,
    pub credential: String,
}

impl Remote {
    pub fn git(&self, directory: &Path, timeout: &str, arguments: &[&str]) -> Response {
        let mut command = Command::new("timeout");
        command.args(["-s", "KILL", timeout, "git", "-c", &self.credential]).args(arguments);
        Response::of(isolate(&mut command).env_remove("GIT_SSH_COMMAND").current_dir(directory))
    }
}

pub fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

pub fn http(method: &str, url: &str, headers: &[String], body: Option<&str>) -> Response {
    let mut command = Command::new("curl");
    command.args(["-q", "-sSL", "--fail-with-body", "--noproxy", "*", "-m", TIMEOUT]);
    command.args(headers.iter().flat_map(|header| ["-H", header]));
    command.args(["-X", method, url]);
    let Some(body) = body else { return Response::of(&mut command) };
    // An LFS object can be too long for an argument.
    Response::from_output(&output_with_input(
        command.args(["--data-binary", "@-"]),
        body.as_bytes(),
    ))
}

/// The addresses of a fleet, and the credentials that are not limited to one repository.
pub struct Endpoints {
    pub http_urls: Vec<String>,
    pub ssh_urls: Vec<String>,
    /// Empty if OpenSSH is not installed.
    pub ssh_commands: BTreeMap<Access, String>,
    pub backup_store: PathBuf,
    recovery_key: PathBuf,
    api_tokens: BTreeMap<Role, String>,
    network: Network,
}

impl Endpoints {
    /// Registers a token for each role and an SSH key for each kind of access.
    pub fn register(fleet: &ChaosFleet) -> Self {
        let api_tokens = [Role::Viewer, Role::Planner, Role::Operator, Role::Admin].map(|role| {
            let name = format!("{role:?}").to_lowercase();
            (role, fleet.run_ok(&["token", "create", &name, "--role", &name]).trim().to_owned())
        });
        let mut ssh_commands = BTreeMap::new();
        if require_openssh() {
            for (access, user, flag) in
                [(Access::Read, "reader", "--read"), (Access::Write, "writer", "--write")]
            {
                let client = SshClient::generate(&fleet.directory, user);
                fleet.run_ok(&["ssh-key", "add", user, &client.public_key(), flag, "**"]);
                ssh_commands.insert(access, client.command_line());
            }
        }
        Self {
            http_urls: (0..ROUTERS).map(|router| fleet.http_url(router)).collect(),
            ssh_urls: (0..ROUTERS).map(|router| fleet.ssh_url(router)).collect(),
            ssh_commands,
            backup_store: fleet.directory.join("backups"),
            recovery_key: fleet.directory.join("recovery.key"),
            api_tokens: api_tokens.into(),
            network: fleet.network.clone(),
        }
    }

    /// Runs `trued ARGUMENTS -o json`.
    pub fn trued(&self, controller: usize, role: Role, arguments: &[&str]) -> Response {
        let mut command = api_command(&self.network, controller, COMMAND_TIMEOUT, arguments);
        command.env("TRUED_RECOVERY__KEY_FILE", &self.recovery_key);
        Response::of(command.args(["-o", "json"]).env("TRUED_TOKEN", &self.api_tokens[&role]))
    }
}
