//! `trued apply`, and the steps of every command that stores a revision: plan the change, confirm
//! it, apply it and wait for its repairs.

use super::plan;
use crate::args::{ChangeArgs, GlobalArgs, OutputFormat};
use crate::client::ApiClient;
use crate::command_hint::command;
use crate::confirm::confirm_change;
use crate::deadline::{Deadline, poll, with_progress};
use crate::failure::{CliError, Exit, exit_code_of};
use crate::help::examples;
use crate::output::{self, escape_control_chars};
use clap::Args;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;
use trued_api_types::{
    ApplyRequest, ApplyRevision, ChangeSource, ConvergenceQuery, EvaluateGoals,
    EvaluateGoalsRequest, GetConvergence, HistoryQuery, ListRevisions, PlanChange, PlanRequest,
    PlanResponse,
};
use trued_model::humanize::format_list;
use trued_model::revision::{ChangeReview, DefinitionFiles, RiskKind};
use trued_model::settings::value;

/// Time for the controller to release findings whose hold has just ended.
const RELEASE_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
#[command(after_help = examples(&[
    "trued apply ./fleet --yes --wait --reason 'archive on hard disks'",
    "trued apply ./fleet --confirm 412 --reason 'expire scratch repositories'",
    "trued apply eu-stays-in-eu.sql --accept blocked",
    "trued apply replicas-follow-plan.sql data/customers.csv",
    "trued apply --builtin",
]))]
pub struct ApplyCommand {
    /// A directory that replaces all of your files, or files to add or replace.
    #[arg(value_name = "DIR|FILE", required_unless_present = "builtin")]
    pub paths: Vec<PathBuf>,
    /// Remove all of your files, and use only the built-in policy.
    #[arg(long, conflicts_with = "paths")]
    pub builtin: bool,
    #[command(flatten)]
    pub args: ApplyArgs,
}

/// Flags of the commands that store a revision.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Confirm a destructive or costly change with the number of subjects that it affects.
    #[arg(long, value_name = "N")]
    pub confirm: Option<u64>,
    /// Accept a risk that the plan names, such as `blocked`; may be repeated.
    #[arg(long, value_name = "RISK", value_delimiter = ',')]
    pub accept: Vec<RiskKind>,
    /// Do not ask. This neither confirms a number nor accepts a risk.
    #[arg(long)]
    pub yes: bool,
    /// Wait until the repairs that the change causes are done. Exit code 3 if they are blocked.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6.
    #[arg(long, default_value = "1h", value_parser = value::duration, value_name = "DURATION")]
    #[arg(requires = "wait")]
    pub timeout: Duration,
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub async fn run(global: &GlobalArgs, command: ApplyCommand) -> anyhow::Result<Exit> {
    let paths = &command.paths;
    if paths.is_empty() {
        let source = ChangeSource::Files(DefinitionFiles::new());
        return plan_and_apply(global, source, "use only the built-ins".into(), command.args).await;
    }
    let source = plan::read_source(global, paths).await?;
    let fixtures = plan::read_fixtures(paths, &source).await?;
    let names: Vec<_> = paths.iter().map(|path| path.display().to_string()).collect();
    let request = new_request(global, source, format!("apply {}", format_list(&names, 3))).await?;
    submit(global, ApplyRequest { fixtures, ..request }, command.args).await
}

pub(super) async fn plan_and_apply(
    global: &GlobalArgs,
    source: ChangeSource,
    default_reason: String,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    submit(global, new_request(global, source, default_reason).await?, args).await
}

async fn new_request(
    global: &GlobalArgs,
    source: ChangeSource,
    reason: String,
) -> anyhow::Result<ApplyRequest> {
    Ok(ApplyRequest::new(source, active_number(&ApiClient::new(global)?).await?, reason))
}

/// Returns the number of the revision in force.
pub(super) async fn active_number(client: &ApiClient) -> anyhow::Result<i64> {
    let query = HistoryQuery { before: None, limit: Some(1) };
    let list = client.call_with(ListRevisions, &query).await?;
    let active = list.revisions.first().ok_or_else(|| {
        CliError::new(Exit::Failed, "the fleet has no revision").hint("run `trued migrate`")
    })?;
    Ok(active.number)
}

/// Completes the request from the flags or a question, and sends it. An apply returns its plan, so
/// a separate one is needed only to ask, or to explain a refusal.
pub(super) async fn submit(
    global: &GlobalArgs,
    mut request: ApplyRequest,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?.with_long_timeout();
    let is_direct = request.emergency || matches!(request.source, ChangeSource::Set(_));
    let asks = !(is_direct || args.yes || args.confirm.is_some() || !args.accept.is_empty());
    request.confirm = args.confirm;
    request.accept = args.accept;
    request.dry_run = args.change.dry_run;
    request.reason = args.change.reason.unwrap_or(request.reason);

    // With --yes, a dry run must fail where the real command would.
    let plans_first = asks || (request.dry_run && !args.yes);
    if plans_first {
        let review = show_plan(global, &client, &request).await?;
        if request.dry_run {
            request.confirm = request.confirm.or(review.confirmation);
            request.accept.extend(review.risks.iter().map(|risk| risk.kind));
        } else if review.risks.is_empty() {
            request.confirm = confirm_change(review.confirmation, review.changes.is_empty())?;
        } else {
            return Err(refusal(&review).into());
        }
    }

    let response = client.call_with(ApplyRevision, &request);
    let applied = match with_progress("checking the change", response).await {
        Ok(applied) => applied,
        Err(error) if plans_first || is_direct => return Err(error),
        Err(error) => {
            if matches!(exit_code_of(&error), Exit::Usage | Exit::Unsafe) {
                show_plan(global, &client, &request).await?;
            }
            return Err(error);
        }
    };
    if !plans_first {
        print_plan(global, &applied.plan, &plan::render_effects(&applied.plan));
    }
    output::print_value(global.output, &applied, || applied.message.clone())?;
    if args.wait && !request.dry_run {
        // A repeated command resumes its wait, even if other revisions came in between.
        let goals = (!applied.changed).then(|| resumed_goals(&request.source));
        let query = ConvergenceQuery { goals };
        wait(global, applied.revision, &query, args.timeout).await?;
    }
    Ok(Exit::Done)
}

/// Returns the value of [`ConvergenceQuery::goals`] for a change that is already in force.
fn resumed_goals(source: &ChangeSource) -> String {
    let names = plan::goal_names(source);
    if names.is_empty() || matches!(source, ChangeSource::Files(_)) {
        return "*".to_owned();
    }
    names.join(",")
}

fn refusal(review: &ChangeReview) -> CliError {
    CliError::new(Exit::Unsafe, "the risks of the change were not accepted; nothing was applied")
        .hint(format!("check the plan, then pass {}", review.flags().join(" ")))
}

/// Prints the plan, and fails if the change is invalid.
async fn show_plan(
    global: &GlobalArgs,
    client: &ApiClient,
    change: &ApplyRequest,
) -> anyhow::Result<ChangeReview> {
    let request = PlanRequest {
        source: Some(change.source.clone()),
        fixtures: change.fixtures.clone(),
        before_apply: true,
        ..PlanRequest::default()
    };
    let plan = with_progress("planning", client.call_with(PlanChange, &request)).await?;
    print_plan(global, &plan, &plan::render(&plan));
    if !plan.review.errors.is_empty() {
        let message = "the change is invalid; nothing was applied";
        return Err(CliError::new(Exit::Failed, message).into());
    }
    Ok(plan.review)
}

fn print_plan(global: &GlobalArgs, plan: &PlanResponse, text: &str) {
    plan::print_diagnostics(&plan.review);
    if global.output == OutputFormat::Table {
        output::line(text.trim_end());
    } else {
        // Stdout must hold exactly one document.
        eprintln!("{}", escape_control_chars(text.trim_end()));
    }
}

/// Waits until the work of a revision is done, and fails if all that is left is blocked.
async fn wait(
    global: &GlobalArgs,
    revision: i64,
    query: &ConvergenceQuery,
    timeout: Duration,
) -> anyhow::Result<()> {
    let client = &ApiClient::new(global)?;
    let subject = format!("revision {revision}");
    let check = || async move {
        let mut left = client.call_with(GetConvergence::new(revision), query).await?;
        if left.waiting.is_empty() && !left.blocked.is_empty() {
            tokio::time::sleep(RELEASE_DELAY).await;
            left = client.call_with(GetConvergence::new(revision), query).await?;
        }
        if left.waiting.is_empty() {
            return Ok(ControlFlow::Break(Vec::from_iter(left.blocked)));
        }
        if !left.evaluate.is_empty() {
            let request = EvaluateGoalsRequest { goals: Vec::from_iter(left.evaluate) };
            client.call_with(EvaluateGoals, &request).await?;
        }
        let obstacles: Vec<_> = left.waiting.into_iter().chain(left.blocked).collect();
        Ok(ControlFlow::Continue(obstacles.join("; ")))
    };
    let blocked = poll(&subject, Deadline::after(Some(timeout)), check).await?;
    if blocked.is_empty() {
        eprintln!("{subject} has converged");
        return Ok(());
    }
    let message = format!("{subject} was applied, but is blocked: {}", blocked.join("; "));
    let hint = format!("`{}` lists the findings", command(global, "backlog"));
    Err(CliError::new(Exit::Open, message).hint(hint).into())
}
