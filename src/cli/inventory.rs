//! `trued inventory`: compares disks with the database, or rebuilds the database from disks.
//!
//! The command opens the database directly, because the API is unavailable when the database is
//! lost.

use trued_admin::inventory::InventoryContext;
use trued_admin::inventory::rebuild::{self, InventoryImportReport, MAX_LISTED_CONFLICTS};
use trued_admin::inventory::verify::{self, InventoryVerifyReport, MAX_LISTED_DIFFERENCES};
use trued_config::value::mask_url;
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
            let db = database::open_existing(&database_url(global, &args)?).await?;
            let context = InventoryContext::new(db, controller, false).await?;
            let report = verify::run(&context, &args.fileservers).await?;
            output::print_value(global.output, &report, || render_verify(&report))?;
            context.close().await;
            Ok(if report.different == 0 { Exit::Done } else { Exit::Open })
        }
        InventorySubcommand::Import { sources: args, key_from, dry_run } => {
            let controller = controller_credentials(global, &args)?;
            let db = database::open(&database_url(global, &args)?).await?;
            let context = InventoryContext::new(db, controller.clone(), true).await?;
            let checksum_key = match key_from {
                Some(path) => credentials::read(&path, Role::Agent)?.checksum_key,
                None => controller.checksum_key,
            };
            let report = rebuild::run(&context, &args.fileservers, checksum_key, dry_run).await?;
            output::print_value(global.output, &report, || render_import(&report))?;
            context.close().await;
            Ok(Exit::Done)
        }
    }
}

fn controller_credentials(
    global: &GlobalArgs,
    args: &InventoryArgs,
) -> anyhow::Result<Credentials> {
    let path = args.credentials.clone().unwrap_or_else(|| global.data.join("keys/controller.json"));
    credentials::read(&path, Role::Controller)
}

fn database_url(global: &GlobalArgs, args: &InventoryArgs) -> anyhow::Result<String> {
    let flags = [("--database-url", "database.url", args.database_url.clone())];
    let (_, config) = settings::with_flags(global, &flags)?;
    let default_file = global.data.join("trued.db");
    let url = match (config.database_url.is_empty(), args.credentials.is_none()) {
        (true, true) => format!("sqlite:{}", default_file.display()),
        _ => database::require_url(config.database_url)?,
    };
    tracing::debug!(url = mask_url(&url), "using database");
    Ok(url)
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
