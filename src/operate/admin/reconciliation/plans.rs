//! Operation that predicts the effects of a change or scenario, and the review that every change
//! passes.

use crate::error::{AdminError, check_role};
use crate::fleet::drains;
use crate::loaded_goals::{find_goal, is_file_of, sync_files};
use crate::lookup::find_revision;
use crate::names;
use crate::state::Admin;
use std::collections::BTreeMap;
use std::sync::Arc;
use trued_api_types::{ChangeSource, PlanRequest, PlanResponse};
use trued_db::reconcile::recovery_hold;
use trued_db::reconcile::revisions;
use trued_db::topology::fileservers;
use trued_model::operator::{Operator, OperatorRole};
use trued_model::revision::{ChangeReview, DefinitionFiles};
use trued_model::simulation::{Scenario, SimulationError, SimulationReport, resolve_places};
use trued_revisions::{Definitions, Proposal};

/// Reviews a change and simulates the repairs that would follow. Changes nothing.
///
/// An error in a file is part of the response, not a failure.
pub async fn plan(
    admin: &Admin,
    operator: Operator,
    request: PlanRequest,
) -> Result<PlanResponse, AdminError> {
    check_roles(&operator, &request)?;
    let PlanRequest { source, fixtures, scenario, before_apply } = request;

    // The watcher of `trued up` needs a slot too, so it is awaited without holding one.
    sync_files(admin).await;
    let slots = &admin.review_slots;
    let _slot = if before_apply { slots.for_change().await? } else { slots.for_plan().await? };
    check_evacuation(admin, &scenario).await?;

    let current = admin.definitions.refresh().await?;
    match source {
        Some(source) => plan_change(admin, current, source, &fixtures, &scenario).await,
        None => plan_scenario(admin, current, &scenario).await,
    }
}

fn check_roles(operator: &Operator, request: &PlanRequest) -> Result<(), AdminError> {
    // A single SQLite function over large values cannot be interrupted, so viewers must not run
    // their own queries.
    let has_own_files = !matches!(request.source, None | Some(ChangeSource::Revision(_)));
    if has_own_files || !request.fixtures.is_empty() {
        check_role(operator, OperatorRole::Planner)?;
    }
    if request.before_apply {
        check_role(operator, OperatorRole::Operator)?;
    }
    Ok(())
}

/// Predicts what a change needs and which repairs would follow it in the scenario.
async fn plan_change(
    admin: &Admin,
    current: Arc<Definitions>,
    source: ChangeSource,
    fixtures: &BTreeMap<String, String>,
    scenario: &Scenario,
) -> Result<PlanResponse, AdminError> {
    let mut proposal = review(admin, current, source).await?;
    if !proposal.review.errors.is_empty() {
        return response(admin, proposal.review, None).await;
    }

    // An apply meets the real fleet, so a scenario has no part in what the change needs.
    let on_real_fleet = simulate(admin, &mut proposal, fixtures).await;
    if *scenario == Scenario::default() {
        return response(admin, proposal.review, on_real_fleet).await;
    }

    let report = admin.simulator.run(proposal.current, Some(proposal.proposed), scenario).await;
    response(admin, proposal.review, Some(report.map_err(simulation_error)?)).await
}

/// Predicts the repairs that the revision in force would make in the scenario.
async fn plan_scenario(
    admin: &Admin,
    current: Arc<Definitions>,
    scenario: &Scenario,
) -> Result<PlanResponse, AdminError> {
    // Stored files can have errors too, if another version of trued reviewed them.
    let files = current.files.operator.clone();
    let unchanged = trued_revisions::review(&admin.db, &admin.source, current, files).await?;
    if !unchanged.review.errors.is_empty() {
        return response(admin, unchanged.review, None).await;
    }

    let report = admin.simulator.run(unchanged.current, None, scenario).await;
    response(admin, unchanged.review, Some(report.map_err(simulation_error)?)).await
}

/// Runs the fixtures and the simulation of a valid change, and adds what they demand to its review.
pub(crate) async fn simulate(
    admin: &Admin,
    proposal: &mut Proposal,
    fixtures: &BTreeMap<String, String>,
) -> Option<SimulationReport> {
    proposal.run_fixtures(fixtures).await;
    let current = Arc::clone(&proposal.current);
    let proposed = Arc::clone(&proposal.proposed);
    let simulation = admin.simulator.run(current, Some(proposed), &Scenario::default()).await;
    proposal.judge(&simulation);
    simulation.ok()
}

pub(crate) async fn response(
    admin: &Admin,
    review: ChangeReview,
    simulation: Option<SimulationReport>,
) -> Result<PlanResponse, AdminError> {
    let samples = review.goals.iter().flat_map(|goal| &goal.sample);
    let subjects: Vec<_> = samples.map(|row| row.subject.clone()).collect();
    let names = names::resolve(admin, subjects.iter()).await?;
    let exceptions = crate::exceptions::current(admin).await?;
    Ok(PlanResponse { review, names, simulation, exceptions })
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
        SimulationError::Failed(message) => {
            AdminError::failed(format!("the simulation failed: {message}"))
        }
    }
}

/// Validates a change and runs its goals once.
pub(crate) async fn review(
    admin: &Admin,
    current: Arc<Definitions>,
    source: ChangeSource,
) -> Result<Proposal, AdminError> {
    let ends_hold = recovery_hold::awaits_policy(&admin.db).await?;
    let files = operator_files(admin, &current, source).await?;
    let review = trued_revisions::review(&admin.db, &admin.source, current, files);
    let mut proposal = review.await?;
    if ends_hold {
        let reason = "it releases the repairs that are held since the database was rebuilt";
        proposal.review.admin_reasons.push(reason.to_owned());
    }
    Ok(proposal)
}

/// Returns all of the operator's files after the change.
async fn operator_files(
    admin: &Admin,
    current: &Definitions,
    source: ChangeSource,
) -> Result<DefinitionFiles, AdminError> {
    match source {
        ChangeSource::Files(files) => Ok(files),
        ChangeSource::Edit(edited) => {
            let mut files = current.files.operator.clone();
            files.extend(edited);
            Ok(files)
        }
        ChangeSource::Remove(goal) => without_goal(current, &goal),
        ChangeSource::Set(values) => trued_revisions::set_values(current, &values)
            .map_err(|error| AdminError::bad_request(error.to_string())),
        ChangeSource::Revision(number) => {
            find_revision(admin, number).await?;
            Ok(revisions::files(&admin.db, number).await?.operator)
        }
    }
}

fn without_goal(current: &Definitions, goal: &str) -> Result<DefinitionFiles, AdminError> {
    let mut files = current.files.operator.clone();
    files.retain(|path, _| !is_file_of(path, goal));
    if files.len() < current.files.operator.len() {
        return Ok(files);
    }
    find_goal(current, goal)?;
    Err(AdminError::refused(format!("goal {goal} is built in, so it cannot be removed"))
        .hint(format!("`trued policy set goals.{goal}.mode=observe` stops its repairs")))
}
