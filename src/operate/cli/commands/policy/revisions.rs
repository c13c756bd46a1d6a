//! `trued policy revisions` and `export`: list and show revisions, and write their files.

use crate::args::GlobalArgs;
use crate::client::{ApiClient, pages};
use crate::commands::apply::active_number;
use crate::commands::plan::format_diffs;
use crate::failure::{CliError, Exit};
use crate::output::{self, counted, format_timestamp, single_line};
use anyhow::Context as _;
use clap::Args;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use trued_api_types::{GetRevision, HistoryQuery, ListRevisions, RevisionList};
use trued_model::revision::{DefinitionFiles, RevisionFiles};
use trued_runtime::clock;

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Directory in which to create `goals` and `repairs`.
    #[arg(value_name = "DIR")]
    pub directory: PathBuf,
    /// Export only the goals and repairs with these names, which may be built-in.
    #[arg(value_name = "NAME")]
    pub names: Vec<String>,
    /// Also export the built-in goals and repairs.
    #[arg(long, conflicts_with = "names")]
    pub all: bool,
    /// Export this revision instead of the active one.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,
}

pub(super) async fn list(global: &GlobalArgs, limit: usize) -> anyhow::Result<Exit> {
    let client = &ApiClient::new(global)?;
    let fetch = |before, wanted| async move {
        client.call_with(ListRevisions, &HistoryQuery { before, limit: Some(wanted) }).await
    };
    let list: RevisionList = pages::collect(limit.max(1), fetch).await?;
    output::print_value(global.output, &list, || {
        let rows = list.revisions.iter().map(|revision| {
            vec![
                revision.number.to_string(),
                format_timestamp(revision.at, list.now),
                revision.actor.clone(),
                revision.summary.clone(),
                revision.reason.clone(),
            ]
        });
        output::table(&["REVISION", "APPLIED", "BY", "CHANGE", "REASON"], rows)
    })?;
    Ok(Exit::Done)
}

pub(super) async fn show(global: &GlobalArgs, number: i64) -> anyhow::Result<Exit> {
    let details = ApiClient::new(global)?.call(GetRevision::new(number)).await?;
    output::print_value(global.output, &details, || {
        let revision = &details.revision;
        format!(
            "revision  {number}\napplied   {} by {}\nreason    {}\nchange    {}\n\n{}",
            format_timestamp(revision.at, clock::now()),
            single_line(&revision.actor),
            single_line(&revision.reason),
            single_line(&revision.summary),
            format_diffs(&details.changes)
        )
    })?;
    Ok(Exit::Done)
}

pub(super) async fn export(global: &GlobalArgs, args: &ExportArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    let number = match args.revision {
        Some(number) => number,
        None => active_number(&client).await?,
    };
    let details = client.call(GetRevision::new(number)).await?;
    let files = select(details.files, &args.names, args.all)?;
    let note =
        if files.is_empty() { "; it has only built-in files, which --all writes" } else { "" };
    let written = counted(write_missing(&args.directory, files)?, "new file");
    let message =
        format!("wrote {written} of revision {number} to {}{note}", args.directory.display());
    output::print_message(global.output, &message)?;
    Ok(Exit::Done)
}

fn select(files: RevisionFiles, names: &[String], all: bool) -> Result<DefinitionFiles, CliError> {
    if names.is_empty() && !all {
        return Ok(files.operator);
    }
    let mut selected = trued_revisions::effective_files(&files);
    let has_name = |path: &str, name: &str| path.split(['/', '.']).nth(1) == Some(name);
    for name in names {
        if !selected.keys().any(|path| has_name(path, name)) {
            return Err(CliError::usage(format!("the revision has no goal or repair {name:?}"))
                .hint("`trued goal list` and `trued policy repairs` show the active ones"));
        }
    }
    // Beside policy.toml, a copy of what it tunes would be a second home for the values.
    let tuned = trued_revisions::tuned_paths(&selected);
    selected.retain(|path, _| {
        (all && !tuned.contains(path)) || names.iter().any(|name| has_name(path, name))
    });
    Ok(selected)
}

/// Returns the number of files written. Writes none if one exists with another text.
fn write_missing(directory: &Path, files: DefinitionFiles) -> anyhow::Result<usize> {
    let mut missing = DefinitionFiles::new();
    for (path, text) in files {
        let target = directory.join(&path);
        match std::fs::read(&target) {
            Ok(_) if trued_revisions::read_file(&target).is_ok_and(|existing| existing == text) => {
            }
            Ok(_) => {
                let message =
                    format!("{} has other content; nothing was written", target.display());
                let hint = "move the file away, or export to another directory";
                return Err(CliError::new(Exit::Failed, message).hint(hint).into());
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {
                missing.insert(path, text);
            }
            Err(error) => return Err(error).context(format!("reading {}", target.display())),
        }
    }
    trued_revisions::write_directory(directory, &missing)
        .with_context(|| format!("writing to {}", directory.display()))?;
    Ok(missing.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(paths: &[&str]) -> DefinitionFiles {
        paths.iter().map(|path| ((*path).to_owned(), "text".to_owned())).collect()
    }

    #[test]
    fn export_selects_the_files_in_force() {
        let operator = files(&["goals/a.sqlite.sql", "goals/mine.sql"]);
        let revision = || RevisionFiles {
            builtin: files(&["goals/a.sql", "repairs/b.toml"]),
            operator: operator.clone(),
        };
        assert_eq!(select(revision(), &[], false), Ok(operator.clone()));
        let all = files(&["goals/a.sqlite.sql", "goals/mine.sql", "repairs/b.toml"]);
        assert_eq!(select(revision(), &[], true), Ok(all));
        assert_eq!(select(revision(), &["b".into()], false), Ok(files(&["repairs/b.toml"])));
        assert!(select(revision(), &["ine".into()], false).is_err());

        let mut tuned = revision();
        tuned.operator.insert("policy.toml".to_owned(), "limits.b.in_flight = 1".to_owned());
        assert_eq!(select(tuned.clone(), &[], true), Ok(tuned.operator));
    }

    #[test]
    fn export_never_overwrites_an_edit() {
        let directory = tempfile::tempdir().unwrap();
        let export = |paths: &[&str]| write_missing(directory.path(), files(paths));
        assert_eq!(export(&["goals/b.sql"]).unwrap(), 1);
        assert_eq!(export(&["goals/b.sql", "repairs/c.toml"]).unwrap(), 1);

        let edited = directory.path().join("goals/b.sql");
        std::fs::write(&edited, "edited").unwrap();
        assert!(export(&["goals/a.sql", "goals/b.sql"]).is_err());
        assert_eq!(std::fs::read_to_string(edited).unwrap(), "edited");
        assert!(!directory.path().join("goals/a.sql").exists());
    }
}
