//! `trued goal edit`: opens a goal in the user's editor, and applies the result.

use crate::args::GlobalArgs;
use crate::client::ApiClient;
use crate::command_hint::command;
use crate::commands::apply::{ApplyArgs, active_number, submit};
use crate::commands::goal_files;
use crate::failure::{CliError, Exit};
use crate::output;
use anyhow::Context as _;
use std::path::Path;
use tempfile::TempDir;
use trued_api_types::{ApplyRequest, ChangeSource, GetGoal, GetRevision};

pub(super) async fn run(global: &GlobalArgs, name: &str, args: ApplyArgs) -> anyhow::Result<Exit> {
    goal_files::reject_path(name)?;
    let client = ApiClient::new(global)?;
    let goal = client.call(GetGoal::new(name.to_owned())).await?;
    let path = goal.path.unwrap_or_else(|| format!("goals/{name}.sql"));
    // With this base, the change is refused if someone else applies one meanwhile.
    let base = active_number(&client).await?;
    let mut files = client.call(GetRevision::new(base)).await?.files;
    let original = files.operator.get(&path).or_else(|| files.builtin.get(&path));
    let original = original.with_context(|| format!("revision {base} has no {path}"))?.clone();

    let directory = TempDir::with_prefix("trued-goal-")?;
    let draft = directory.path().join(Path::new(&path).file_name().unwrap_or_default());
    std::fs::write(&draft, &original)?;
    open_editor(&draft).await?;
    let text = goal_files::read(&draft).await?;
    if text == original {
        output::print_message(global.output, &format!("{name} is unchanged"))?;
        return Ok(Exit::Done);
    }

    // `trued up` keeps the goal in a file too, which must follow.
    let saved = global.data.join(&path);
    let is_saved = std::fs::read_to_string(&saved).is_ok_and(|saved| saved == original);
    let source = if is_saved {
        files.operator.insert(path, text.clone());
        ChangeSource::Files(files.operator)
    } else {
        ChangeSource::Edit([(path, text.clone())].into())
    };
    let is_dry_run = args.change.dry_run;
    let result =
        submit(global, ApplyRequest::new(source, base, format!("edit {name}")), args).await;
    let is_applied = result.is_ok() || is_in_force(&client, name, &text).await;
    if is_dry_run || !is_applied {
        let _ = directory.keep();
        let apply = command(global, &format!("apply {}", draft.display()));
        eprintln!("your edit is kept; `{apply}` applies it");
    } else if is_saved {
        std::fs::write(&saved, text).with_context(|| format!("writing {}", saved.display()))?;
    }
    result
}

/// An apply can also fail after it took effect, while it waits for the repairs.
async fn is_in_force(client: &ApiClient, name: &str, text: &str) -> bool {
    let goal = client.call(GetGoal::new(name.to_owned())).await;
    goal.is_ok_and(|goal| goal.text.as_deref() == Some(text))
}

/// Like git, runs the editor through the shell, because the variable may include arguments.
async fn open_editor(file: &Path) -> anyhow::Result<()> {
    let mut shell = tokio::process::Command::new("sh");
    shell.args(["-c", r#"eval "${VISUAL:-${EDITOR:-vi}}" '"$1"'"#, "sh"]).arg(file);
    let status = shell.status().await.context("starting the editor")?;
    if status.success() {
        return Ok(());
    }
    let error = CliError::new(Exit::Failed, format!("the editor failed ({status})"));
    Err(error.hint("nothing was applied; check $VISUAL and $EDITOR").into())
}
