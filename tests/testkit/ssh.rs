//! OpenSSH's client, isolated from the user's configuration, agent and known hosts.

use std::path::Path;
use std::process::{Command, Stdio};

/// A key pair and a private list of known hosts.
pub struct SshClient {
    /// Path of the private key.
    pub key: String,
}

/// Whether OpenSSH's client is installed. If not, records that the test is skipped.
pub fn require_openssh() -> bool {
    let installed = Command::new("ssh").arg("-V").output().is_ok();
    if !installed {
        crate::skip("OpenSSH's client is not installed");
    }
    installed
}

fn keygen(arguments: &[&str]) -> String {
    let output = Command::new("ssh-keygen").args(arguments).stdin(Stdio::null()).output();
    let output = output.expect("run ssh-keygen");
    assert!(output.status.success(), "ssh-keygen {arguments:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

impl SshClient {
    /// Generates an Ed25519 key pair. The path must not contain spaces.
    pub fn generate(directory: &Path, name: &str) -> Self {
        let key = format!("{}/{name}.key", directory.display());
        keygen(&["-q", "-t", "ed25519", "-N", "", "-C", name, "-f", &key]);
        Self { key }
    }

    /// Returns the path of the public key.
    pub fn public_key(&self) -> String {
        format!("{}.pub", self.key)
    }

    /// Returns the key's fingerprint, including `SHA256:`.
    pub fn fingerprint(&self) -> String {
        keygen(&["-l", "-f", &self.public_key()]).split(' ').nth(1).expect("fingerprint").to_owned()
    }

    /// Signs the key with `authority` and the given options of `ssh-keygen -s`. The client offers
    /// the certificate from then on.
    pub fn certify(&self, authority: &Self, options: &[&str]) {
        let public_key = self.public_key();
        keygen(
            &[&["-q", "-s", &authority.key, "-I", "test"], options, &[public_key.as_str()]]
                .concat(),
        );
    }

    /// Returns the command for `GIT_SSH_COMMAND`. The client trusts the first host key that it
    /// receives, and then requires that key from every server. `BatchMode` is off because it would
    /// hide the reason for a rejection.
    pub fn command_line(&self) -> String {
        format!(
            "ssh -F /dev/null -i {0} -oIdentitiesOnly=yes -oIdentityAgent=none \
             -oUserKnownHostsFile={0}.hosts -oGlobalKnownHostsFile=/dev/null -oHostKeyAlias=trued \
             -oStrictHostKeyChecking=accept-new -oUpdateHostKeys=no -oPasswordAuthentication=no",
            self.key
        )
    }
}
