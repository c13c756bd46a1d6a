//! Operation that predicts the effects of a change or scenario, and the review that every change
//! passes.

use crate::error::{AdminError, check_role};
use crate::names;
use crate::reconciliation::loaded_goals::fresh_definitions;
use crate::reconciliation::revisions::find_revision;
use crate::state::Admin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use trued_api_types::{ChangeSource, PlanRequest, PlanResponse};
use trued_db::revisions;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::revision::DefinitionFiles;
use trued_model::simulation::SimulationError;
use trued_revisions::{Definitions, Proposal};

const MAX_CONCURRENT_REVIEWS: usize = 2;

/// Longer than a simulation, so that plans delay an apply but do not make it fail.
const SLOT_TIMEOUT: Duration = Duration::from_mins(3);

/// Limits concurrent plans and reviews, which run whole goal queries on the live database.
#[derive(Debug)]
pub struct ReviewSlots(Semaphore);

impl Default for ReviewSlots {
    fn default() -> Self {
        Self(Semaphore::new(MAX_CONCURRENT_REVIEWS))
    }
}

impl ReviewSlots {
    /// Waits for a slot, in order of arrival.
    pub(crate) async fn acquire(&self) -> Result<SemaphorePermit<'_>, AdminError> {
        match tokio::time::timeout(SLOT_TIMEOUT, self.0.acquire()).await {
            Ok(Ok(slot)) => Ok(slot),
            Ok(Err(_)) | Err(_) => Err(busy()),
        }
    }
}

fn busy() -> AdminError {
    AdminError::unavailable("too many plans are running").hint("try again in a few minutes")
}

/// Reviews a change and simulates the repairs that would follow. Changes nothing.
///
/// An error in a file is part of the response, not a failure.
pub async fn plan(
    admin: &Admin,
    operator: Operator,
    request: PlanRequest,
) -> Result<PlanResponse, AdminError> {
    // A single SQLite function over large values cannot be interrupted, so viewers must not run
    // their own queries.
    if matches!(request.source, Some(ChangeSource::Files(_) | ChangeSource::Edit(_))) {
        check_role(&operator, OperatorRole::Operator)?;
    }

    let _slot = admin.review_slots.acquire().await?;
    let current = fresh_definitions(admin).await?;
    let proposal = review(admin, current, request.source).await?;
    let samples = proposal.review.goals.iter().flat_map(|goal| &goal.sample);
    let subjects: Vec<_> = samples.map(|row| row.subject.clone()).collect();
    let names = names::resolve(admin, subjects.iter()).await?;

    let simulation = if proposal.review.errors.is_empty() {
        let current = Arc::clone(&proposal.current);
        let proposed = Arc::clone(&proposal.proposed);
        let report = admin.simulator.run(current, proposed, &request.scenario).await;
        Some(report.map_err(simulation_error)?)
    } else {
        None
    };
    Ok(PlanResponse { review: proposal.review, names, simulation })
}

fn simulation_error(error: SimulationError) -> AdminError {
    match error {
        SimulationError::Invalid(message) => AdminError::bad_request(message),
        SimulationError::Busy => busy(),
        SimulationError::Failed(message) => {
            AdminError::failed(format!("the simulation failed: {message}"))
        }
    }
}

/// Validates a change and runs its goals once. The caller holds one of the [`ReviewSlots`].
pub(crate) async fn review(
    admin: &Admin,
    current: Arc<Definitions>,
    source: Option<ChangeSource>,
) -> Result<Proposal, AdminError> {
    let files = operator_files(admin, &current, source).await?;
    Ok(Box::pin(trued_revisions::review(&admin.db, &admin.source, current, files)).await?)
}

/// Returns all of the operator's files after the change.
async fn operator_files(
    admin: &Admin,
    current: &Definitions,
    source: Option<ChangeSource>,
) -> Result<DefinitionFiles, AdminError> {
    match source {
        None => Ok(current.files.operator.clone()),
        Some(ChangeSource::Files(files)) => Ok(files),
        Some(ChangeSource::Edit(edited)) => {
            let mut files = current.files.operator.clone();
            files.extend(edited);
            Ok(files)
        }
        Some(ChangeSource::Revision(number)) => {
            find_revision(admin, number).await?;
            Ok(revisions::files(&admin.db, number).await?.operator)
        }
        Some(ChangeSource::Pending) => {
            // A change that was made to another revision would undo what came after that one.
            let pending = revisions::pending(&admin.db).await?;
            let pending = pending.filter(|pending| pending.base == current.revision);
            pending.map(|pending| pending.files).ok_or_else(|| {
                AdminError::not_found("no change is pending")
                    .hint("list the applied changes with `trued goal revisions`")
            })
        }
    }
}
