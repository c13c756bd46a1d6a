//! `trued policy show` and `set`: list the values in force, and change some in a new revision.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::commands::apply::{ApplyArgs, plan_and_apply};
use crate::failure::{CliError, Exit};
use crate::output;
use clap::Args;
use std::collections::BTreeMap;
use std::io::Read as _;
use trued_api_types::{ChangeSource, GetPolicy};
use trued_model::routing_rules::MAX_RULES_BYTES;
use trued_revisions::ROUTING_RULES;

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct ValueArgs {
    /// Values to set. `trued policy show` lists the keys.
    #[arg(value_name = "KEY=VALUE", value_parser = parse_assignment)]
    values: Vec<(String, String)>,
    /// Read a value, such as routing.rules, from a file; may be repeated.
    #[arg(long, value_name = "KEY=FILE", value_parser = parse_assignment)]
    file: Vec<(String, String)>,
    /// Return a value to its default; may be repeated.
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
}

fn parse_assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.trim().to_owned(), value.trim().to_owned()))
}

pub(super) async fn set(
    global: &GlobalArgs,
    given: ValueArgs,
    args: ApplyArgs,
) -> anyhow::Result<Exit> {
    let mut set = given.values;
    for (key, path) in given.file {
        set.push((key, read_value(&path)?));
    }
    let set = set.into_iter().map(|(key, value)| (key, Some(value)));
    let mut values = BTreeMap::new();
    for (key, value) in set.chain(given.unset.into_iter().map(|key| (key, None))) {
        if values.insert(key.clone(), value).is_some() {
            return Err(CliError::usage(format!("{key} was given two values")).into());
        }
    }
    plan_and_apply(global, ChangeSource::Set(values), "policy set".to_owned(), args).await
}

/// Reads at most one byte more than the longest value, which is enough for the API to reject it.
fn read_value(path: &str) -> Result<String, CliError> {
    let mut text = String::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(MAX_RULES_BYTES as u64 + 1).read_to_string(&mut text))
        .map_err(|error| CliError::usage(format!("cannot read {path}: {error}")))?;
    Ok(text)
}

pub(super) async fn show(global: &GlobalArgs, prefix: &str) -> anyhow::Result<Exit> {
    let mut policy = ApiClient::new(global)?.call(GetPolicy).await?;
    policy.values.retain(|key, _| key.starts_with(prefix));
    if policy.values.is_empty() {
        let error = CliError::usage(format!("no key starts with {prefix:?}"));
        return Err(error.hint("`trued policy show` lists all keys").into());
    }
    output::print_value(global.output, &policy, || {
        if let Some(rules) = policy.values.get(prefix).filter(|_| prefix == ROUTING_RULES) {
            // A valid file for `--file`.
            return rules.value.trim_end().to_owned();
        }
        let rows = policy.values.iter().flat_map(|(key, entry)| {
            let lines = entry.value.trim_end().split('\n');
            lines.map(|line| vec![key.clone(), entry.source.clone(), line.to_owned()])
        });
        output::table(&["KEY", "SOURCE", "VALUE"], rows)
    })?;
    Ok(Exit::Done)
}
