//! `trued mirror`: manages pull mirrors.

use super::args::{GlobalArgs, MirrorCommand, MirrorSettingsArgs, MirrorSubcommand};
use super::client::ApiClient;
use super::confirm::confirm_by_name;
use super::failure::{CliError, Exit};
use super::import;
use super::output::{self, format_optional_timestamp};
use anyhow::Context as _;
use std::io::Read as _;
use std::path::Path;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_api_types::{
    AddMirrorRequest, AddMirrorResponse, ChangeResponse, MirrorDetails, MirrorList,
    RemoveMirrorRequest, SetMirrorRequest,
};
use trued_config::value;
use trued_git::Git;
use trued_model::DurationMs;
use trued_model::fleet::ObjectFormat;
use trued_model::humanize::{format_duration, truncate};
use trued_model::mirror::MirrorCredentials;
use trued_runtime::clock;
use trued_upstream::{Upstream, UpstreamOptions, UpstreamUrl};

/// Maximum size of a credentials file in bytes.
const MAX_FILE_LEN: usize = 256 << 10;

/// Runs `trued mirror`.
///
/// # Errors
/// Fails if a file is unreadable, or if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: MirrorCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let response: ChangeResponse = match args.verb {
        MirrorSubcommand::Add { name, url, object_format, yes, settings, change } => {
            let (interval_ms, credentials) = read_settings(&settings)?;
            let mut request = AddMirrorRequest {
                name,
                url,
                refs: settings.refs,
                interval_ms,
                credentials: credentials.unwrap_or_default(),
                overwrite: false,
                reason: change.reason.clone(),
                dry_run: true,
            };
            // The preview checks the settings and the role before a repository is created.
            let mut added: AddMirrorResponse = client.post(&["mirrors"], &request).await?;
            if !change.dry_run {
                if added.has_refs.is_none() {
                    let format = match object_format {
                        Some(format) => format,
                        None => query_format(global, &request)
                            .await
                            .context("cannot query the upstream")?,
                    };
                    import::create_empty(global, &request.name, format, None, &change).await?;
                } else if added.has_refs == Some(true) {
                    let consequence = "pulls will overwrite and delete refs, and pushes will fail";
                    confirm_by_name(&request.name, consequence, yes)?;
                    request.overwrite = true;
                }
                request.dry_run = false;
                added = client.post(&["mirrors"], &request).await?;
            }
            ChangeResponse { message: added.message, changed: added.changed }
        }
        MirrorSubcommand::List => return list(global, &client).await,
        MirrorSubcommand::Show { name } => {
            let mirror: MirrorDetails = client.get(&["mirrors", &name], &[]).await?;
            output::print_value(global.output, &mirror, || render(&mirror))?;
            return Ok(Exit::Done);
        }
        MirrorSubcommand::Set { name, settings, change } => {
            let (interval_ms, credentials) = read_settings(&settings)?;
            let (refs, reason, dry_run) = (settings.refs, change.reason, change.dry_run);
            let request = SetMirrorRequest { refs, interval_ms, credentials, reason, dry_run };
            client.put(&["mirrors", &name], &request).await?
        }
        MirrorSubcommand::Sync { name } => {
            client.post(&["mirrors", &name, "sync"], &serde_json::json!({})).await?
        }
        MirrorSubcommand::Remove { name, change } => {
            let request = RemoveMirrorRequest { reason: change.reason, dry_run: change.dry_run };
            client.post(&["mirrors", &name, "remove"], &request).await?
        }
    };
    output::print_value(global.output, &response, || response.message.clone())?;
    Ok(Exit::Done)
}

/// Returns the interval and the credentials, each only if an option sets it.
fn read_settings(
    args: &MirrorSettingsArgs,
) -> Result<(Option<DurationMs>, Option<MirrorCredentials>), CliError> {
    let interval = args.interval.as_deref().map(value::duration).transpose();
    let credentials = MirrorCredentials {
        username: args.source_user.clone(),
        token: args.source_token_file.as_deref().map(read_secret).transpose()?,
        ssh_private_key: args.source_key_file.as_deref().map(read_secret).transpose()?,
        known_hosts: args.known_hosts_file.as_deref().map(read_secret).transpose()?,
    };
    let is_given = credentials != MirrorCredentials::default();
    Ok((interval.map_err(CliError::usage)?, is_given.then_some(credentials)))
}

fn read_secret(path: &Path) -> Result<String, CliError> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_FILE_LEN as u64 + 1).read_to_string(&mut text))
        .map_err(|error| CliError::usage(format!("{}: {error}", path.display())))?;
    if text.trim().is_empty() || text.len() > MAX_FILE_LEN {
        return Err(CliError::usage(format!("{} is empty or too large", path.display())));
    }
    Ok(text.trim().to_owned())
}

/// Returns the upstream's object format. One that advertises none uses SHA-1.
async fn query_format(
    global: &GlobalArgs,
    request: &AddMirrorRequest,
) -> anyhow::Result<ObjectFormat> {
    let scratch = tempfile::tempdir()?;
    let options = UpstreamOptions {
        git: Git::find(scratch.path())?.with_memory_limit(super::settings::git_memory(global)?),
        scratch: scratch.path().to_owned(),
        outbound: super::settings::outbound(global)?,
        timeout: Duration::from_mins(5),
        cancel: CancellationToken::new(),
    };
    let url: UpstreamUrl = request.url.parse()?;
    let upstream = Upstream::connect(&url, request.credentials.clone().into(), options).await?;
    Ok(upstream.list_refs().await?.format.unwrap_or(ObjectFormat::Sha1))
}

async fn list(global: &GlobalArgs, client: &ApiClient) -> anyhow::Result<Exit> {
    let mut all = MirrorList { mirrors: Vec::new(), next: Some(String::new()) };
    while let Some(after) = all.next.take() {
        let page: MirrorList = client.get(&["mirrors"], &[("after", after)]).await?;
        all.mirrors.extend(page.mirrors);
        all.next = page.next;
    }
    let row = |mirror: &MirrorDetails| {
        let problem = mirror.error.as_ref().or(mirror.lfs_warning.as_ref());
        vec![
            mirror.name.clone(),
            mirror.url.clone(),
            format_duration(mirror.lag_ms),
            format_optional_timestamp(mirror.pulled_at, clock::now()),
            problem.map_or_else(|| "-".to_owned(), |text| truncate(text, 60)),
        ]
    };
    output::print_value(global.output, &all, || {
        let columns = ["NAME", "UPSTREAM", "LAG", "LAST SUCCESS", "PROBLEM"];
        output::table(&columns, all.mirrors.iter().map(row))
    })?;
    Ok(Exit::Done)
}

/// Renders a mirror's settings and state as lines of text.
#[must_use]
pub fn render(mirror: &MirrorDetails) -> String {
    let note = |label: &str, text: Option<&String>| {
        text.map_or_else(String::new, |text| format!("{label}: {}\n", output::single_line(text)))
    };
    format!(
        "mirror of {} ({}), pulled every {}\nlag {}; last successful pull: {}\n{}{}",
        mirror.url,
        mirror.refs.join(" "),
        format_duration(mirror.interval_ms),
        format_duration(mirror.lag_ms),
        format_optional_timestamp(mirror.pulled_at, clock::now()),
        note("the last pull failed", mirror.error.as_ref()),
        note("warning", mirror.lfs_warning.as_ref()),
    )
}
