//! `trued goal approve`: releases the repairs that a circuit breaker or a budget holds.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::Exit;
use crate::output;
use trued_api_types::{ApproveBreakers, ApproveRequest};

pub(super) async fn run(
    global: &GlobalArgs,
    goal: Option<String>,
    breaker: Option<String>,
    confirm: Option<u64>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change.required_reason("approving")?;
    let request = ApproveRequest { goal, breaker, confirm, reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(ApproveBreakers, &request).await?;
    output::print_change(global.output, &changed)
}
