//! `trued inventory`: compares disks with the database, or updates the database from disks.
//!
//! The command opens the database directly, because the API is unavailable when the database is
//! lost.

use trued_admin::inventory::InventoryContext;
use trued_admin::inventory::rebuild::{
    self, InventoryImportOptions, InventoryImportReport, MAX_LISTED_CONFLICTS,
};
use trued_admin::inventory::verify::{self, InventoryVerifyReport, MAX_LISTED_DIFFERENCES};
use trued_config::value::mask_url;
use trued_config::{Config, ConfigLayers};
use trued_db::Database;
use trued_db::goals_role::{self, RoleStatus};
use trued_model::grant::{Credentials, Role};
use trued_model::id::RepositoryId;
use trued_server::local::{LocalAgents, LocalFleetOptions};
use trued_server::{credentials, database};

use super::args::{GlobalArgs, InventoryArgs, InventoryCommand, InventorySubcommand};
use super::failure::Exit;
use super::output::{self, counted};
use super::{settings, up};

/// Runs `trued inventory`.
///
/// # Errors
/// Fails if the database or an agent cannot be queried.
pub async fn run(global: &GlobalArgs, command: InventoryCommand) -> anyhow::Result<Exit> {
    let (InventorySubcommand::Verify { sources } | InventorySubcommand::Import { sources, .. }) =
        &command.verb;
    let is_import = matches!(command.verb, InventorySubcommand::Import { .. });
    let controller = controller_credentials(global, sources)?;
    let (url, layers, config) = database_settings(global, sources)?;
    let db =
        if is_import { database::open(&url).await? } else { database::open_existing(&url).await? };
    let context = InventoryContext::new(db.clone(), controller, is_import).await?;
    if is_import {
        create_missing_goals_role(&db, &config).await?;
    }
    let mut agents = None;
    if sources.credentials.is_none() {
        let options = LocalFleetOptions {
            data: global.data.clone(),
            fileservers: 0,
            respawn: false,
            log_flags: up::log_flags(global),
        };
        agents = Box::pin(LocalAgents::start(&layers, &options, &db)).await?;
    }
    let result = Box::pin(scan(global, &context, &command.verb)).await;
    if let Some(agents) = agents {
        agents.stop().await;
    }
    context.close().await;
    Ok(if result? { Exit::Done } else { Exit::Open })
}

/// Scans the disks and prints the report. Returns whether nothing is left for the operator.
async fn scan(
    global: &GlobalArgs,
    context: &InventoryContext,
    verb: &InventorySubcommand,
) -> anyhow::Result<bool> {
    match verb {
        InventorySubcommand::Verify { sources } => {
            let report = verify::run(context, &sources.fileservers).await?;
            output::print_value(global.output, &report, || render_verify(&report))?;
            Ok(report.different == 0)
        }
        InventorySubcommand::Import { sources, key_from, gone, resume_after, dry_run } => {
            let key_from =
                key_from.as_ref().map(|path| credentials::read(path, Role::Agent)).transpose()?;
            let options = InventoryImportOptions {
                fileservers: &sources.fileservers,
                gone,
                key_from: key_from.as_ref(),
                after: RepositoryId(resume_after.unwrap_or(0)),
                dry_run: *dry_run,
                on_progress: |id| eprintln!("in progress; to resume here: --resume-after {id}"),
            };
            let report = rebuild::run(context, &options).await?;
            output::print_value(global.output, &report, || render_import(&report))?;
            Ok(report.unresolved == 0 && report.unscanned.is_empty())
        }
    }
}

/// Creates the goals role unless the database has one. An import, even a dry run or a failed one,
/// leaves a schema that components accept, and they would run goals as the main role.
async fn create_missing_goals_role(db: &Database, config: &Config) -> anyhow::Result<()> {
    if goals_role::credentials(db).await?.is_none()
        && let RoleStatus::Unavailable { reason } = database::ensure_goals_role(db, config).await?
    {
        tracing::warn!(
            reason,
            "goals will run read-only as the main role; run `trued migrate` as a role that can \
             create roles, or set database.goals_url"
        );
    }
    Ok(())
}

fn controller_credentials(
    global: &GlobalArgs,
    args: &InventoryArgs,
) -> anyhow::Result<Credentials> {
    let path = args.credentials.clone().unwrap_or_else(|| global.data.join("keys/controller.json"));
    credentials::read(&path, Role::Controller)
}

/// Returns the database URL and the configuration.
fn database_settings(
    global: &GlobalArgs,
    args: &InventoryArgs,
) -> anyhow::Result<(String, ConfigLayers, Config)> {
    let flags = [("--database-url", "database.url", args.database_url.clone())];
    let (layers, config) = settings::with_flags(global, &flags)?;
    let default_file = global.data.join("trued.db");
    let url = match (config.database_url.is_empty(), args.credentials.is_none()) {
        (true, true) => format!("sqlite:{}", default_file.display()),
        _ => database::require_url(config.database_url.clone())?,
    };
    tracing::debug!(url = mask_url(&url), "using database");
    Ok((url, layers, config))
}

fn render_verify(report: &InventoryVerifyReport) -> String {
    let mut lines = Vec::new();
    if !report.differences.is_empty() {
        let rows = report.differences.iter().map(|entry| {
            vec![
                entry.fileserver.clone(),
                entry.repository.to_string(),
                entry.name.clone(),
                entry.kind.to_owned(),
                entry.detail.clone(),
            ]
        });
        lines.push(output::table(
            &["FILESERVER", "REPOSITORY", "NAME", "DIFFERENCE", "DETAIL"],
            rows,
        ));
    }
    lines.push(format!(
        "{} compared on {}, {} differ",
        counted(report.compared, "replica"),
        counted(report.fileservers.len() as u64, "fileserver"),
        report.different
    ));
    if report.different > MAX_LISTED_DIFFERENCES as u64 {
        lines.push(format!("only the first {MAX_LISTED_DIFFERENCES} are listed"));
    }
    lines.join("\n")
}

fn render_import(report: &InventoryImportReport) -> String {
    let verb = if report.dry_run { "would be restored" } else { "restored" };
    let mut lines = vec![
        format!(
            "FILESERVERS  {} scanned: {}",
            report.fileservers.len(),
            report.fileservers.join(", ")
        ),
        format!(
            "REPOSITORIES {} {verb}, {} already known; IDs up to {} will not be reused",
            report.repositories, report.known, report.highest
        ),
        format!("REPLICAS     {} {verb}, {} of them in sync", report.replicas, report.in_sync),
        format!(
            "KNOWN        {}{} rolled forward, {} renamed, {} removed, {} undeleted",
            if report.dry_run { "would be: " } else { "" },
            report.rolled_forward,
            report.renamed,
            report.removed,
            report.undeleted
        ),
        format!("UNRESOLVED   {}", report.unresolved),
    ];
    if !report.unscanned.is_empty() {
        lines.push(format!(
            "NOT SCANNED  {}: start the agent, or pass --fileserver NAME=RACK@URL or --gone NAME",
            report.unscanned.join(", ")
        ));
    }
    // Entries without a command are not counted as unresolved, so they get their own table.
    let (mut conflicts, mut notes) = (Vec::new(), Vec::new());
    for entry in &report.conflicts {
        let mut row = vec![entry.repository.to_string(), entry.name.clone(), entry.message.clone()];
        if let Some(command) = &entry.command {
            row.push(command.clone());
            conflicts.push(row);
        } else {
            notes.push(row);
        }
    }
    if !conflicts.is_empty() {
        lines.push(String::new());
        lines.push(output::table(&["REPOSITORY", "NAME", "CONFLICT", "COMMAND"], conflicts));
    }
    if !notes.is_empty() {
        lines.push(String::new());
        lines.push(output::table(&["REPOSITORY", "NAME", "NOTE"], notes));
    }
    if report.more_conflicts {
        lines.push(format!("only the first {MAX_LISTED_CONFLICTS} conflicts are listed"));
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use trued_admin::inventory::rebuild::Conflict;

    #[test]
    fn only_unresolved_entries_are_called_conflicts() {
        let render = |command: Option<&str>| {
            let (name, message) = ("a".to_owned(), "its replicas differ".to_owned());
            let command = command.map(str::to_owned);
            let conflicts = vec![Conflict { repository: 1, name, message, command }];
            render_import(&InventoryImportReport { conflicts, ..InventoryImportReport::default() })
        };
        let (note, conflict) = (render(None), render(Some("trued repo adopt a")));
        assert!(note.contains("NOTE") && !note.contains("CONFLICT"), "{note}");
        assert!(conflict.contains("CONFLICT") && !conflict.contains("NOTE"), "{conflict}");
    }
}
