//! `trued token`: manages API tokens.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output::{self, format_optional_timestamp, format_timestamp};
use crate::settings;
use clap::{Args, Subcommand};
use std::time::Duration;
use trued_admin::access::tokens;
use trued_api_types::operation::Operation;
use trued_api_types::operation::encoding::Json;
use trued_api_types::{
    ChangeResponse, CreateToken, CreateTokenRequest, CreateTokenResponse, ListTokens, RevokeToken,
    RevokeTokenRequest, TokenDetails, TokenList,
};
use trued_model::operator::{Operator, OperatorRole};
use trued_model::settings::value;
use trued_model::{Millis, Timestamp};
use trued_server::database;

#[derive(Debug, Args)]
pub struct TokenCommand {
    #[command(subcommand)]
    pub subcommand: TokenSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum TokenSubcommand {
    /// Create a token and print it. The token is shown only once and is not stored.
    #[command(after_help = examples(&[
        "trued token create grafana --role viewer --for 90d --reason 'dashboards' > grafana.token",
    ]))]
    Create {
        /// Token name. It identifies the holder in the audit log, and must not be listed yet.
        name: String,
        /// Role: viewer (read-only), planner (also check and plan goals), operator (make changes)
        /// or admin (manage fleet membership and access).
        #[arg(long, value_name = "ROLE")]
        role: OperatorRole,
        /// Lifetime of the token. By default it is valid until revoked.
        #[arg(long = "for", value_name = "DURATION", value_parser = value::duration)]
        length: Option<Duration>,
        /// Write directly to this database, bypassing the API. Use this for the first token.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List tokens with their names, roles and last use. Never shows the secrets.
    #[command(after_help = examples(&["trued token list"]))]
    List,
    /// Revoke a token immediately and end all of its browser sessions.
    #[command(after_help = examples(&["trued token revoke grafana --reason 'leaked in a log'"]))]
    Revoke {
        /// Token name.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: TokenCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        TokenSubcommand::Create { name, role, length, database_url, change } => {
            let ttl_ms = length.map(Millis::from);
            let request = CreateTokenRequest {
                name,
                role,
                ttl_ms,
                reason: change.reason,
                dry_run: change.dry_run,
            };
            create(global, &request, database_url.as_deref()).await
        }
        TokenSubcommand::List => list(global).await,
        TokenSubcommand::Revoke { name, change } => {
            revoke(global, RevokeToken::new(name), change).await
        }
    }
}

async fn create(
    global: &GlobalArgs,
    request: &CreateTokenRequest,
    database_url: Option<&str>,
) -> anyhow::Result<Exit> {
    let created: CreateTokenResponse = match database_url {
        // This bootstraps API access. Write access to the database is sufficient authorization.
        Some(url) => {
            let url = settings::database_url(global, Some(url))?;
            let (db, _) = database::open_current(&url).await?;
            tokens::create(&db, Operator::local(), request.clone()).await?
        }
        None => ApiClient::new(global)?.call_with(CreateToken, request).await?,
    };

    // A dry run returns no token.
    let Some(token) = &created.token else {
        eprintln!("token {} with role {} would be created", created.name, created.role);
        return Ok(Exit::Done);
    };
    output::print_value(global.output, &created, || token.clone())?;
    eprintln!(
        "created token {} with role {}; keep it secret, it is shown only once",
        created.name, created.role
    );
    Ok(Exit::Done)
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let all: TokenList = client.list_all(ListTokens).await?;

    output::print_value(global.output, &all, || {
        let columns = ["NAME", "ROLE", "CREATED", "BY", "VALID", "LAST USED"];
        output::table(&columns, all.tokens.iter().map(|row| table_row(row, all.now)))
    })?;
    Ok(Exit::Done)
}

/// Revokes an API token, a Git token or a join token.
pub(crate) async fn revoke<O>(
    global: &GlobalArgs,
    operation: O,
    change: ChangeArgs,
) -> anyhow::Result<Exit>
where
    O: Operation<Encoding = Json, Request = RevokeTokenRequest, Response = ChangeResponse>,
{
    let reason = change
        .reason
        .ok_or_else(|| CliError::missing_reason("revoking a token requires --reason"))?;
    let request = RevokeTokenRequest { reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(operation, &request).await?;
    output::print_change(global.output, &changed)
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
    vec![
        row.name.clone(),
        row.role.clone(),
        format_timestamp(row.created_at, now),
        row.created_by.clone(),
        format_validity(row.revoked_at, row.expires_at, now),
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
            role: OperatorRole::Viewer,
            ttl_ms: None,
            reason: None,
            dry_run: false,
        };
        create(&global, &request, Some(scratch.url())).await.unwrap();
        let error = create(&global, &request, Some(scratch.url())).await.unwrap_err();
        assert_eq!(exit_code_of(&error), Exit::Failed);
        scratch.close().await;
    }
}
