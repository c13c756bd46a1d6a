//! Arguments of `trued repo log` and `trued repo undo`.

use super::ChangeArgs;
use clap::Args;
use trued_config::value;
use trued_model::Timestamp;
use trued_runtime::clock;

/// Flags that select pushes by user, time and effect.
#[derive(Debug, Args)]
pub struct PushSelectionArgs {
    /// Only the pushes of this user.
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// Only pushes from this time on: an age such as 2h, or an RFC 3339 timestamp.
    #[arg(long, value_parser = parse_past_time, value_name = "TIME")]
    pub since: Option<Timestamp>,
    /// Only pushes before this time, in the same form.
    #[arg(long, value_parser = parse_past_time, value_name = "TIME")]
    pub until: Option<Timestamp>,
    /// Only pushes that rewrote history, moved a tag or deleted a ref.
    #[arg(long)]
    pub forced: bool,
}

pub(super) fn parse_past_time(text: &str) -> Result<Timestamp, &'static str> {
    if let Ok(age) = value::duration(text) {
        return Ok(clock::now().saturating_sub(age));
    }
    chrono::DateTime::parse_from_rfc3339(text)
        .map(|time| time.timestamp_millis())
        .map_err(|_| "expected an age such as 2h, or a timestamp such as 2026-03-01T08:00:00Z")
}

/// Arguments of `trued repo log`.
#[derive(Debug, Args)]
pub struct PushLogArgs {
    /// Repository name or ID. Defaults to all repositories.
    pub name: Option<String>,
    /// Show only this push, with all of its refs. Otherwise 20 refs are shown per push.
    #[arg(conflicts_with = "before")]
    pub push: Option<i64>,
    /// Show only updates of this ref: a branch, a full ref name or HEAD.
    #[arg(long = "ref", value_name = "REF")]
    pub ref_name: Option<String>,
    /// Filter flags.
    #[command(flatten)]
    pub selection: PushSelectionArgs,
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
    /// Repository name or ID. With --user, defaults to all repositories.
    #[arg(required_unless_present = "user")]
    pub name: Option<String>,
    /// Push ID from `trued repo log`. Defaults to the latest committed push.
    #[arg(conflicts_with_all = ["user", "since", "until", "forced"])]
    pub push: Option<i64>,
    /// Flags that select several pushes. They require both --user and --since.
    #[command(flatten)]
    pub selection: PushSelectionArgs,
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
