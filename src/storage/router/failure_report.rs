//! Describes what keeps failing on this router, for the health code `REQUESTS_FAILING`.

use std::sync::Arc;

use trued_db::Database;
use trued_db::access::component_status::request_failures;
use trued_db::storage::repositories;
use trued_model::humanize::format_list;
use trued_replication::diagnosis::SuspectReplicas;
use trued_replication::request_tally::RequestTally;

/// Fileservers that a report names. The rest are counted.
const MAX_NAMES: usize = 3;

#[derive(Debug, Clone)]
pub(crate) struct FailureReporter {
    pub(crate) router: String,
    pub(crate) reads: RequestTally,
    pub(crate) pushes: RequestTally,
    pub(crate) suspects: Arc<SuspectReplicas>,
}

impl FailureReporter {
    /// Runs no statement if nothing is failing.
    pub(crate) async fn report(&self, db: &Database) -> trued_db::Result<()> {
        let mut messages = Vec::new();
        let fileservers = Vec::from_iter(self.suspects.failing_fileservers());
        if !fileservers.is_empty() {
            let names = format_list(&fileservers, MAX_NAMES);
            messages.push(format!("git hangs or fails on {names}"));
        }
        for (requests, tally) in [("reads of", &self.reads), ("pushes to", &self.pushes)] {
            let failing = tally.failing_repositories();
            let Some((id, others)) = failing.split_first() else { continue };
            let repository = repositories::by_id(db, *id).await?;
            let name = repository.map_or_else(|| format!("repository {id}"), |found| found.name);
            messages.push(match others.len() {
                0 => format!("{requests} {name} keep failing"),
                count => format!("{requests} {name} and {count} more keep failing"),
            });
        }
        if messages.is_empty() {
            return Ok(());
        }
        request_failures::record(db, &self.router, &messages.join("; ")).await
    }
}
