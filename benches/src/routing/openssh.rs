//! OpenSSH's client and server with private keys and configuration.

use crate::herd::fleet::stdout_of;
use anyhow::{Context as _, ensure};
use std::fs::File;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const SSHD: &str = "/usr/sbin/sshd";
/// Both servers support these, but would not choose the same by default.
const ALGORITHMS: &str = "-oCiphers=aes256-gcm@openssh.com -oKexAlgorithms=curve25519-sha256";
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A key pair, in a directory that also serves as scratch space.
#[derive(Debug)]
pub(super) struct SshClient {
    pub(super) directory: TempDir,
    /// Path of the private key.
    key: String,
}

impl SshClient {
    pub(super) fn generate() -> anyhow::Result<Self> {
        let directory = tempfile::tempdir()?;
        let key = format!("{}/key", directory.path().display());
        stdout_of(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f", &key]))?;
        Ok(Self { directory, key })
    }

    pub(super) fn public_key(&self) -> String {
        format!("{}.pub", self.key)
    }

    /// Builds a git command that ignores the user's git and SSH configuration.
    pub(super) fn git(&self, directory: &Path) -> Command {
        let ssh = format!(
            "ssh -F /dev/null -i '{}' -oIdentitiesOnly=yes -oIdentityAgent=none -oBatchMode=yes \
             -oUserKnownHostsFile=/dev/null -oGlobalKnownHostsFile=/dev/null \
             -oStrictHostKeyChecking=no {ALGORITHMS}",
            self.key
        );
        let mut command = Command::new("git");
        command.env("GIT_CONFIG_NOSYSTEM", "1").env("GIT_CONFIG_GLOBAL", "/dev/null");
        command.env("GIT_SSH_COMMAND", ssh).current_dir(directory);
        command
    }

    /// Makes and deletes a bare clone. Returns the duration of the clone.
    pub(super) fn time_clone(&self, url: &str) -> anyhow::Result<Duration> {
        let clone = tempfile::tempdir_in(&self.directory)?;
        let started = Instant::now();
        stdout_of(self.git(clone.path()).args(["clone", "-q", "--bare", url, "."]))?;
        Ok(started.elapsed())
    }
}

/// An `sshd` on loopback that admits one client as the current user. Dropping it stops the server.
#[derive(Debug)]
pub(super) struct Sshd {
    process: Child,
    pub(super) port: u16,
}

impl Sshd {
    pub(super) async fn start(client: &SshClient) -> anyhow::Result<Self> {
        if rustix::process::geteuid().is_root() {
            // Needed for privilege separation, and normally created by the service manager.
            std::fs::create_dir_all("/run/sshd").context("cannot create /run/sshd")?;
        }
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?.port();
        let directory = client.directory.path();
        let config = directory.join("sshd_config");
        let log = directory.join("sshd.log");
        // A private `HOME` keeps the user's shell startup files out of the measurement.
        let settings = format!(
            "ListenAddress 127.0.0.1:{port}\nHostKey \"{0}\"\nAuthorizedKeysFile \"{0}.pub\"\n\
             AuthenticationMethods publickey\nStrictModes no\nPidFile none\nPermitUserRC no\n\
             AcceptEnv GIT_PROTOCOL\nSetEnv \"HOME={1}\" \"PATH={2}\"\n",
            client.key,
            directory.display(),
            std::env::var("PATH")?
        );
        std::fs::write(&config, settings)?;
        let mut command = Command::new(SSHD);
        command.args(["-D", "-e", "-f"]).arg(config).stderr(File::create(&log)?);
        let process = command.spawn().with_context(|| format!("failed to run {SSHD}"))?;
        let mut server = Self { process, port };
        let started = Instant::now();
        while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
            ensure!(
                started.elapsed() < START_TIMEOUT && server.process.try_wait()?.is_none(),
                "sshd did not start:\n{}",
                std::fs::read_to_string(&log)?
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(server)
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
