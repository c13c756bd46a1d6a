//! Records quarantined replicas that the database does not know: those replaced by a resync, and
//! removals whose outcome was never written.

use super::CompareError;
use trued_db::{Database, quarantine};
use trued_rpc::AgentClient;
use trued_model::grant::Endpoint;
use trued_model::id::FileserverId;

/// Entries per page.
const PAGE_SIZE: usize = 5_000;

/// Lists a fileserver's quarantine, records new entries, and returns their number.
///
/// # Errors
/// Fails if the agent or the database fails midway. Entries already written remain valid.
pub(crate) async fn sync(
    db: &Database,
    agents: &AgentClient,
    id: FileserverId,
    endpoint: &Endpoint,
) -> Result<u64, CompareError> {
    let (mut after, mut new) = (String::new(), 0);
    loop {
        let page = agents.quarantined(endpoint, &after, PAGE_SIZE).await?;
        new += quarantine::record(db, id, &page.entries).await?;
        match page.entries.last() {
            Some(last) if page.more && last.path > after => after.clone_from(&last.path),
            _ if page.more => return Err(CompareError::NoProgress),
            _ => return Ok(new),
        }
    }
}
