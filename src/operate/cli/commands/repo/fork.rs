//! `trued repo fork`.

use super::import::parse_labels;
use crate::args::{ChangeArgs, GlobalArgs, parse_replication_factor};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output::{self, format_rounded_size};
use clap::Args;
use std::fmt::Write as _;
use trued_api_types::{ForkRepository, ForkRepositoryRequest, RepositoryDetails};
use trued_model::humanize::format_count;

#[derive(Debug, Args)]
pub struct ForkArgs {
    /// Name or ID of the repository to fork.
    source: String,
    /// Name of the fork.
    name: String,
    /// Copy only this branch, and no tags. It becomes HEAD.
    #[arg(long)]
    branch: Option<String>,
    /// Replication factor. Defaults to the policy's `replication.default`.
    #[arg(long, value_parser = parse_replication_factor, value_name = "N")]
    replicas: Option<u32>,
    /// Label to add to those that the fork inherits, or to give another value. Can be repeated.
    #[arg(long = "label", value_name = "KEY[=VALUE]")]
    labels: Vec<String>,
    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) async fn create(global: &GlobalArgs, args: ForkArgs) -> anyhow::Result<Exit> {
    let request = ForkRepositoryRequest {
        name: args.name,
        branch: args.branch,
        replication_factor: args.replicas,
        labels: parse_labels(&args.labels)?,
        reason: args.change.reason,
        dry_run: args.change.dry_run,
    };
    // The first fork of a repository packs all of it.
    let client = ApiClient::new(global)?.with_transfer_timeout();
    let changed = client.call_with(ForkRepository::new(args.source), &request).await?;
    output::print_change(global.output, &changed)
}

/// Returns the lines of `trued repo show` about the parent and the base, if there are any.
pub(super) fn render(repository: &RepositoryDetails) -> String {
    let mut text = String::new();
    if let Some(parent) = &repository.parent {
        let name = parent.name.as_deref().unwrap_or("a removed repository");
        let _ = writeln!(text, "fork of {name} (repository {})", parent.id);
    }
    if let Some(bytes) = repository.shared_bytes {
        let sharing = repository.replicas.iter().filter(|replica| replica.shared_bytes.is_some());
        let replicas = format_count(sharing.count(), "replica");
        let _ = writeln!(text, "shares a base of {} on {replicas}", format_rounded_size(bytes));
    }
    text
}
