//! `trued inventory`: compares disks with the database, or rebuilds the database from disks.
//!
//! The command opens the database directly, because the API is unavailable when the database is
//! lost.

use trued_admin::inventory::InventoryContext;
use trued_admin::inventory::rebuild::{self, InventoryImportReport, MAX_LISTED_CONFLICTS};
use trued_admin::inventory::verify::{self, InventoryVerifyReport, MAX_LISTED_DIFFERENCES};
use trued_config::Config;
use trued_config::value::mask_url;
use trued_db::Database;
use trued_db::goals_role::{self, RoleStatus};
use trued_model::grant::{Credentials, Role};
use trued_server::{credentials, database};

use super::args::{GlobalArgs, InventoryArgs, InventoryCommand, InventorySubcommand};
use super::failure::Exit;
use super::output::{self, counted};
use super::settings;

/// Runs `trued inventory`.
///
/// # Errors
/// Fails if the database or an agent cannot be queried.
pub async fn run(global: &GlobalArgs, command: InventoryCommand) -> anyhow::Result<Exit> {
    match command.verb {
        InventorySubcommand::Verify { sources: args } => {
            let controller = controller_credentials(global, &args)?;
            let (url, _) = database_settings(global, &args)?;
            let db = database::open_existing(&url).await?;
            let context = InventoryContext::new(db, controller, false).await?;
            let report = verify::run(&context, &args.fileservers).await?;
            output::print_value(global.output, &report, || render_verify(&report))?;
            context.close().await;
            Ok(if report.different == 0 { Exit::Done } else { Exit::Open })
        }
        InventorySubcommand::Import { sources: args, key_from, dry_run } => {
            let controller = controller_credentials(global, &args)?;
            let (url, config) = database_settings(global, &args)?;
            let db = database::open(&url).await?;
            let context = InventoryContext::new(db.clone(), controller, true).await?;
            create_missing_goals_role(&db, &config).await?;
            let key_from =
                key_from.map(|path| credentials::read(&path, Role::Agent)).transpose()?;
            let report =
                rebuild::run(&context, &args.fileservers, key_from.as_ref(), dry_run).await?;
            output::print_value(global.output, &report, || render_import(&report))?;
            context.close().await;
            Ok(Exit::Done)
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
) -> anyhow::Result<(String, Config)> {
    let flags = [("--database-url", "database.url", args.database_url.clone())];
    let (_, config) = settings::with_flags(global, &flags)?;
    let default_file = global.data.join("trued.db");
    let url = match (config.database_url.is_empty(), args.credentials.is_none()) {
        (true, true) => format!("sqlite:{}", default_file.display()),
        _ => database::require_url(config.database_url.clone())?,
    };
    tracing::debug!(url = mask_url(&url), "using database");
    Ok((url, config))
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
    ];
    if !report.conflicts.is_empty() {
        let rows = report.conflicts.iter().map(|entry| {
            vec![entry.repository.to_string(), entry.name.clone(), entry.message.clone()]
        });
        lines.push(String::new());
        lines.push(output::table(&["REPOSITORY", "NAME", "CONFLICT"], rows));
    }
    if report.more_conflicts {
        lines.push(format!("only the first {MAX_LISTED_CONFLICTS} conflicts are listed"));
    }
    lines.join("\n")
}
