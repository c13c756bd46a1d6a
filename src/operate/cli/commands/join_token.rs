//! `trued join-token`: manages the tokens with which components join the fleet.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::commands::token::{format_validity, revoke};
use crate::confirm::confirm_by_name;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{self, format_timestamp};
use clap::{Args, Subcommand};
use std::time::Duration;
use trued_api_types::{
    CreateJoinToken, CreateJoinTokenRequest, JoinTokenList, ListJoinTokens, RevokeJoinToken,
};
use trued_model::grant::Role;
use trued_model::settings::value;

#[derive(Debug, Args)]
pub struct JoinTokenCommand {
    #[command(subcommand)]
    pub subcommand: JoinTokenSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum JoinTokenSubcommand {
    /// Create a join token and print it. The token is shown only once and is not stored.
    ///
    /// Start the component with --join, and pass the token in --join-token-file or
    /// `TRUED_JOIN_TOKEN`.
    #[command(after_help = examples(&[
        "trued join-token create rack-4 --role agent --uses 8 --for 2h",
        "trued join-token create fs-07-disk --fileserver fs-07",
    ]))]
    Create {
        /// Token name. It identifies the token in the audit log.
        name: String,
        /// Role of the components that may join: controller, worker, router or agent. Not needed
        /// with --fileserver.
        #[arg(long, value_name = "ROLE", required_unless_present = "fileserver")]
        role: Option<Role>,
        /// Let this existing fileserver join once more, after a disk replacement or the loss of its
        /// credentials. Joining revokes its old key, and rebuilds its replicas if its disk is new.
        #[arg(long, value_name = "NAME")]
        fileserver: Option<String>,
        /// Skip the confirmation prompt of --fileserver.
        #[arg(long)]
        yes: bool,
        /// Number of components that may join.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
        #[arg(value_name = "N")]
        uses: u16,
        /// Lifetime of the token, at most a year.
        #[arg(long = "for", default_value = "1h", value_name = "DURATION")]
        #[arg(value_parser = value::duration)]
        length: Duration,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List join tokens with their roles and uses. Never shows the secrets.
    #[command(after_help = examples(&["trued join-token list"]))]
    List,
    /// Revoke a join token. Components that have joined with it stay in the fleet.
    #[command(after_help = examples(&[
        "trued join-token revoke rack-4 --reason 'all hosts have joined'",
    ]))]
    Revoke {
        /// Token name.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

pub async fn run(global: &GlobalArgs, args: JoinTokenCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        JoinTokenSubcommand::Create { name, role, fileserver, yes, uses, length, change } => {
            if let Some(fileserver) = &fileserver {
                let consequence = "if it joins with a new disk, its previous data is abandoned, \
                                   and every replica is rebuilt";
                confirm_by_name(fileserver, consequence, yes || change.dry_run)?;
            }
            let request = CreateJoinTokenRequest {
                name,
                role: role.unwrap_or(Role::Agent),
                fileserver,
                max_uses: uses,
                ttl_ms: length.into(),
                reason: change.reason,
                dry_run: change.dry_run,
            };
            create(global, &request).await
        }
        JoinTokenSubcommand::List => list(global).await,
        JoinTokenSubcommand::Revoke { name, change } => {
            revoke(global, RevokeJoinToken::new(name), change).await
        }
    }
}

async fn create(global: &GlobalArgs, request: &CreateJoinTokenRequest) -> anyhow::Result<Exit> {
    let created = ApiClient::new(global)?.call_with(CreateJoinToken, request).await?;
    if created.last_replicas > 0 {
        eprintln!(
            "warning: {} on this fileserver cannot be rebuilt from another; while that is so, a \
             new disk also needs `trued fileserver accept-empty`",
            trued_model::humanize::format_count(created.last_replicas, "replica")
        );
    }
    let admitted = match &request.fileserver {
        Some(name) => format!("fileserver {name}"),
        None => output::counted(created.max_uses, request.role.as_str()),
    };
    let summary = format!(
        "join token {} for {admitted} within {}",
        created.name,
        output::format_duration(request.ttl_ms.to_duration())
    );
    // A dry run returns no token.
    let Some(token) = &created.token else {
        eprintln!("{summary} would be created");
        return Ok(Exit::Done);
    };
    output::print_value(global.output, &created, || token.clone())?;
    eprintln!("created {summary}; keep it secret, it is shown only once");
    Ok(Exit::Done)
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let all: JoinTokenList = client.list_all(ListJoinTokens).await?;

    output::print_value(global.output, &all, || {
        let rows = all.join_tokens.iter().map(|token| {
            let validity = if token.uses < token.max_uses {
                format_validity(token.revoked_at, Some(token.expires_at), all.now)
            } else {
                "no uses left".to_owned()
            };
            let role = match &token.fileserver {
                Some(name) => format!("{} {name}", token.role),
                None => token.role.clone(),
            };
            vec![
                token.name.clone(),
                role,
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
