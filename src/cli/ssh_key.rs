//! `trued ssh-key`: manages the SSH keys of Git clients.

use super::args::{GlobalArgs, SshKeyCommand, SshKeySubcommand};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{self, format_optional_timestamp};
use super::token::format_validity;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;
use trued_api_types::{
    AddSshKeyRequest, ChangeResponse, RemoveSshKeyRequest, SshKeyDetails, SshKeyList,
};
use trued_config::value;
use trued_model::Timestamp;
use trued_model::ssh_key::{MAX_FILE_LEN, SshPublicKey};

/// Runs `trued ssh-key`.
///
/// # Errors
/// Fails if the key file is invalid, or if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: SshKeyCommand) -> anyhow::Result<Exit> {
    let response: ChangeResponse = match args.verb {
        SshKeySubcommand::Add { user, file, read, write, length, change } => {
            let ttl_ms =
                length.map(|text| value::duration(&text)).transpose().map_err(CliError::usage)?;
            let public_key = read_public_key(&file)
                .map_err(|error| CliError::usage(format!("{}: {error}", file.display())))?;
            let (reason, dry_run) = (change.reason, change.dry_run);
            let request =
                AddSshKeyRequest { user, public_key, read, write, ttl_ms, reason, dry_run };
            ApiClient::new(global)?.post(&["ssh-keys"], &request).await?
        }
        SshKeySubcommand::List => return list(global).await,
        SshKeySubcommand::Remove { fingerprint, change } => {
            let reason = change
                .reason
                .ok_or_else(|| CliError::missing_reason("removing a key requires --reason"))?;
            let request = RemoveSshKeyRequest { fingerprint, reason, dry_run: change.dry_run };
            ApiClient::new(global)?.post(&["ssh-keys", "remove"], &request).await?
        }
    };
    output::print_value(global.output, &response, || response.message.clone())?;
    Ok(Exit::Done)
}

/// Reads and validates a key file, so that a private key never leaves this machine.
fn read_public_key(path: &Path) -> anyhow::Result<String> {
    let mut text = String::new();
    File::open(path)?.take(u64::try_from(MAX_FILE_LEN)? + 1).read_to_string(&mut text)?;
    text.parse::<SshPublicKey>()?;
    Ok(text)
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let (client, mut after) = (ApiClient::new(global)?, String::new());
    let mut all = SshKeyList { now: 0, keys: Vec::new(), next: None };
    loop {
        let page: SshKeyList = client.get(&["ssh-keys"], &[("after", after)]).await?;
        all.now = page.now;
        all.keys.extend(page.keys);
        match page.next {
            Some(next) => after = next,
            None => break,
        }
    }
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
