//! `trued repo list --behind`: the replicas that are out of sync.

use super::PAGE_SIZE;
use crate::args::GlobalArgs;
use crate::client::{ApiClient, pages};
use crate::failure::Exit;
use crate::output::{self, format_duration};
use trued_api_types::{LaggingReplicaList, ListLaggingReplicas, PageQuery};
use trued_db::report::rows::LaggingReplicaRow;

/// Prints up to `limit` lagging replicas.
pub(super) async fn list(global: &GlobalArgs, limit: usize) -> anyhow::Result<Exit> {
    let client = &ApiClient::new(global)?;
    let fetch = |after: Option<String>, wanted: i64| {
        let query =
            PageQuery { after: after.unwrap_or_default(), limit: Some(wanted.min(PAGE_SIZE)) };
        async move { client.call_with(ListLaggingReplicas, &query).await }
    };
    let all: LaggingReplicaList = pages::collect(limit, fetch).await?;

    output::print_value(global.output, &all, || {
        let columns = ["REPOSITORY", "FILESERVER", "HEALTH", "VERSION", "BEHIND", "LAG"];
        output::table(&columns, all.replicas.iter().map(table_row))
    })?;
    if all.next.is_some() {
        eprintln!("more replicas are behind; raise --limit to show them");
    }
    Ok(if all.replicas.is_empty() { Exit::Done } else { Exit::Open })
}

fn table_row(row: &LaggingReplicaRow) -> Vec<String> {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    vec![
        row.repository.clone(),
        row.fileserver.clone(),
        row.fileserver_health.clone(),
        or_dash(row.version.map(|version| version.to_string())),
        or_dash(row.versions_behind.map(|count| count.to_string())),
        or_dash(row.lag_ms.map(|lag| format_duration(lag.to_duration()))),
    ]
}
