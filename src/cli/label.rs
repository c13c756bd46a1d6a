//! `trued fileserver label` and `trued repo label`.

use trued_api_types::{ChangeResponse, LabelRequest};
use trued_model::labels::LabelChange;

use super::args::{GlobalArgs, LabelArgs};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output;

/// Changes the labels of objects in `collection`, which is `fileservers` or `repositories`.
///
/// # Errors
/// Fails if a label is invalid, or if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, collection: &str, args: LabelArgs) -> anyhow::Result<Exit> {
    let (more_names, labels) = split_arguments(&args.rest);
    let LabelChange { set, remove } =
        LabelChange::parse(labels).map_err(|error| CliError::usage(error.to_string()))?;
    let request = LabelRequest {
        names: std::iter::once(args.name).chain(more_names.iter().cloned()).collect(),
        set,
        remove,
        reason: args.change.reason,
        dry_run: args.change.dry_run,
    };
    let changed: ChangeResponse =
        ApiClient::new(global)?.post(&["labels", collection], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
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
