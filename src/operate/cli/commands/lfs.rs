//! `trued lfs`: shows and changes where the fleet stores Git LFS objects.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::confirm::confirm_by_name;
use crate::deadline::{Deadline, poll};
use crate::failure::{CliError, Exit};
use crate::help::examples;
use crate::output;
use clap::{Args, Subcommand, ValueEnum};
use std::ops::ControlFlow;
use std::time::Duration;
use trued_api_types::{
    ChangeResponse, GetLfsStore, LfsStoreState, LfsStoreStatus, LfsStoreTarget, SetLfsStore,
    SetLfsStoreRequest,
};
use trued_model::humanize::format_count;
use trued_model::settings::value;

#[derive(Debug, Args)]
pub struct LfsCommand {
    #[command(subcommand)]
    pub subcommand: LfsSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum LfsSubcommand {
    /// Show the store, move the objects to the fileservers, or turn Git LFS on or off.
    ///
    /// A move continues without this command. It deletes an object from the external store only
    /// after every replica has verified its copy. To choose an external store, set lfs.url.
    #[command(after_help = examples(&[
        "trued lfs store",
        "trued lfs store fileservers --reason 'retire the bucket' --wait",
    ]))]
    Store(StoreArgs),
}

#[derive(Debug, Args)]
pub struct StoreArgs {
    /// The new choice. Without it, the command shows the current one.
    pub store: Option<Choice>,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Wait until the move has ended. Exits with 3 if objects are lost.
    #[arg(long, conflicts_with = "dry_run")]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6. The move continues.
    #[arg(long, requires = "wait", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
    #[command(flatten)]
    pub change: ChangeArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Choice {
    /// Store each object with its repository's replicas.
    Fileservers,
    /// Refuse Git LFS requests.
    Off,
}

pub async fn run(global: &GlobalArgs, command: LfsCommand) -> anyhow::Result<Exit> {
    let LfsSubcommand::Store(args) = command.subcommand;
    if args.store.is_none() && (args.change.dry_run || args.change.reason.is_some()) {
        let error = CliError::usage("--reason and --dry-run need a store to change to");
        return Err(error.hint("add `fileservers` or `off`").into());
    }

    let client = ApiClient::new(global)?;
    if let Some(choice) = args.store {
        let response = change(&client, choice, &args).await?;
        if !args.wait {
            return output::print_change(global.output, &response);
        }
        eprintln!("{}", output::escape_control_chars(&response.message));
    }

    let status = if args.wait {
        poll("LFS move", Deadline::after(args.timeout), || check_move(&client)).await?
    } else {
        client.call(GetLfsStore).await?
    };
    output::print_value(global.output, &status, || render(&status))?;
    let is_incomplete = args.wait && status.url.is_some() && status.has_lost_objects;
    Ok(if is_incomplete { Exit::Open } else { Exit::Done })
}

async fn change(
    client: &ApiClient,
    choice: Choice,
    args: &StoreArgs,
) -> anyhow::Result<ChangeResponse> {
    let reason = args.change.required_reason("changing the LFS store")?;
    let current = client.call(GetLfsStore).await?.store;
    let (store, name, is_chosen) = match choice {
        Choice::Fileservers => {
            let is_chosen = matches!(current, LfsStoreState::Moving | LfsStoreState::Fileservers);
            (LfsStoreTarget::Fileservers, "fileservers", is_chosen)
        }
        Choice::Off => (LfsStoreTarget::Off, "off", current == LfsStoreState::Off),
    };

    // The prompt shows the message of a dry run.
    let mut request = SetLfsStoreRequest { store, reason, dry_run: true };
    let preview = client.call_with(SetLfsStore, &request).await?;
    if args.change.dry_run || is_chosen {
        return Ok(preview);
    }
    confirm_by_name(name, &preview.message, args.yes)?;
    request.dry_run = false;
    client.call_with(SetLfsStore, &request).await
}

async fn check_move(client: &ApiClient) -> anyhow::Result<ControlFlow<LfsStoreStatus, String>> {
    let status = client.call(GetLfsStore).await?;
    Ok(if status.store == LfsStoreState::Moving {
        ControlFlow::Continue(render_progress(&status))
    } else {
        ControlFlow::Break(status)
    })
}

fn render(status: &LfsStoreStatus) -> String {
    let url = status.url.as_deref().unwrap_or_default();
    match status.store {
        LfsStoreState::Off => "off: `trued lfs store fileservers` turns Git LFS on".to_owned(),
        LfsStoreState::External => format!("external: {url}"),
        LfsStoreState::Moving => {
            format!("moving from {url} to the fileservers: {}", render_progress(status))
        }
        LfsStoreState::Fileservers if url.is_empty() => "fileservers".to_owned(),
        LfsStoreState::Fileservers if status.has_lost_objects => format!(
            "fileservers: the move from {url} has ended, but objects are lost. If that store has \
             them, keep lfs.url, mount the store and run `trued repo scrub NAME`"
        ),
        LfsStoreState::Fileservers => {
            format!("fileservers: the move from {url} has ended, and lfs.url can be unset")
        }
    }
}

fn render_progress(status: &LfsStoreStatus) -> String {
    let recovery = "; the move ends only after the recovery that `trued status` shows";
    format!(
        "{} ({}) left, {} to compare{}",
        format_count(status.objects_left, "object"),
        output::format_rounded_size(status.bytes_left),
        format_count(status.repositories_left, "repository"),
        if status.awaits_recovery { recovery } else { "" }
    )
}
