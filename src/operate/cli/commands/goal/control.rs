//! `trued goal approve`: releases the repairs that a circuit breaker or a budget holds.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::output;
use trued_api_types::{ApproveBreakers, ApproveRequest};

pub(super) async fn approve(
    global: &GlobalArgs,
    goal: Option<String>,
    breaker: Option<String>,
    confirm: Option<u64>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason =
        change.reason.ok_or_else(|| CliError::missing_reason("approving requires --reason"))?;
    let request = ApproveRequest { goal, breaker, confirm, reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(ApproveBreakers, &request).await?;
    output::print_change(global.output, &changed)
}
