//! Operation that predicts the effects of a change or scenario, and the review that every change
//! passes.

use crate::error::{AdminError, check_role};
use crate::fleet::drains;
use crate::names;
use crate::reconciliation::loaded_goals::fresh_definitions;
use crate::reconciliation::revisions::find_revision;
use crate::state::Admin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use trued_api_types::{ChangeSource, PlanRequest, PlanResponse};
use trued_db::{fileservers, revisions};
use trued_model::operator::{Operator, OperatorRole};
use trued_model::revision::DefinitionFiles;
use trued_model::simulation::{Scenario, SimulationError, resolve_places};
use trued_revisions::{Definitions, Proposal};

const MAX_CONCURRENT_REVIEWS: usize = 2;

/// Longer than a simulation, so that a plan outlasts the one that it waits for.
const SLOT_TIMEOUT: Duration = Duration::from_mins(3);

/// Limits concurrent plans and reviews, which run whole goal queries on the live database.
///
/// Changes have their own slots, so that plans, which any viewer may start, cannot delay a
/// rollback.
#[derive(Debug)]
pub struct ReviewSlots {
    plans: Semaphore,
    changes: Semaphore,
}

impl Default for ReviewSlots {
    fn default() -> Self {
        Self {
            plans: Semaphore::new(MAX_CONCURRENT_REVIEWS),
            changes: Semaphore::new(MAX_CONCURRENT_REVIEWS),
        }
    }
}

impl ReviewSlots {
    async fn for_plan(&self) -> Result<SemaphorePermit<'_>, AdminError> {
        acquire(&self.plans).await.ok_or_else(|| busy("plans are running"))
    }

    /// Waits for a slot to review an operator's change. Never hold it during a simulation.
    pub(crate) async fn for_change(&self) -> Result<SemaphorePermit<'_>, AdminError> {
        acquire(&self.changes).await.ok_or_else(|| busy("changes are being reviewed"))
    }
}

/// Waits for a slot, in order of arrival.
async fn acquire(slots: &Semaphore) -> Option<SemaphorePermit<'_>> {
    tokio::time::timeout(SLOT_TIMEOUT, slots.acquire()).await.ok()?.ok()
}

fn busy(what: &str) -> AdminError {
    AdminError::unavailable(format!("too many {what}")).hint("try again in a few minutes")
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
    let has_queries =
        matches!(request.source, Some(ChangeSource::Files(_) | ChangeSource::Edit(_)));
    let before_apply = request.before_apply;
    if has_queries || before_apply {
        check_role(&operator, OperatorRole::Operator)?;
    }

    let slots = &admin.review_slots;
    let slot = if before_apply { slots.for_change().await? } else { slots.for_plan().await? };
    Box::pin(check_evacuation(admin, &request.scenario)).await?;
    let current = fresh_definitions(admin).await?;
    let is_apply = request.source.is_some();
    let mut proposal = review(admin, current, request.source).await?;
    // A plan keeps its slot, so that the next one waits instead of finding the simulator busy.
    let _slot = if before_apply {
        drop(slot);
        None
    } else {
        Some(slot)
    };
    let samples = proposal.review.goals.iter().flat_map(|goal| &goal.sample);
    let subjects: Vec<_> = samples.map(|row| row.subject.clone()).collect();
    let names = names::resolve(admin, subjects.iter()).await?;

    let simulation = if proposal.review.errors.is_empty() {
        let current = Arc::clone(&proposal.current);
        let proposed = is_apply.then(|| Arc::clone(&proposal.proposed));
        match admin.simulator.run(current, proposed, &request.scenario).await {
            Ok(report) => Some(report),
            Err(error @ (SimulationError::Busy | SimulationError::Failed(_))) if before_apply => {
                proposal.review.warnings.push(format!("not simulated: {error}"));
                None
            }
            Err(error) => return Err(simulation_error(error)),
        }
    } else {
        None
    };
    Ok(PlanResponse { review: proposal.review, names, simulation })
}

/// Refuses an evacuation that `trued fileserver evacuate` would refuse. That check sees only the
/// real fleet, so it does not apply to a scenario that adds fileservers.
async fn check_evacuation(admin: &Admin, scenario: &Scenario) -> Result<(), AdminError> {
    if scenario.evacuate.is_empty() || !scenario.add.is_empty() {
        return Ok(());
    }
    let all = fileservers::all(&admin.db).await?;
    let ids = resolve_places(&scenario.evacuate, &all).map_err(simulation_error)?;
    let ids: Vec<_> = ids.into_iter().collect();
    let names = scenario.evacuate.join(", ");
    drains::check_evacuation(admin, &names, &ids).await
}

fn simulation_error(error: SimulationError) -> AdminError {
    match error {
        SimulationError::Invalid(message) => AdminError::bad_request(message),
        SimulationError::Busy => busy("plans are running"),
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
    }
}
