//! `trued mirror`: manages pull mirrors.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::commands::repo::import;
use crate::commands::repo::mirror::render;
use crate::confirm::confirm_by_name;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, format_optional_timestamp};
use crate::settings;
use anyhow::Context as _;
use clap::{Args, Subcommand};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use trued_api_types::{
    AddMirror, AddMirrorRequest, ChangeResponse, GetMirror, ListMirrors, MirrorDetails, MirrorList,
    RemoveMirror, RemoveMirrorRequest, SetMirror, SetMirrorRequest, SyncMirror,
};
use trued_git::Git;
use trued_model::Millis;
use trued_model::fleet::ObjectFormat;
use trued_model::humanize::{format_duration, truncate};
use trued_model::labels::Labels;
use trued_model::mirror::MirrorCredentials;
use trued_model::settings::value;
use trued_runtime::clock;
use trued_upstream::{Upstream, UpstreamOptions, UpstreamUrl};

/// Maximum size of a credentials file in bytes.
const MAX_FILE_LEN: usize = 256 << 10;

/// Timeout for querying the object format of an upstream.
const UPSTREAM_TIMEOUT: Duration = Duration::from_mins(5);

/// Maximum width of an error or warning in the list of mirrors, in characters.
const PROBLEM_WIDTH: usize = 60;

#[derive(Debug, Args)]
pub struct MirrorCommand {
    #[command(subcommand)]
    pub subcommand: MirrorSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum MirrorSubcommand {
    /// Mirror a remote repository. Creates the repository if it does not exist.
    ///
    /// Workers pull from the upstream, and client pushes are refused. With the name `OWNER/*` or
    /// `*`, each repository below URL is mirrored on its first authorized read.
    #[command(after_help = examples(&[
        "trued mirror add team/site https://example.org/site.git --pull-interval 10m",
        "trued mirror add 'acme/*' https://example.org/acme --max-staleness 0s",
    ]))]
    Add(AddMirrorArgs),
    /// List mirrors with their lag and last error.
    #[command(after_help = examples(&["trued mirror list"]))]
    List,
    /// Show a mirror's settings, lag, last error and webhook secret.
    #[command(after_help = examples(&["trued mirror show team/site"]))]
    Show {
        /// Repository name.
        name: String,
    },
    /// Change a mirror. Any credential option replaces all stored credentials.
    #[command(after_help = examples(&[
        "trued mirror set team/site --source-token-file new-token --reason rotation",
        "trued mirror set 'acme/*' --upstream https://example.org/acme-inc",
    ]))]
    Set {
        /// Repository name, or a prefix such as 'acme/*'.
        name: String,
        /// Move to this URL. Another server needs the credentials again.
        #[arg(long, value_name = "URL")]
        upstream: Option<String>,
        #[command(flatten)]
        settings: MirrorSettingsArgs,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Let the next pull follow what branch rules refuse, and trust a replaced upstream.
    ///
    /// The readers of a replaced upstream can then read the old objects until they are purged. To
    /// start afresh instead, remove the repository.
    #[command(after_help = examples(&["trued mirror accept team/site --reason 'secret removed'"]))]
    Accept {
        /// Repository name.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Request an immediate pull. Does not wait for it.
    #[command(after_help = examples(&["trued mirror sync team/site"]))]
    Sync {
        /// Repository name.
        name: String,
    },
    /// Stop mirroring and delete the credentials. The repository stays and accepts pushes.
    #[command(after_help = examples(&[
        "trued mirror remove team/site --reason 'migration complete'",
        "trued mirror remove 'acme/*' --writable --reason 'the forge is lost'",
    ]))]
    Remove {
        /// Repository name, or a prefix such as 'acme/*'.
        name: String,
        /// Also stop all mirrors of the prefix, after showing who loses access.
        #[arg(long)]
        writable: bool,
        /// Do not ask for confirmation.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

#[derive(Debug, Args)]
pub struct AddMirrorArgs {
    /// Repository name, or a prefix such as 'acme/*'.
    name: String,
    /// HTTP, HTTPS or SSH URL of the upstream, without credentials.
    #[arg(id = "upstream", value_name = "URL")]
    url: String,
    /// Object format of a new repository. By default this command queries the upstream.
    #[arg(long, value_name = "FORMAT")]
    object_format: Option<ObjectFormat>,
    /// Convert a repository that has refs, or expose a prefix to anonymous reads, without
    /// confirmation.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    settings: MirrorSettingsArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
pub struct MirrorSettingsArgs {
    /// Time between pulls. A new mirror defaults to 5m.
    #[arg(long = "pull-interval", value_name = "DURATION", value_parser = value::duration)]
    pub interval: Option<Duration>,
    /// How old the last pull may be before a read waits for another, or `none`, the default.
    #[arg(long, value_name = "DURATION", value_parser = staleness)]
    pub max_staleness: Option<Staleness>,
    /// Whether pulls obey the branch rules against rewriting and deletion.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub protected: Option<bool>,
    /// Full ref name with at most one *; repeatable. A new mirror defaults to branches and tags.
    #[arg(long = "ref-pattern", value_name = "PATTERN")]
    pub refs: Vec<String>,
    /// HTTP user name. Defaults to git.
    #[arg(long, value_name = "NAME", requires = "source_token_file")]
    pub source_user: Option<String>,
    /// File with the upstream's HTTP password or access token.
    #[arg(long, value_name = "FILE")]
    pub source_token_file: Option<PathBuf>,
    /// File with an SSH private key that has no passphrase.
    #[arg(long, value_name = "FILE", requires = "known_hosts_file")]
    pub source_key_file: Option<PathBuf>,
    /// File with the upstream's SSH host keys.
    #[arg(long, value_name = "FILE", requires = "source_key_file")]
    pub known_hosts_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Staleness {
    Unlimited,
    AtMost(Millis),
}

fn staleness(text: &str) -> Result<Staleness, String> {
    match text {
        "none" => Ok(Staleness::Unlimited),
        "0" | "0s" => Ok(Staleness::AtMost(Millis::default())),
        _ => value::duration(text).map(|limit| Staleness::AtMost(limit.into())),
    }
}

impl MirrorSettingsArgs {
    const fn max_staleness_ms(&self) -> Option<Millis> {
        match self.max_staleness {
            Some(Staleness::AtMost(limit)) => Some(limit),
            Some(Staleness::Unlimited) | None => None,
        }
    }
}

pub async fn run(global: &GlobalArgs, args: MirrorCommand) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let response: ChangeResponse = match args.subcommand {
        MirrorSubcommand::Add(args) => add(global, &client, args).await?,
        MirrorSubcommand::List => return list(global, &client).await,
        MirrorSubcommand::Show { name } => {
            let mirror = client.call(GetMirror::new(&name)).await?;
            output::print_value(global.output, &mirror, || render(&mirror))?;
            return Ok(Exit::Done);
        }
        MirrorSubcommand::Set { name, upstream, settings, change } => {
            let request = SetMirrorRequest {
                url: upstream,
                credentials: read_credentials(&settings)?,
                max_staleness_ms: settings.max_staleness_ms(),
                unlimited_staleness: settings.max_staleness == Some(Staleness::Unlimited),
                protected: settings.protected,
                accept: false,
                refs: settings.refs,
                interval_ms: settings.interval.map(Millis::from),
                reason: change.reason,
                dry_run: change.dry_run,
            };
            client.call_with(SetMirror::new(&name), &request).await?
        }
        MirrorSubcommand::Accept { name, change: ChangeArgs { reason, dry_run } } => {
            let request = SetMirrorRequest { accept: true, reason, dry_run, ..Default::default() };
            client.call_with(SetMirror::new(&name), &request).await?
        }
        MirrorSubcommand::Sync { name } => client.call(SyncMirror::new(&name)).await?,
        MirrorSubcommand::Remove { name, writable, yes, change } => {
            let ChangeArgs { reason, dry_run } = change;
            let request = RemoveMirrorRequest { writable, reason, dry_run };
            if writable && !dry_run {
                let preview = RemoveMirrorRequest { dry_run: true, ..request.clone() };
                let preview = client.call_with(RemoveMirror::new(&name), &preview).await?;
                confirm_by_name(&name, &preview.message, yes)?;
            }
            client.call_with(RemoveMirror::new(&name), &request).await?
        }
    };
    output::print_change(global.output, &response)
}

async fn add(
    global: &GlobalArgs,
    client: &ApiClient,
    args: AddMirrorArgs,
) -> anyhow::Result<ChangeResponse> {
    let AddMirrorArgs { name, url, object_format, yes, settings, change } = args;
    let mut request = AddMirrorRequest {
        name,
        url,
        credentials: read_credentials(&settings)?.unwrap_or_default(),
        max_staleness_ms: settings.max_staleness_ms(),
        protected: settings.protected,
        refs: settings.refs,
        interval_ms: settings.interval.map(Millis::from),
        overwrite: false,
        reason: change.reason.clone(),
        dry_run: true,
    };

    // The preview checks the settings and the role before a repository is created.
    let preview = client.call_with(AddMirror, &request).await?;
    if change.dry_run {
        return Ok(ChangeResponse { message: preview.message, changed: preview.changed });
    }

    if preview.exposes_private {
        let consequence = "a router allows anonymous reads, so anyone can read the private \
                           repositories that the credentials reach";
        confirm_by_name(&request.name, consequence, yes)?;
        request.overwrite = true;
    } else if preview.has_refs.is_none() && !request.name.ends_with('*') {
        let format = match object_format {
            Some(format) => format,
            None => query_format(global, &request).await.context("cannot query the upstream")?,
        };
        import::create_empty(global, &request.name, format, None, Labels::default(), &change)
            .await?;
    } else if preview.has_refs == Some(true) {
        let consequence = "pulls will overwrite and delete refs, and pushes will fail";
        confirm_by_name(&request.name, consequence, yes)?;
        request.overwrite = true;
    }

    request.dry_run = false;
    let added = client.call_with(AddMirror, &request).await?;
    Ok(ChangeResponse { message: added.message, changed: added.changed })
}

/// Returns `None` if no flag sets a credential.
fn read_credentials(args: &MirrorSettingsArgs) -> Result<Option<MirrorCredentials>, CliError> {
    let credentials = MirrorCredentials {
        username: args.source_user.clone(),
        token: args.source_token_file.as_deref().map(read_secret).transpose()?,
        ssh_private_key: args.source_key_file.as_deref().map(read_secret).transpose()?,
        known_hosts: args.known_hosts_file.as_deref().map(read_secret).transpose()?,
    };
    let is_given = credentials != MirrorCredentials::default();
    Ok(is_given.then_some(credentials))
}

fn read_secret(path: &Path) -> Result<String, CliError> {
    let mut text = String::new();
    // The extra byte distinguishes a file that is too large from one at the limit.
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
        git: Git::find(scratch.path())?.with_memory_limit(settings::git_memory(global)),
        scratch: scratch.path().to_owned(),
        outbound: settings::outbound(global)?,
        timeout: UPSTREAM_TIMEOUT,
        cancel: CancellationToken::new(),
    };
    let url: UpstreamUrl = request.url.parse()?;
    let upstream = Upstream::connect(&url, request.credentials.clone().into(), options).await?;
    Ok(upstream.list_refs().await?.format.unwrap_or(ObjectFormat::Sha1))
}

async fn list(global: &GlobalArgs, client: &ApiClient) -> anyhow::Result<Exit> {
    let all: MirrorList = client.list_all(ListMirrors).await?;

    output::print_value(global.output, &all, || {
        let columns = ["NAME", "UPSTREAM", "LAG", "LAST SUCCESS", "PROBLEM"];
        output::table(&columns, all.prefixes.iter().chain(&all.mirrors).map(table_row))
    })?;
    Ok(Exit::Done)
}

fn table_row(mirror: &MirrorDetails) -> Vec<String> {
    let problem = mirror.error.as_ref().or(mirror.held.as_ref()).or(mirror.lfs_warning.as_ref());
    vec![
        mirror.name.clone(),
        mirror.url.clone(),
        format_duration(mirror.lag_ms.to_duration()),
        format_optional_timestamp(mirror.pulled_at, clock::now()),
        problem.map_or_else(|| "-".to_owned(), |text| truncate(text, PROBLEM_WIDTH)),
    ]
}
