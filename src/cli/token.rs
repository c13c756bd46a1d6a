//! `trued token`: manages API tokens.

use super::args::{ChangeArgs, GlobalArgs, TokenCommand, TokenSubcommand};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{self, format_optional_timestamp, format_timestamp};
use super::settings;
use trued_admin::tokens;
use trued_api_types::{
    ChangeResponse, CreateTokenRequest, CreateTokenResponse, RevokeTokenRequest, TokenDetails,
    TokenList,
};
use trued_config::value;
use trued_model::Timestamp;
use trued_model::operator::Operator;
use trued_server::database;

/// Runs `trued token`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: TokenCommand) -> anyhow::Result<Exit> {
    match args.verb {
        TokenSubcommand::Create { name, role, length, database_url, change } => {
            let ttl_ms =
                length.map(|text| value::duration(&text)).transpose().map_err(CliError::usage)?;
            let args = CreateTokenRequest {
                name,
                role,
                ttl_ms,
                reason: change.reason,
                dry_run: change.dry_run,
            };
            create(global, &args, database_url.as_deref()).await
        }
        TokenSubcommand::List => list(global).await,
        TokenSubcommand::Revoke { name, change } => revoke(global, "tokens", &name, change).await,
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
            let created = tokens::create(&db, &Operator::local(), request).await;
            created.map_err(|problem| CliError::usage(problem.message))?
        }
        None => ApiClient::new(global)?.post(&["tokens"], request).await?,
    };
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
    let (client, mut after) = (ApiClient::new(global)?, String::new());
    let mut all = TokenList { now: 0, tokens: Vec::new(), next: None };
    loop {
        let page: TokenList = client.get(&["tokens"], &[("after", after)]).await?;
        all.now = page.now;
        all.tokens.extend(page.tokens);
        match page.next {
            Some(next) => after = next,
            None => break,
        }
    }
    output::print_value(global.output, &all, || {
        let columns = ["NAME", "ROLE", "CREATED", "BY", "VALID", "LAST USED"];
        output::table(&columns, all.tokens.iter().map(|row| table_row(row, all.now)))
    })?;
    Ok(Exit::Done)
}

/// Revokes a token in an API collection: `tokens`, `git-tokens` or `join-tokens`.
pub(crate) async fn revoke(
    global: &GlobalArgs,
    collection: &str,
    name: &str,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change
        .reason
        .ok_or_else(|| CliError::missing_reason("revoking a token requires --reason"))?;
    let request = RevokeTokenRequest { reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.post(&[collection, name, "revoke"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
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
        (None, Some(at)) => format!("for {}", output::format_duration(at - now)),
        (None, None) => "until revoked".to_owned(),
    }
}

fn table_row(row: &TokenDetails, now: Timestamp) -> Vec<String> {
    let (name, role, by) = (row.name.clone(), row.role.clone(), row.created_by.clone());
    vec![
        name,
        role,
        format_timestamp(row.created_at, now),
        by,
        format_validity(row.revoked_at, row.expires_at, now),
        format_optional_timestamp(row.used_at, now),
    ]
}
