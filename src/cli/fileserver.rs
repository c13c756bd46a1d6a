//! `trued fileserver`: lists, shows and adds fileservers, and changes their settings.

use super::args::{ChangeArgs, FileserverCommand, FileserverSubcommand, GlobalArgs};
use super::client::ApiClient;
use super::failure::{CliError, Exit};
use super::output::{
    self, format_number, format_optional_timestamp, format_timestamp, size, yes_no,
};
use super::{drain, label, settings};
use trued_admin::components::check_name;
use trued_admin::fileservers::normalize_url;
use trued_api_types::{
    AddFileserverRequest, ChangeResponse, FileserverDetails, FileserverList, FileserverSummary,
    FleetMembership, SetIntentRequest, SetUrlRequest, SetWeightRequest,
};
use trued_db::audit::AuditEvent;
use trued_db::{components, fileservers};
use trued_model::fleet::Intent;
use trued_model::grant::Role;
use trued_runtime::clock;
use trued_server::{credentials, database};

/// Runs `trued fileserver`.
///
/// # Errors
/// Fails if the API is unreachable or rejects the request.
pub async fn run(global: &GlobalArgs, args: FileserverCommand) -> anyhow::Result<Exit> {
    match args.verb {
        FileserverSubcommand::List => list(global).await,
        FileserverSubcommand::Show { name } => show(global, &name).await,
        FileserverSubcommand::Add { name, rack, agent_url, database_url, change } => {
            let new = NewFileserver { name, rack, url: agent_url.trim_end_matches('/').to_owned() };
            add(global, new, database_url, change).await
        }
        FileserverSubcommand::Set { name, agent_url, change } => {
            set_url(global, &name, agent_url, change).await
        }
        FileserverSubcommand::Label(args) => label::run(global, "fileservers", args).await,
        FileserverSubcommand::Weight { name, percent, change } => {
            set_weight(global, &name, percent, change).await
        }
        FileserverSubcommand::Serve { name, change } => {
            set_intent(global, &name, Intent::Serve, change).await
        }
        FileserverSubcommand::Retire { name, change } => {
            set_intent(global, &name, Intent::Retire, change).await
        }
        FileserverSubcommand::Quiesce(args) => drain::quiesce(global, args).await,
        FileserverSubcommand::Evacuate(args) => drain::evacuate(global, args).await,
        FileserverSubcommand::Lost(args) => drain::lost(global, args).await,
        FileserverSubcommand::AcceptEmpty(args) => drain::accept_empty(global, args).await,
        FileserverSubcommand::OkToStop(args) => drain::ok_to_stop(global, args).await,
    }
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list: FileserverList = ApiClient::new(global)?.get(&["fileservers"], &[]).await?;
    output::print_value(global.output, &list, || {
        let columns = [
            "NAME", "RACK", "INTENT", "HEALTH", "COUNTED", "REPLICAS", "USED", "FREE", "WEIGHT",
            "LABELS",
        ];
        output::table(&columns, list.fileservers.iter().map(table_row))
    })?;
    Ok(Exit::Done)
}

fn table_row(row: &FileserverSummary) -> Vec<String> {
    vec![
        row.name.clone(),
        row.rack.clone(),
        row.intent.to_string(),
        row.health.to_string(),
        yes_no(row.counts_for_replication).to_owned(),
        format_number(row.replicas),
        size(row.disk_used),
        size(row.disk_free),
        row.weight.to_string(),
        row.labels.to_string(),
    ]
}

async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let fileserver: FileserverDetails =
        ApiClient::new(global)?.get(&["fileservers", name], &[]).await?;
    let now = clock::now();
    output::print_value(global.output, &fileserver, || {
        let mut lines = vec![
            format!("name     {}", fileserver.row.name),
            format!("rack     {}", fileserver.row.rack),
            format!("agent    {}", fileserver.url),
            format!("intent   {}", fileserver.row.intent),
            format!("weight   {}", fileserver.row.weight),
            format!("labels   {}", fileserver.row.labels),
            format!(
                "health   {} since {}",
                fileserver.row.health,
                format_timestamp(fileserver.health_since, now)
            ),
            format!("seen     {}", format_optional_timestamp(fileserver.seen_at, now)),
            format!("counted  {}", yes_no(fileserver.row.counts_for_replication)),
            format!("replicas {}", format_number(fileserver.row.replicas)),
            format!(
                "disk     {} used, {} free, of {} ({})",
                size(fileserver.row.disk_used),
                size(fileserver.row.disk_free),
                size(fileserver.capacity),
                fileserver.disk_state
            ),
            format!("git      {} processes", fileserver.processes),
            format!(
                "versions trued {}, git {}",
                fileserver.agent_version.as_deref().unwrap_or("-"),
                fileserver.git_version.as_deref().unwrap_or("-")
            ),
        ];
        if let Some(since) = fileserver.empty_since {
            let since = format_timestamp(since, now);
            lines.push(format!(
                "EMPTY    its storage root is not the one that held its replicas, since {since}"
            ));
        }
        lines.join("\n")
    })?;
    Ok(Exit::Done)
}

/// A fileserver to add. `url` is its agent's URL.
struct NewFileserver {
    name: String,
    rack: String,
    url: String,
}

async fn add(
    global: &GlobalArgs,
    new: NewFileserver,
    database_url: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let (component, secret) = credentials::new_component(&new.name, Role::Agent)?;
    let database_url =
        database_url.map(|url| settings::database_url(global, Some(&url))).transpose()?;
    let membership: FleetMembership = if let Some(url) = database_url {
        let agent_url = check_name("a fileserver", &new.name)
            .and_then(|()| normalize_url(&new.url))
            .map_err(|problem| CliError::usage(problem.message))?;
        let (db, fleet) = database::open_current(&url).await?;
        if !change.dry_run {
            let detail = serde_json::json!({ "rack": new.rack, "url": agent_url });
            let (reason, subject) = (change.reason.as_deref(), new.name.as_str());
            let audit_entry =
                AuditEvent { actor: "local", action: "fileserver.add", subject, reason, detail };
            fileservers::enroll(
                &db.with_audit(&audit_entry),
                &new.name,
                &new.rack,
                agent_url,
                &component,
            )
            .await?;
        }
        let components = components::list(&db).await?;
        FleetMembership {
            fleet: fleet.fleet_id,
            components,
            checksum_key: Some(fleet.checksum_key),
        }
    } else {
        let request = AddFileserverRequest {
            name: new.name.clone(),
            rack: new.rack.clone(),
            url: new.url.clone(),
            public_key: component.public_key,
            reason: change.reason,
            dry_run: change.dry_run,
        };
        ApiClient::new(global)?.post(&["fileservers"], &request).await?
    };
    if change.dry_run {
        output::print_message(
            global.output,
            &format!("fileserver {} would be added to rack {}", new.name, new.rack),
        )?;
        return Ok(Exit::Done);
    }
    let credentials = credentials::assemble(
        membership.fleet,
        component,
        secret,
        membership.components,
        membership.checksum_key,
    );
    output::line(&serde_json::to_string_pretty(&credentials)?);
    eprintln!(
        "these are the agent credentials for {}; keep them secret, they are shown only once",
        new.name
    );
    Ok(Exit::Done)
}

async fn set_url(
    global: &GlobalArgs,
    name: &str,
    url: String,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = SetUrlRequest { url, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.put(&["fileservers", name, "url"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

async fn set_weight(
    global: &GlobalArgs,
    name: &str,
    weight: u32,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = SetWeightRequest { weight, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.put(&["fileservers", name, "weight"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}

async fn set_intent(
    global: &GlobalArgs,
    name: &str,
    intent: Intent,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = SetIntentRequest { intent, reason: change.reason, dry_run: change.dry_run };
    let changed: ChangeResponse =
        ApiClient::new(global)?.put(&["fileservers", name, "intent"], &request).await?;
    output::print_value(global.output, &changed, || changed.message.clone())?;
    Ok(Exit::Done)
}
