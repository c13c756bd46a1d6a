//! `trued git-token`: manages the tokens of Git clients.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::commands::token::{format_validity, revoke};
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{self, format_optional_timestamp};
use clap::{Args, Subcommand};
use std::time::Duration;
use trued_api_types::{
    CreateGitToken, CreateGitTokenRequest, GitTokenDetails, GitTokenList, ListGitTokens,
    RevokeGitToken,
};
use trued_model::settings::value;
use trued_model::{Millis, Timestamp};

#[derive(Debug, Args)]
pub struct GitTokenCommand {
    #[command(subcommand)]
    pub subcommand: GitTokenSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum GitTokenSubcommand {
    /// Create a Git token and print it. The token is shown only once and is not stored.
    ///
    /// In patterns, * matches within one path segment and ** across segments.
    #[command(after_help = examples(&[
        "trued git-token create ci --read '**' --write 'team/*' --for 90d",
    ]))]
    Create {
        /// Token name. It must differ from those in `trued git-token list`.
        name: String,
        /// User recorded for pushes. Defaults to the token name.
        #[arg(long, value_name = "USER")]
        user: Option<String>,
        /// Repositories that the token may read.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        #[arg(required_unless_present_any = ["write", "admin"])]
        read: Vec<String>,
        /// Repositories that the token may read and push to.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        write: Vec<String>,
        /// Repositories that the token may also create and delete through the content API.
        #[arg(long, value_name = "PATTERN", num_args = 1..)]
        admin: Vec<String>,
        /// Lifetime of the token. By default it is valid until revoked.
        #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
        length: Option<Duration>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List Git tokens with their users, patterns and last use. Never shows the secrets.
    #[command(after_help = examples(&["trued git-token list"]))]
    List,
    /// Revoke a Git token. Routers reject it within five seconds.
    #[command(after_help = examples(&["trued git-token revoke ci --reason 'leaked in a log'"]))]
    Revoke {
        /// Token name.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: GitTokenCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        GitTokenSubcommand::Create { name, user, read, write, admin, length, change } => {
            let request = CreateGitTokenRequest {
                name,
                user,
                read,
                write,
                admin,
                ttl_ms: length.map(Millis::from),
                reason: change.reason,
                dry_run: change.dry_run,
            };
            create(global, &request).await
        }
        GitTokenSubcommand::List => list(global).await,
        GitTokenSubcommand::Revoke { name, change } => {
            revoke(global, RevokeGitToken::new(name), change).await
        }
    }
}

async fn create(global: &GlobalArgs, request: &CreateGitTokenRequest) -> anyhow::Result<Exit> {
    let created = ApiClient::new(global)?.call_with(CreateGitToken, request).await?;
    // A dry run returns no token.
    let Some(token) = &created.token else {
        eprintln!("Git token {} for user {} would be created", created.name, created.user);
        return Ok(Exit::Done);
    };
    output::print_value(global.output, &created, || token.clone())?;
    eprintln!(
        "created Git token {} for user {}; keep it secret, it is shown only once",
        created.name, created.user
    );
    Ok(Exit::Done)
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let all: GitTokenList = client.list_all(ListGitTokens).await?;

    output::print_value(global.output, &all, || {
        let columns = ["NAME", "USER", "READ", "WRITE", "ADMIN", "VALID", "LAST USED"];
        output::table(&columns, all.tokens.iter().map(|row| table_row(row, all.now)))
    })?;
    Ok(Exit::Done)
}

fn table_row(row: &GitTokenDetails, now: Timestamp) -> Vec<String> {
    vec![
        row.name.clone(),
        row.user.clone(),
        row.read.join(" "),
        row.write.join(" "),
        row.admin.join(" "),
        format_validity(row.revoked_at, row.expires_at, now),
        format_optional_timestamp(row.used_at, now),
    ]
}
