//! `trued audit`: shows the audit log.

use super::args::{AuditArgs, GlobalArgs};
use super::client::ApiClient;
use super::failure::Exit;
use super::output::{self, format_timestamp};
use trued_api_types::{AuditList, AuditLogEntry};
use trued_model::Timestamp;

/// Runs `trued audit`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: AuditArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let max_entries = usize::from(args.limit);
    let mut all = AuditList { now: 0, changes: Vec::new(), next: args.before };
    loop {
        let remaining = max_entries - all.changes.len();
        let mut query = vec![("limit", remaining.to_string())];
        query.extend(all.next.map(|before| ("before", before.to_string())));
        let filters =
            [("actor", &args.actor), ("action", &args.action), ("subject", &args.subject)];
        query.extend(filters.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))));
        let page: AuditList = client.get(&["audit"], &query).await?;
        all.now = page.now;
        all.next = page.next;
        all.changes.extend(page.changes);
        // A page can be short when few entries match the filter.
        if all.changes.len() >= max_entries || all.next.is_none() {
            break;
        }
    }
    output::print_value(global.output, &all, || {
        let columns = ["ID", "TIME", "ACTOR", "ACTION", "SUBJECT", "REASON"];
        output::table(&columns, all.changes.iter().map(|row| table_row(row, all.now)))
    })?;
    if let Some(next) = all.next {
        eprintln!("use --before {next} to show older entries");
    }
    Ok(Exit::Done)
}

fn table_row(row: &AuditLogEntry, now: Timestamp) -> Vec<String> {
    let reason = row.reason.clone().unwrap_or_else(|| "-".to_owned());
    vec![
        row.id.to_string(),
        format_timestamp(row.at, now),
        row.actor.clone(),
        row.action.clone(),
        row.subject.clone(),
        reason,
    ]
}
