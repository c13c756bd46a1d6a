//! Describes what is failing on this router, for the health code `REQUESTS_FAILING`.

use std::sync::Arc;

use trued_db::Database;
use trued_db::access::component_status::request_failures;
use trued_db::storage::repositories;
use trued_model::humanize::{format_count, format_list};
use trued_model::request_counts::RequestKind;
use trued_replication::diagnosis::SuspectReplicas;
use trued_replication::push::HookHealth;
use trued_replication::request_tally::{FailureReport, RequestTally};

/// Fileservers that a report names. The rest are counted.
const MAX_NAMES: usize = 3;

#[derive(Debug, Clone)]
pub(crate) struct FailureReporter {
    pub(crate) router: String,
    pub(crate) tally: RequestTally,
    pub(crate) suspects: Arc<SuspectReplicas>,
    pub(crate) hook: HookHealth,
}

impl FailureReporter {
    /// Runs no statement if nothing is failing.
    pub(crate) async fn report(&self, db: &Database) -> trued_db::Result<()> {
        if let Some(note) = self.hook.note() {
            request_failures::record_note(db, &self.router, &note).await?;
        }
        let mut messages = Vec::new();
        let fileservers = Vec::from_iter(self.suspects.failing_fileservers());
        if !fileservers.is_empty() {
            let names = format_list(&fileservers, MAX_NAMES);
            messages.push(format!("git hangs or fails on {names}"));
        }
        if let Some(report) = self.tally.failure_report() {
            let hook_failure = self.hook.failure().filter(|_| report.kind == RequestKind::Push);
            messages.extend(hook_failure.map(|why| format!("pre-receive hook: {why}")));
            messages.push(describe(db, report).await?);
        }
        if messages.is_empty() {
            return Ok(());
        }
        request_failures::record(db, &self.router, &messages.join("; ")).await
    }
}

async fn describe(db: &Database, report: FailureReport) -> trued_db::Result<String> {
    let FailureReport { kind, failed, served, repository, cause, .. } = report;
    let repository = match repository {
        Some(id) => repositories::by_id(db, id).await?,
        None => None,
    };
    let name = repository.map_or_else(String::new, |found| format!(" for {}", found.name));
    let requests = format_count(failed + served, kind.as_str());
    Ok(format!("{failed} of {requests} failed, the last{name} with: {cause}"))
}
