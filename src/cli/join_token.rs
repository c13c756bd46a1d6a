//! `trued join-token`: manages the tokens with which components join the fleet.

use super::args::{GlobalArgs, JoinTokenCommand, JoinTokenSubcommand};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{self, format_timestamp};
use super::token::{format_validity, revoke};
use trued_api_types::{CreateJoinTokenRequest, CreateJoinTokenResponse, JoinTokenList};
use trued_config::value;

/// Runs `trued join-token`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: JoinTokenCommand) -> anyhow::Result<Exit> {
    match args.verb {
        JoinTokenSubcommand::Create { name, role, uses, length, change } => {
            let ttl_ms = value::duration(&length).map_err(CliError::usage)?;
            let (reason, dry_run) = (change.reason, change.dry_run);
            let request =
                CreateJoinTokenRequest { name, role, max_uses: uses, ttl_ms, reason, dry_run };
            create(global, &request).await
        }
        JoinTokenSubcommand::List => list(global).await,
        JoinTokenSubcommand::Revoke { name, change } => {
            revoke(global, "join-tokens", &name, change).await
        }
    }
}

async fn create(global: &GlobalArgs, request: &CreateJoinTokenRequest) -> anyhow::Result<Exit> {
    let created: CreateJoinTokenResponse =
        ApiClient::new(global)?.post(&["join-tokens"], request).await?;
    let summary = format!(
        "join token {} for {} within {}",
        created.name,
        output::counted(created.max_uses.into(), request.role.as_str()),
        output::format_duration(request.ttl_ms)
    );
    let Some(token) = &created.token else {
        eprintln!("{summary} would be created");
        return Ok(Exit::Done);
    };
    output::print_value(global.output, &created, || token.clone())?;
    eprintln!("created {summary}; keep it secret, it is shown only once");
    Ok(Exit::Done)
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let (client, mut after) = (ApiClient::new(global)?, Some(String::new()));
    let mut all = JoinTokenList { now: 0, join_tokens: Vec::new(), next: None };
    while let Some(cursor) = after {
        let page: JoinTokenList = client.get(&["join-tokens"], &[("after", cursor)]).await?;
        all.now = page.now;
        all.join_tokens.extend(page.join_tokens);
        after = page.next;
    }
    output::print_value(global.output, &all, || {
        let rows = all.join_tokens.iter().map(|token| {
            let validity = if token.uses < token.max_uses {
                format_validity(token.revoked_at, Some(token.expires_at), all.now)
            } else {
                "no uses left".to_owned()
            };
            vec![
                token.name.clone(),
                token.role.clone(),
                format!("{} of {}", token.uses, token.max_uses),
                format_timestamp(token.created_at, all.now),
                token.created_by.clone(),
                validity,
            ]
        });
        output::table(&["NAME", "ROLE", "USED", "CREATED", "BY", "VALID"], rows)
    })?;
    Ok(Exit::Done)
}
