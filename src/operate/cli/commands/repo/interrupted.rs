//! Lists, adopts and abandons interrupted forks and imports.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::{ApiClient, pages};
use crate::confirm::confirm_change;
use crate::failure::{CliError, Exit};
use crate::output::{self, format_timestamp};
use trued_api_types::{
    AbandonImport, AbandonImportRequest, AdoptFork, AdoptForkRequest, InterruptedImportList,
    ListInterruptedImports, PageQuery,
};
use trued_runtime::clock;

pub(super) async fn list(global: &GlobalArgs, limit: usize) -> anyhow::Result<Exit> {
    let client = &ApiClient::new(global)?;
    let fetch = |after: Option<String>, wanted: i64| async move {
        let query = PageQuery { after: after.unwrap_or_default(), limit: Some(wanted) };
        client.call_with(ListInterruptedImports, &query).await
    };
    let all: InterruptedImportList = pages::collect(limit, fetch).await?;
    output::print_value(global.output, &all, || {
        let rows = all.imports.iter().map(|import| {
            vec![
                import.id.to_string(),
                import.name.clone(),
                import.source_id.map_or_else(|| "-".to_owned(), |id| id.to_string()),
                format_timestamp(import.started_at, clock::now()),
            ]
        });
        output::table(&["ID", "NAME", "FORK OF", "STARTED"], rows)
    })?;
    if all.next.is_some() {
        eprintln!("more exist; raise --limit to show them");
    }
    Ok(Exit::Done)
}

pub(super) async fn adopt(
    global: &GlobalArgs,
    id: &str,
    name: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let id: i64 = id.parse().map_err(|_| {
        CliError::usage(format!("{id:?} is not the ID of an interrupted fork"))
            .hint("choose a replica with --fileserver, or see `trued repo list --interrupted`")
    })?;
    let reason = change.required_reason("adopting a fork")?;
    let request = AdoptForkRequest { name, reason, dry_run: change.dry_run };
    // LFS objects may still have to be copied.
    let client = ApiClient::new(global)?.with_transfer_timeout();
    output::print_change(global.output, &client.call_with(AdoptFork::new(id), &request).await?)
}

pub(super) async fn abandon(
    global: &GlobalArgs,
    id: i64,
    yes: bool,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let reason = change.required_reason("abandoning a fork or an import")?;
    let client = ApiClient::new(global)?;
    if !yes && !change.dry_run {
        let preview = AbandonImportRequest { reason: reason.clone(), dry_run: true };
        eprintln!("{}", client.call_with(AbandonImport::new(id), &preview).await?.message);
        confirm_change(None, false)?;
    }
    let request = AbandonImportRequest { reason, dry_run: change.dry_run };
    output::print_change(global.output, &client.call_with(AbandonImport::new(id), &request).await?)
}
