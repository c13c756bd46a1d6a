//! Arguments of `trued repo log` and `trued repo undo`.

use super::ChangeArgs;
use clap::Args;

/// Arguments of `trued repo log`.
#[derive(Debug, Args)]
pub struct PushLogArgs {
    /// Repository name or ID.
    pub name: String,
    /// Show only this push, with all of its refs. Otherwise 20 refs are shown per push.
    #[arg(conflicts_with = "before")]
    pub push: Option<i64>,
    /// Show only updates of this ref: a branch, a full ref name or HEAD.
    #[arg(long = "ref", value_name = "REF")]
    pub ref_name: Option<String>,
    /// Show only pushes older than this ID.
    #[arg(long, value_name = "ID")]
    pub before: Option<i64>,
    /// Maximum number of pushes, newest first.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..=10_000), value_name = "N")]
    pub limit: u16,
}

/// Arguments of `trued repo undo`.
#[derive(Debug, Args)]
pub struct UndoArgs {
    /// Repository name or ID.
    pub name: String,
    /// Push ID from `trued repo log`. Defaults to the latest committed push.
    pub push: Option<i64>,
    /// Revert the other refs even if some have moved since the push.
    #[arg(long)]
    pub skip_moved: bool,
    /// Skip the confirmation prompt.
    #[arg(long)]
    pub yes: bool,
    /// Reason and dry-run flags.
    #[command(flatten)]
    pub change: ChangeArgs,
}
