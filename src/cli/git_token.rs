//! `trued git-token`: manages the tokens of Git clients.

use super::args::{GitTokenCommand, GitTokenSubcommand, GlobalArgs};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{self, format_optional_timestamp};
use super::token::{format_validity, revoke};
use trued_api_types::{
    CreateGitTokenRequest, CreateGitTokenResponse, GitTokenDetails, GitTokenList,
};
use trued_config::value;
use trued_model::Timestamp;

/// Runs `trued git-token`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: GitTokenCommand) -> anyhow::Result<Exit> {
    match args.verb {
        GitTokenSubcommand::Create { name, user, read, write, length, change } => {
            let ttl_ms =
                length.map(|text| value::duration(&text)).transpose().map_err(CliError::usage)?;
            let (reason, dry_run) = (change.reason, change.dry_run);
            let request =
                CreateGitTokenRequest { name, user, read, write, ttl_ms, reason, dry_run };
            create(global, &request).await
        }
        GitTokenSubcommand::List => list(global).await,
        GitTokenSubcommand::Revoke { name, change } => {
            revoke(global, "git-tokens", &name, change).await
        }
    }
}

async fn create(global: &GlobalArgs, request: &CreateGitTokenRequest) -> anyhow::Result<Exit> {
    let created: CreateGitTokenResponse =
        ApiClient::new(global)?.post(&["git-tokens"], request).await?;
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
    let (client, mut after) = (ApiClient::new(global)?, String::new());
    let mut all = GitTokenList { now: 0, tokens: Vec::new(), next: None };
    loop {
        let page: GitTokenList = client.get(&["git-tokens"], &[("after", after)]).await?;
        all.now = page.now;
        all.tokens.extend(page.tokens);
        match page.next {
            Some(next) => after = next,
            None => break,
        }
    }
    output::print_value(global.output, &all, || {
        let columns = ["NAME", "USER", "READ", "WRITE", "VALID", "LAST USED"];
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
        format_validity(row.revoked_at, row.expires_at, now),
        format_optional_timestamp(row.used_at, now),
    ]
}
