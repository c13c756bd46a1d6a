//! `trued goal apply`, `rollback` and `approve` without a name: plan a change, confirm it and store
//! it as a revision.

use super::{files, revisions};
use crate::args::{ChangeArgs, GlobalArgs, OutputFormat};
use crate::client::ApiClient;
use crate::commands::plan;
use crate::confirm::confirm_change;
use crate::failure::{CliError, Exit};
use crate::output::{self, escape_control_chars};
use clap::Args;
use std::path::Path;
use trued_api_types::{
    ApplyRequest, ApplyRevision, ChangeSource, HistoryQuery, ListRevisions, PlanChange, PlanRequest,
};
use trued_model::revision::DefinitionFiles;

/// Flags of the commands that store a revision.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Confirm a destructive change with the number of subjects that it affects.
    #[arg(long, value_name = "N")]
    pub confirm: Option<u64>,
    /// Do not ask. A destructive change still needs --confirm.
    #[arg(long)]
    pub yes: bool,
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Applies a directory, or only the built-ins for `None`.
pub(super) async fn apply(
    global: &GlobalArgs,
    directory: Option<&Path>,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    let (files, reason) = match directory {
        Some(path) => (files::read_definitions(path)?, format!("apply {}", path.display())),
        None => (DefinitionFiles::new(), "use only the built-in goals".to_owned()),
    };
    plan_and_apply(global, ChangeSource::Files(files), None, reason, args).await
}

pub(super) async fn rollback(
    global: &GlobalArgs,
    number: Option<i64>,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    let number = match number {
        Some(number) => number,
        None => revisions::active_number(&ApiClient::new(global)?).await? - 1,
    };
    if number < 1 {
        return Err(CliError::new(Exit::Failed, "there is no earlier revision").into());
    }
    let reason = format!("roll back to revision {number}");
    plan_and_apply(global, ChangeSource::Revision(number), None, reason, args).await
}

/// Reads the pending files once, so that a save during the question is not applied unseen.
pub(super) async fn approve_pending(global: &GlobalArgs, args: ApplyArgs) -> anyhow::Result<Exit> {
    let query = HistoryQuery { before: None, limit: Some(1) };
    let list = ApiClient::new(global)?.call_with(ListRevisions, &query).await?;
    let pending = list.pending.ok_or_else(|| {
        CliError::new(Exit::Failed, "no change is pending")
            .hint("list the applied changes with `trued goal revisions`")
    })?;
    let reason = "approve the pending change".to_owned();
    plan_and_apply(global, ChangeSource::Files(pending.files), Some(pending.base), reason, args)
        .await
}

/// Refuses files that were derived from another revision: they would undo what came after it.
fn check_base(derived_from: Option<i64>, in_force: i64) -> Result<(), CliError> {
    let Some(base) = derived_from.filter(|&base| base != in_force) else { return Ok(()) };
    let message = format!("the change was made to revision {base}, but {in_force} is in force");
    Err(CliError::new(Exit::Failed, message).hint("nothing was applied; run the command again"))
}

async fn plan_and_apply(
    global: &GlobalArgs,
    source: ChangeSource,
    derived_from: Option<i64>,
    default_reason: String,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?.with_long_timeout();
    let request =
        PlanRequest { source: Some(source.clone()), before_apply: true, ..PlanRequest::default() };
    let plan = client.call_with(PlanChange, &request).await?;
    let review = &plan.review;
    check_base(derived_from, review.base)?;
    plan::print_diagnostics(review);
    if !review.errors.is_empty() {
        return Err(
            CliError::new(Exit::Failed, "the change is invalid; nothing was applied").into()
        );
    }

    let text = plan::render(&plan);
    if global.output == OutputFormat::Table {
        output::line(text.trim_end());
    } else {
        // Stdout must hold exactly one document.
        eprintln!("{}", escape_control_chars(text.trim_end()));
    }
    if plan.simulation.is_none() {
        // The reason was printed with the other warnings, but a long diff scrolls it away.
        eprintln!("warning: the effects on the fleet are unknown; continuing on the review alone");
    }

    let dry_run = args.change.dry_run;
    let confirm = if dry_run {
        args.confirm.or(review.confirmation)
    } else if args.confirm.is_some() {
        args.confirm
    } else {
        confirm_change(review.confirmation, args.yes || review.changes.is_empty())?
    };
    let reason = args.change.reason.unwrap_or(default_reason);
    let request = ApplyRequest { source, base: review.base, confirm, reason, dry_run };
    let applied = client.call_with(ApplyRevision, &request).await?;
    output::print_value(global.output, &applied, || applied.message.clone())?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pending_files_apply_only_to_the_revision_that_they_were_made_to() {
        assert_eq!(check_base(None, 4), Ok(()));
        assert_eq!(check_base(Some(4), 4), Ok(()));
        assert_eq!(check_base(Some(3), 4).unwrap_err().exit, Exit::Failed);
    }
}
