//! `trued component`: adds, lists and revokes components, and rotates their keys.

mod rotate;

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::failure::Exit;
use crate::help::examples;
use crate::{output, settings};
use clap::{Args, Subcommand, ValueEnum};
use trued_admin::access::components;
use trued_api_types::{
    AddComponent, AddComponentRequest, ListComponents, RevokeComponent, RevokeComponentRequest,
};
use trued_model::grant::Role;
use trued_model::operator::Operator;
use trued_server::credentials;

#[derive(Debug, Args)]
pub struct ComponentCommand {
    #[command(subcommand)]
    pub subcommand: ComponentSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum ComponentSubcommand {
    /// Add a component and print its credentials file. Keep the file secret.
    ///
    /// Only for a process that cannot use --join, for example because no controller is running.
    #[command(after_help = examples(&["trued component add worker worker-2 > worker-2.json"]))]
    Add {
        /// Component role.
        role: ComponentRoleArg,
        /// Component name.
        name: String,
        /// Write directly to this database, bypassing the API.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// List components.
    #[command(after_help = examples(&["trued component list"]))]
    List,
    /// Give a component or fileserver a new key. Restart it afterwards with the new file.
    #[command(after_help = examples(&[
        "trued component rotate fs-01 --credentials /etc/trued/fs-01.json",
    ]))]
    Rotate(rotate::RotateArgs),
    /// Revoke a controller, worker or router that was decommissioned or whose key leaked.
    #[command(after_help = examples(&["trued component revoke worker-2 --reason 'host stolen'"]))]
    Revoke {
        /// Component name.
        name: String,
        /// Skip the confirmation prompt.
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        change: ChangeArgs,
    },
}

/// Roles that `trued component add` accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ComponentRoleArg {
    /// Runs repairs.
    Worker,
    /// Evaluates goals, dispatches repairs and monitors fileservers.
    Controller,
    /// Serves Git clients.
    Router,
}

pub async fn run(global: &GlobalArgs, args: ComponentCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        ComponentSubcommand::Add { role, name, database_url, change } => {
            add(global, role, &name, database_url, change).await
        }
        ComponentSubcommand::List => list(global).await,
        ComponentSubcommand::Rotate(args) => rotate::run(global, args).await,
        ComponentSubcommand::Revoke { name, yes, change } => {
            revoke(global, &name, yes, change).await
        }
    }
}

async fn add(
    global: &GlobalArgs,
    role: ComponentRoleArg,
    name: &str,
    database_url: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let role = match role {
        ComponentRoleArg::Worker => Role::Worker,
        ComponentRoleArg::Controller => Role::Controller,
        ComponentRoleArg::Router => Role::Router,
    };
    let (component, secret) = credentials::new_component(name, role)?;
    let request = AddComponentRequest {
        name: name.to_owned(),
        role,
        public_key: component.public_key,
        reason: change.reason,
        dry_run: change.dry_run,
    };
    let membership = match settings::direct_database(global, database_url.as_deref()).await? {
        Some(db) => components::add(&db, Operator::local(), request).await?,
        None => ApiClient::new(global)?.call_with(AddComponent, &request).await?,
    };
    if change.dry_run {
        output::print_message(global.output, &format!("{role} {name} would be added"))?;
        return Ok(Exit::Done);
    }

    let credentials =
        credentials::assemble(membership.fleet, component, secret, membership.components, None);
    output::line(&serde_json::to_string_pretty(&credentials)?);
    eprintln!(
        "these are the credentials for {role} {name}; keep them secret, they are shown only once"
    );
    Ok(Exit::Done)
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let membership = ApiClient::new(global)?.call(ListComponents).await?;
    output::print_value(global.output, &membership, || {
        let rows = membership.components.iter().map(|component| {
            let rotation = match component.next_public_key {
                None => "-".to_owned(),
                Some(next) if next == component.public_key => {
                    "awaiting restart; old key revoked".to_owned()
                }
                Some(next) => format!("awaiting restart with {next}"),
            };
            let key = component.public_key.to_string();
            vec![component.id.clone(), component.role.to_string(), key, rotation]
        });
        output::table(&["NAME", "ROLE", "PUBLIC KEY", "ROTATION"], rows)
    })?;
    Ok(Exit::Done)
}

async fn revoke(
    global: &GlobalArgs,
    name: &str,
    yes: bool,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change.required_reason("revoking a component")?;
    if !change.dry_run {
        confirm_by_name(
            name,
            "its key will no longer be trusted, and its name cannot be reused",
            yes,
        )?;
    }

    let request = RevokeComponentRequest { reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(RevokeComponent::new(name), &request).await?;
    output::print_change(global.output, &changed)
}
