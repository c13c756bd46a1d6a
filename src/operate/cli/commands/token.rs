//! `trued token`: manages API, Git and join tokens.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::{ApiClient, pages};
use crate::confirm::confirm_by_name;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{self, format_optional_timestamp, format_timestamp};
use crate::settings;
use clap::{Args, Subcommand};
use std::time::Duration;
use trued_admin::access::tokens;
use trued_api_types::{
    CreateToken, CreateTokenRequest, ListTokens, RevokeToken, RevokeTokenRequest, TokenDetails,
    TokenList, TokenQuery,
};
use trued_model::humanize::format_count;
use trued_model::operator::Operator;
use trued_model::settings::value;
use trued_model::token::{JoinScope, TokenKind, TokenScope};
use trued_model::{Millis, Timestamp};

#[derive(Debug, Args)]
pub struct TokenCommand {
    #[command(subcommand)]
    pub subcommand: TokenSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum TokenSubcommand {
    /// Create a token and print it. The token is shown only once and is not stored.
    ///
    /// In patterns, * matches within one path segment and ** across segments. A component reads
    /// its join token from --join-token-file or `TRUED_JOIN_TOKEN`.
    #[command(after_help = examples(&[
        "trued token create grafana --role viewer --for 90d > grafana.token",
        "trued token create ci --kind git --read '**' --write 'team/*'",
        "trued token create rack-4 --kind join --role agent --uses 8 --for 2h",
    ]))]
    Create(Box<CreateArgs>),
    /// List tokens with what they permit and their last use. Never shows the secrets.
    #[command(after_help = examples(&["trued token list --kind git"]))]
    List {
        /// Show only tokens of this kind: api, git or join.
        #[arg(long, value_name = "KIND")]
        kind: Option<TokenKind>,
    },
    /// Revoke a token.
    ///
    /// An API token and its browser sessions end at once, and a Git token within five seconds.
    /// Components that have joined with a join token stay in the fleet.
    #[command(after_help = examples(&["trued token revoke grafana --reason 'leaked in a log'"]))]
    Revoke {
        /// Token name.
        name: String,
        /// Kind of the token, if several have this name: api, git or join.
        #[arg(long, value_name = "KIND")]
        kind: Option<TokenKind>,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name for the audit log. No listed token of the same kind may have it.
    name: String,
    /// Where the token is accepted: api (also the web UI), git or join.
    #[arg(long, default_value = "api", value_name = "KIND")]
    kind: TokenKind,
    /// API: viewer, planner, operator or admin. Join: controller, worker, router or agent.
    #[arg(long, value_name = "ROLE")]
    role: Option<String>,
    /// Git: user recorded for pushes. Defaults to the token name.
    #[arg(long, value_name = "USER")]
    user: Option<String>,
    /// Git: repositories that it may read.
    #[arg(long, value_name = "PATTERN", num_args = 1..)]
    read: Vec<String>,
    /// Git: repositories that it may read and push to.
    #[arg(long, value_name = "PATTERN", num_args = 1..)]
    write: Vec<String>,
    /// Git: repositories that it may also create, rename, delete and purge.
    #[arg(long, value_name = "PATTERN", num_args = 1..)]
    admin: Vec<String>,
    /// Join: number of components that may join. Defaults to 1.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    uses: Option<u16>,
    /// Join: let this fileserver join again with a new key, and rebuild it if its disk is new.
    #[arg(long, value_name = "NAME")]
    fileserver: Option<String>,
    /// Skip the confirmation prompt of --fileserver.
    #[arg(long)]
    yes: bool,
    /// Lifetime. Unlimited by default, but 1h for a join token.
    #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
    length: Option<Duration>,
    /// Use this database instead of the API, such as for the first token.
    #[arg(long, value_name = "URL")]
    database_url: Option<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

pub async fn run(global: &GlobalArgs, args: TokenCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        TokenSubcommand::Create(args) => {
            if let Some(fileserver) = &args.fileserver {
                let consequence = "if it joins with a new disk, its previous data is abandoned, \
                                   and every replica is rebuilt";
                confirm_by_name(fileserver, consequence, args.yes || args.change.dry_run)?;
            }
            let request = CreateTokenRequest {
                name: args.name,
                kind: Some(args.kind),
                role: args.role,
                user: args.user,
                read: args.read,
                write: args.write,
                admin: args.admin,
                fileserver: args.fileserver,
                max_uses: args.uses,
                ttl_ms: args.length.map(Millis::from),
                reason: args.change.reason,
                dry_run: args.change.dry_run,
            };
            create(global, &request, args.database_url.as_deref()).await
        }
        TokenSubcommand::List { kind } => list(global, kind).await,
        TokenSubcommand::Revoke { name, kind, change } => revoke(global, &name, kind, change).await,
    }
}

async fn create(
    global: &GlobalArgs,
    request: &CreateTokenRequest,
    database_url: Option<&str>,
) -> anyhow::Result<Exit> {
    let created = match settings::direct_database(global, database_url).await? {
        Some(db) => tokens::create(&db, Operator::local(), request.clone()).await?,
        None => ApiClient::new(global)?.call_with(CreateToken, request).await?,
    };
    if let Some(count) = created.last_replicas.filter(|count| *count > 0) {
        eprintln!(
            "warning: {} on this fileserver cannot be rebuilt from another; while that is so, a \
             new disk also needs `trued fileserver accept-empty`",
            format_count(count, "replica")
        );
    }

    let noun = created.scope.kind().noun();
    let summary = format!("{noun} {} for {}", created.name, format_scope(&created.scope));
    // A dry run returns no token.
    let Some(token) = &created.token else {
        eprintln!("{summary} would be created");
        return Ok(Exit::Done);
    };
    output::print_value(global.output, &created, || token.clone())?;
    let validity = format_validity(None, created.expires_at, trued_runtime::clock::now());
    eprintln!("created {summary}, valid {validity}; keep it secret, it is shown only once");
    Ok(Exit::Done)
}

async fn list(global: &GlobalArgs, kind: Option<TokenKind>) -> anyhow::Result<Exit> {
    let client = &ApiClient::new(global)?;
    let fetch = |after: Option<String>, _: i64| {
        let query = TokenQuery { kind, after: after.unwrap_or_default(), limit: None };
        async move { client.call_with(ListTokens, &query).await }
    };
    let all: TokenList = pages::collect(usize::MAX, fetch).await?;

    output::print_value(global.output, &all, || {
        let columns = ["NAME", "KIND", "FOR", "CREATED", "BY", "VALID", "LAST USED"];
        output::table(&columns, all.tokens.iter().map(|row| table_row(row, all.now)))
    })?;
    Ok(Exit::Done)
}

async fn revoke(
    global: &GlobalArgs,
    name: &str,
    kind: Option<TokenKind>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change.required_reason("revoking a token")?;
    let request = RevokeTokenRequest { kind, reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(RevokeToken::new(name), &request).await?;
    output::print_change(global.output, &changed)
}

fn format_scope(scope: &TokenScope) -> String {
    match scope {
        TokenScope::Api(api) => format!("role {}", api.role),
        TokenScope::Git(git) => {
            let levels = [("read", &git.read), ("write", &git.write), ("admin", &git.admin)];
            let granted: Vec<String> = levels
                .iter()
                .filter(|(_, patterns)| !patterns.is_empty())
                .map(|(access, patterns)| format!("{access} {}", patterns.join(" ")))
                .collect();
            format!("user {} ({})", git.user, granted.join(", "))
        }
        TokenScope::Join(JoinScope { fileserver: Some(name), .. }) => format!("fileserver {name}"),
        TokenScope::Join(join) => output::counted(join.max_uses, join.role.as_str()),
    }
}

/// Describes how long a token remains valid, or when it stopped being valid.
pub(crate) fn format_validity(
    revoked_at: Option<Timestamp>,
    expires_at: Option<Timestamp>,
    now: Timestamp,
) -> String {
    match (revoked_at, expires_at) {
        (Some(at), _) => format!("revoked {}", format_timestamp(at, now)),
        (None, Some(at)) if at <= now => format!("expired {}", format_timestamp(at, now)),
        (None, Some(at)) => format!("for {}", output::format_duration(at.since(now))),
        (None, None) => "until revoked".to_owned(),
    }
}

fn table_row(row: &TokenDetails, now: Timestamp) -> Vec<String> {
    let mut scope = format_scope(&row.scope);
    let mut validity = format_validity(row.revoked_at, row.expires_at, now);
    if let TokenScope::Join(join) = &row.scope {
        scope = format!("{scope} ({} joined)", row.uses);
        if row.uses >= i64::from(join.max_uses) {
            "no uses left".clone_into(&mut validity);
        }
    }
    vec![
        row.name.clone(),
        row.scope.kind().to_string(),
        scope,
        format_timestamp(row.created_at, now),
        row.created_by.clone(),
        validity,
        format_optional_timestamp(row.used_at, now),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{LogFormatArg, OutputFormat};
    use crate::failure::exit_code_of;
    use trued_db::scratch::ScratchDatabase;

    #[tokio::test]
    async fn taken_name_is_not_a_usage_error() {
        let scratch = ScratchDatabase::create(None).await.unwrap();
        let directory = tempfile::tempdir().unwrap();
        let global = GlobalArgs {
            url: None,
            token_file: None,
            data: directory.path().to_owned(),
            output: OutputFormat::Table,
            log_level: None,
            log_format: LogFormatArg::Text,
            config: None,
        };
        let request = CreateTokenRequest {
            name: "grafana".to_owned(),
            role: Some("viewer".to_owned()),
            ..CreateTokenRequest::default()
        };
        create(&global, &request, Some(scratch.url())).await.unwrap();
        let error = create(&global, &request, Some(scratch.url())).await.unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Failed);
        scratch.close().await;
    }
}
