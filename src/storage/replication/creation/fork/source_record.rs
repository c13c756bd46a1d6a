//! Keeps a fork from inheriting labels of which the database has lost a change.
//!
//! A label change is durable once a majority of the replicas has it, so any half of them reveals
//! it. Routers have no recovery key, and leave it to a controller to authenticate a claim.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use trued_db::storage::records::{self, outbox};
use trued_db::storage::repositories;
use trued_model::fleet::{Fileserver, Health, ReplicaState};
use trued_model::id::RepositoryId;
use trued_model::refusal::Refusal;

use super::{ForkError, RepositoryCreator};
use crate::record_claims;

/// Longer than a controller waits after a failed delivery.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Fails unless half of the source's replicas agree with the database, and none proves it wrong.
pub(super) async fn check(
    creator: &RepositoryCreator,
    source: RepositoryId,
    fleet: &[Fileserver],
) -> Result<(), ForkError> {
    let db = &creator.database;
    let ids = [source];
    let mut replicas = repositories::replicas_of(db, &ids).await?;
    replicas.retain(|replica| matches!(replica.state, ReplicaState::Live | ReplicaState::Leaving));
    let needed = replicas.len().div_ceil(2);
    let hosts: Vec<_> = fleet
        .iter()
        .filter(|host| host.health != Health::Offline && host.empty_since.is_none())
        .filter(|host| replicas.iter().any(|replica| replica.fileserver_id == host.id))
        .collect();
    let endpoints = hosts.iter().map(|host| host.endpoint()).collect();
    let claims = record_claims::gather(db, &creator.agents, source, endpoints).await?;
    if claims.unknown.is_empty() && claims.answers >= needed {
        return Ok(());
    }
    let claimants: BTreeSet<_> = hosts
        .iter()
        .filter(|host| claims.unknown.iter().any(|claimant| claimant.name == host.name))
        .map(|host| host.id)
        .collect();

    // The delivery replaces a forgery, and marks the repository if a record is authentic.
    outbox::resend(db, &ids).await?;
    let deadline = Instant::now() + DELIVERY_TIMEOUT;
    let mut checked = BTreeSet::new();
    while hosts.len() >= needed && !(claimants.is_subset(&checked) && checked.len() >= needed) {
        // A claim without proof must not let one bad fileserver block forks forever.
        if Instant::now() >= deadline {
            break;
        }
        sleep(POLL_INTERVAL).await;
        for (_, fileserver, is_due) in outbox::progress(db, &ids).await? {
            if !is_due && hosts.iter().any(|host| host.id == fileserver) {
                checked.insert(fileserver);
            }
        }
    }

    let problem = if records::lineages(db, &ids).await?.is_empty() {
        "the source has labels or settings that the database lacks"
    } else if checked.len() < needed {
        "too few replicas of the source have confirmed its labels"
    } else {
        return Ok(());
    };
    Err(ForkError::Refused(Refusal::unavailable(format!(
        "{problem}: try again; if this lasts, `trued status` tells an admin what to run"
    ))))
}
