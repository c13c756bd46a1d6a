//! Credentials for an upstream, and the `ssh` command that uses them.

use std::fmt::{self, Write as _};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use trued_model::mirror::MirrorCredentials;

/// User name sent with a token by default. Most forges accept any name.
const DEFAULT_USERNAME: &str = "git";
/// Makes `ssh` reject unknown host keys, never prompt, and detect a dead connection.
const SSH_OPTIONS: &str = "-o BatchMode=yes -o StrictHostKeyChecking=yes -o ConnectTimeout=30 \
     -o ServerAliveInterval=15 -o ServerAliveCountMax=4";

/// Credentials for one upstream. Fields that do not apply to its transport are ignored.
#[derive(Clone, Default)]
pub struct Credentials {
    /// HTTP user name. Defaults to `git`.
    pub username: Option<String>,
    /// HTTP password or access token.
    pub token: Option<String>,
    /// Content of an SSH private key file without a passphrase.
    pub ssh_private_key: Option<String>,
    /// Content of a `known_hosts` file with the upstream's host keys.
    pub known_hosts: Option<String>,
    /// Uses the current user's SSH configuration, agent, keys, known hosts and `GIT_SSH_COMMAND`
    /// instead of the two fields above. Servers must not set this.
    pub inherit_ssh: bool,
}

impl From<MirrorCredentials> for Credentials {
    fn from(stored: MirrorCredentials) -> Self {
        let MirrorCredentials { username, token, ssh_private_key, known_hosts } = stored;
        Self { username, token, ssh_private_key, known_hosts, inherit_ssh: false }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Credentials").finish_non_exhaustive()
    }
}

impl Credentials {
    /// Returns the encoded user name and token for HTTP basic authentication.
    pub(crate) fn basic(&self) -> Option<String> {
        let username = self.username.as_deref().unwrap_or(DEFAULT_USERNAME);
        self.token.as_ref().map(|token| STANDARD.encode(format!("{username}:{token}")))
    }

    /// Returns a shell command that runs `ssh`. Writes the files that it needs to `directory`.
    pub(crate) fn ssh_command(&self, directory: &Path) -> anyhow::Result<String> {
        if self.inherit_ssh {
            // Git runs with a cleared environment.
            let mut variables = String::new();
            for name in ["HOME", "USER", "SSH_AUTH_SOCK"] {
                if let Ok(value) = std::env::var(name) {
                    write!(variables, "{name}={} ", quote(&value))?;
                }
            }
            let ssh = std::env::var("GIT_SSH_COMMAND").unwrap_or_else(|_| "ssh".to_owned());
            return Ok(format!("{variables}{ssh} {SSH_OPTIONS}"));
        }

        let (Some(key), Some(known_hosts)) = (&self.ssh_private_key, &self.known_hosts) else {
            anyhow::bail!("an SSH upstream requires a private key and its known host keys");
        };
        let file_option = |option: &str, content: &str| -> anyhow::Result<String> {
            // `ssh` expands `%` in these options, and splits an unquoted value at spaces.
            let path = write_private(directory, option, content)?.replace('%', "%%");
            Ok(quote(&format!("{option}=\"{path}\"")))
        };
        Ok(format!(
            "ssh -F /dev/null {SSH_OPTIONS} -o IdentitiesOnly=yes -o IdentityAgent=none \
             -o GlobalKnownHostsFile=/dev/null -o UpdateHostKeys=no -o {} -o {}",
            file_option("IdentityFile", key)?,
            file_option("UserKnownHostsFile", known_hosts)?,
        ))
    }
}

/// Creates a file with mode 0600 and returns its path. Adds the final newline that `ssh` requires.
pub(crate) fn write_private(directory: &Path, name: &str, content: &str) -> anyhow::Result<String> {
    let path = std::path::absolute(directory.join(name))?;
    let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(&path);
    file.and_then(|mut file| writeln!(file, "{}", content.trim()))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path.display().to_string())
}

/// Quotes a word for the shell.
pub(crate) fn quote(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
