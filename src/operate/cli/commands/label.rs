//! `trued fileserver label` and `trued repo label`.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::failure::{CliError, Exit};
use crate::output;
use clap::Args;
use trued_api_types::operation::Operation;
use trued_api_types::operation::encoding::Json;
use trued_api_types::{ChangeResponse, LabelRequest};
use trued_model::labels::LabelChange;

/// Arguments of `trued repo label` and `trued fileserver label`.
#[derive(Debug, Args)]
pub struct LabelArgs {
    /// Name or ID.
    pub name: String,
    /// More names, then the labels: KEY=VALUE sets one and KEY- removes one. A bare KEY sets an
    /// empty value if it is the last argument or follows another label. Either all objects are
    /// changed or none.
    #[arg(required = true, value_name = "NAME|LABEL")]
    pub rest: Vec<String>,
    /// Confirm a change that makes a goal delete data or lose redundancy, with the number of
    /// subjects that it affects. Requires an admin.
    #[arg(long, value_name = "N")]
    pub confirm: Option<u64>,
    #[command(flatten)]
    pub change: ChangeArgs,
}

/// Changes the labels of fileservers or of repositories, depending on `operation`.
pub async fn run(
    global: &GlobalArgs,
    operation: impl Operation<Encoding = Json, Request = LabelRequest, Response = ChangeResponse>,
    args: LabelArgs,
) -> anyhow::Result<Exit> {
    let (more_names, labels) = split_arguments(&args.rest);
    let LabelChange { set, remove } =
        LabelChange::parse(labels).map_err(|error| CliError::usage(error.to_string()))?;
    let request = LabelRequest {
        names: std::iter::once(args.name).chain(more_names.iter().cloned()).collect(),
        set,
        remove,
        confirm: args.confirm,
        reason: args.change.reason,
        dry_run: args.change.dry_run,
    };
    let changed = ApiClient::new(global)?.call_with(operation, &request).await?;
    output::print_change(global.output, &changed)
}

/// Splits arguments into names and labels. A bare key looks like a name, so it is a label only in
/// the last position or after another label.
fn split_arguments(arguments: &[String]) -> (&[String], &[String]) {
    let first_label = arguments.iter().position(|text| text.contains('=') || text.ends_with('-'));
    arguments.split_at(first_label.unwrap_or(arguments.len().saturating_sub(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_start_at_the_first_unambiguous_or_the_last_argument() {
        for (names, labels) in
            [("", "hdd"), ("fs-2 fs-3", "hdd"), ("fs-2", "disk=hdd cold"), ("fs-2", "old- a=b")]
        {
            let arguments: Vec<_> =
                format!("{names} {labels}").split_whitespace().map(str::to_owned).collect();
            let split = split_arguments(&arguments);
            assert_eq!([split.0.join(" "), split.1.join(" ")], [names, labels]);
        }
    }
}
