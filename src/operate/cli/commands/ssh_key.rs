//! `trued ssh-key`: manages the SSH keys of Git clients.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::commands::token::format_validity;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, format_optional_timestamp};
use clap::{Args, Subcommand};
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use trued_api_types::{
    AddSshKey, AddSshKeyRequest, ChangeResponse, ListSshKeys, RemoveSshKey, RemoveSshKeyRequest,
    SshKeyDetails, SshKeyList,
};
use trued_git::ssh_key::{self, MAX_FILE_LEN};
use trued_model::settings::value;
use trued_model::{Millis, Timestamp};

#[derive(Debug, Args)]
pub struct SshKeyCommand {
    #[command(subcommand)]
    pub subcommand: SshKeySubcommand,
}

#[derive(Debug, Subcommand)]
pub enum SshKeySubcommand {
    /// Add a public key. It works on every router at once.
    ///
    /// In patterns, * matches within one path segment and ** across segments.
    #[command(after_help = examples(&[
        "trued ssh-key add ann ~/.ssh/id_ed25519.pub --read '**' --write 'team/*'",
    ]))]
    Add {
        /// User recorded for pushes. A user can have several keys.
        user: String,
        /// File with one Ed25519, ECDSA or RSA public key in OpenSSH format.
        file: PathBuf,
        /// Repositories that the key may read.
        #[arg(long, value_name = "PATTERN", num_args = 1.., required_unless_present = "write")]
        read: Vec<String>,
        /// Repositories that the key may read and push to.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        write: Vec<String>,
        /// Lifetime of the key. By default it is valid until removed.
        #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
        length: Option<Duration>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List SSH keys with their users, patterns and last use.
    #[command(after_help = examples(&["trued ssh-key list"]))]
    List,
    /// Remove an SSH key. Routers reject it within five seconds, also on open connections.
    #[command(after_help = examples(&[
        "trued ssh-key remove SHA256:gJG4bxt93UoP7SFvaKKaMCxByU6nFByFIep/RXCe1jQ --reason lost",
    ]))]
    Remove {
        /// Fingerprint from `trued ssh-key list` or `ssh-keygen -l`, including "SHA256:".
        fingerprint: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: SshKeyCommand) -> anyhow::Result<Exit> {
    let response: ChangeResponse = match args.subcommand {
        SshKeySubcommand::Add { user, file, read, write, length, change } => {
            let public_key = read_public_key(&file)
                .map_err(|error| CliError::usage(format!("{}: {error}", file.display())))?;
            let request = AddSshKeyRequest {
                user,
                public_key,
                read,
                write,
                ttl_ms: length.map(Millis::from),
                reason: change.reason,
                dry_run: change.dry_run,
            };
            ApiClient::new(global)?.call_with(AddSshKey, &request).await?
        }
        SshKeySubcommand::List => return list(global).await,
        SshKeySubcommand::Remove { fingerprint, change } => {
            let reason = change.required_reason("removing a key")?;
            let request = RemoveSshKeyRequest { fingerprint, reason, dry_run: change.dry_run };
            ApiClient::new(global)?.call_with(RemoveSshKey, &request).await?
        }
    };
    output::print_change(global.output, &response)
}

/// Reads and validates a key file, so that a private key never leaves this machine.
fn read_public_key(path: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    // The extra byte distinguishes a file that is too large from one at the limit.
    File::open(path)?.take(u64::try_from(MAX_FILE_LEN)? + 1).read_to_string(&mut text)?;
    ssh_key::parse(&text)?;
    Ok(text)
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let mut all: SshKeyList = client.list_all(ListSshKeys).await?;

    all.keys.sort_by(|left, right| left.user.cmp(&right.user));
    output::print_value(global.output, &all, || {
        let columns = ["USER", "FINGERPRINT", "READ", "WRITE", "VALID", "LAST USED", "COMMENT"];
        output::table(&columns, all.keys.iter().map(|key| table_row(key, all.now)))
    })?;
    Ok(Exit::Done)
}

fn table_row(key: &SshKeyDetails, now: Timestamp) -> Vec<String> {
    vec![
        key.user.clone(),
        key.fingerprint.clone(),
        key.read.join(" "),
        key.write.join(" "),
        match key.expires_at {
            Some(_) => format_validity(None, key.expires_at, now),
            None => "until removed".to_owned(),
        },
        format_optional_timestamp(key.used_at, now),
        key.comment.clone(),
    ]
}
