//! `trued fileserver`: lists, shows and adds fileservers, and changes their intent.

pub(super) mod drain;
pub(super) mod lease;
mod roll;

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::commands::label::{self, LabelArgs};
use crate::commands::set;
use crate::failure::Exit;
use crate::help::examples;
use crate::output::{
    self, format_number, format_optional_timestamp, format_rounded_size, format_timestamp, yes_no,
};
use crate::settings;
use clap::{Args, Subcommand};
use drain::{AcceptEmptyArgs, EvacuateArgs, LostArgs, QuiesceArgs};
use lease::OkToStopArgs;
use roll::RollArgs;
use trued_admin::fleet::fileservers;
use trued_api_types::{
    AddFileserver, AddFileserverRequest, FileserverDetails, FileserverSummary, GetFileserver,
    LabelFileservers, ListFileservers, SetIntent, SetIntentRequest,
};
use trued_model::Timestamp;
use trued_model::fleet::{Inodes, Intent};
use trued_model::grant::Role;
use trued_model::operator::Operator;
use trued_runtime::clock;
use trued_server::credentials;

#[derive(Debug, Args)]
pub struct FileserverCommand {
    #[command(subcommand)]
    pub subcommand: FileserverSubcommand,
}

#[derive(Debug, Subcommand)]
pub enum FileserverSubcommand {
    /// List fileservers.
    #[command(after_help = examples(&["trued fileserver list"]))]
    List,
    /// Show a fileserver.
    #[command(after_help = examples(&["trued fileserver show fs-07"]))]
    Show {
        /// Fileserver name or ID.
        name: String,
    },
    /// Add a fileserver and print its agent's credentials file. Keep the file secret.
    ///
    /// Only for an agent that cannot use --join, for example because it cannot write the file.
    #[command(after_help = examples(&[
        "trued fileserver add fs-09 --rack r3 --agent-url https://10.0.0.9:7100 > fs-09.json",
    ]))]
    Add {
        /// Fileserver name.
        name: String,
        /// Rack that the fileserver is in.
        #[arg(long)]
        rack: String,
        /// Zone that the rack is in. A rack without a zone adopts it.
        #[arg(long)]
        zone: Option<String>,
        /// Agent URL, such as <https://10.0.0.7:7100>.
        #[arg(long, value_name = "URL")]
        agent_url: String,
        /// Write directly to this database, bypassing the API.
        #[arg(long, value_name = "URL")]
        database_url: Option<String>,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Change a fileserver's agent URL or weight, or the zone of whole racks.
    #[command(after_help = examples(&[
        "trued fileserver set fs-07 --weight 50 --reason 'slow disk'",
        "trued fileserver set rack-1 rack-2 --zone eu-1",
    ]))]
    Set(set::SetFileserverArgs),
    /// Set or remove labels, which goals can select on.
    #[command(after_help = examples(&["trued fileserver label fs-07 fs-08 disk=hdd old-key-"]))]
    Label(LabelArgs),
    /// Put a fileserver in service for new replicas, reads and pushes.
    #[command(after_help = examples(&["trued fileserver serve fs-07 --reason 'disk replaced'"]))]
    Serve {
        /// Fileserver name or ID.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Stop giving a fileserver new work. Its replicas stay and still count.
    #[command(after_help = examples(&[
        "trued fileserver quiesce fs-07 --wait --reason 'kernel upgrade'",
    ]))]
    Quiesce(QuiesceArgs),
    /// Drain fileservers. Their replicas stop counting, are re-replicated elsewhere and are then
    /// removed.
    #[command(after_help = examples(&[
        "trued fileserver evacuate fs-07 --watch --reason 'end of life'",
    ]))]
    #[command(alias = "drain")]
    Evacuate(EvacuateArgs),
    /// Remove a fileserver from the fleet. Fails while it still stores replicas.
    #[command(after_help = examples(&["trued fileserver retire fs-07 --reason 'evacuated'"]))]
    Retire {
        /// Fileserver name or ID.
        name: String,
        #[command(flatten)]
        change: ChangeArgs,
    },
    /// Declare a fileserver permanently lost. Each replica record is dropped once enough other
    /// replicas exist.
    #[command(after_help = examples(&["trued fileserver lost fs-07 --reason 'disk failure'"]))]
    Lost(LostArgs),
    /// Confirm a disk replacement and rebuild its replicas.
    #[command(after_help = examples(&[
        "trued fileserver accept-empty fs-07 --reason 'disk replaced'",
    ]))]
    AcceptEmpty(AcceptEmptyArgs),
    /// Check whether fileservers can stop together without any repository losing quorum. Exit code
    /// 4 if not.
    ///
    /// If they can, this takes a maintenance lease on them, and `trued status` shows planned
    /// maintenance. End it with --release when they are back. With --dry-run, it only checks.
    #[command(after_help = examples(&["trued fileserver ok-to-stop fs-01 fs-02 --for 10m"]))]
    OkToStop(OkToStopArgs),
    /// Reboot or upgrade all fileservers, rack by rack, without losing any quorum.
    ///
    /// Runs COMMAND on this machine for each fileserver, and waits until its agent has restarted
    /// and caught up. Stops at the first failure. Run the same COMMAND again to resume.
    ///
    /// The fileservers of a rack restart together if that is safe, and otherwise one at a time.
    /// COMMAND runs without a shell or standard input. Its exit code 255, which `ssh` returns when
    /// a reboot cuts the connection, is not a failure. It cannot prompt for a password. Its whole
    /// process group is killed if it fails or times out, or if the roll is interrupted.
    ///
    /// To skip a fileserver, give it the label `roll-skip`, also during a roll. With --dry-run, the
    /// exit code is 4 if the roll would have to wait.
    #[command(after_help = examples(&[
        "trued fileserver roll --reason 'kernel upgrade' -- ssh {host} sudo reboot",
    ]))]
    Roll(RollArgs),
}

pub async fn run(global: &GlobalArgs, args: FileserverCommand) -> anyhow::Result<Exit> {
    match args.subcommand {
        FileserverSubcommand::List => list(global).await,
        FileserverSubcommand::Show { name } => show(global, &name).await,
        FileserverSubcommand::Add { name, rack, zone, agent_url, database_url, change } => {
            let new =
                NewFileserver { name, rack, zone, url: agent_url.trim_end_matches('/').to_owned() };
            add(global, new, database_url, change).await
        }
        FileserverSubcommand::Set(args) => set::fileserver(global, args).await,
        FileserverSubcommand::Label(args) => label::run(global, LabelFileservers, args).await,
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
        FileserverSubcommand::OkToStop(args) => lease::ok_to_stop(global, args).await,
        FileserverSubcommand::Roll(args) => roll::run(global, args).await,
    }
}

async fn list(global: &GlobalArgs) -> anyhow::Result<Exit> {
    let list = ApiClient::new(global)?.call(ListFileservers).await?;
    output::print_value(global.output, &list, || {
        let mut columns = vec![
            "NAME", "RACK", "INTENT", "HEALTH", "COUNTED", "REPLICAS", "USED", "FREE", "WEIGHT",
            "LABELS",
        ];
        let has_zones = list.fileservers.iter().any(|row| row.zone.is_some());
        if has_zones {
            columns.insert(1, "ZONE");
        }
        let rows = list.fileservers.iter().map(|row| {
            let mut cells = table_row(row);
            if has_zones {
                cells.insert(1, row.zone.clone().unwrap_or_else(|| "-".to_owned()));
            }
            cells
        });
        output::table(&columns, rows)
    })?;
    Ok(Exit::Done)
}

fn table_row(row: &FileserverSummary) -> Vec<String> {
    let inodes = row.inode_percent.map(|percent| format!(" ({percent} % of inodes)"));
    vec![
        row.name.clone(),
        row.rack.clone(),
        row.intent.to_string(),
        row.condition().to_owned(),
        yes_no(row.counts_for_replication).to_owned(),
        format_number(row.replicas),
        format_rounded_size(row.disk_used) + inodes.as_deref().unwrap_or(""),
        format_rounded_size(row.disk_free),
        row.weight.to_string(),
        row.labels.to_string(),
    ]
}

async fn show(global: &GlobalArgs, name: &str) -> anyhow::Result<Exit> {
    let fileserver = ApiClient::new(global)?.call(GetFileserver::new(name)).await?;
    output::print_value(global.output, &fileserver, || render(&fileserver, clock::now()))?;
    Ok(Exit::Done)
}

fn render(fileserver: &FileserverDetails, now: Timestamp) -> String {
    let row = &fileserver.row;
    let mut lines = vec![
        format!("name     {}", row.name),
        format!("rack     {}", row.rack),
        format!("agent    {}", fileserver.url),
        format!("intent   {}", row.intent),
        format!("weight   {}", row.weight),
        format!("labels   {}", row.labels),
        format!("health   {} since {}", row.health, format_timestamp(fileserver.health_since, now)),
        format!("seen     {}", format_optional_timestamp(fileserver.seen_at, now)),
        format!("counted  {}", yes_no(row.counts_for_replication)),
        format!("replicas {}", format_number(row.replicas)),
        format!(
            "disk     {} used, {} free, of {} ({})",
            format_rounded_size(row.disk_used),
            format_rounded_size(row.disk_free),
            format_rounded_size(fileserver.capacity),
            fileserver.disk_state
        ),
        match fileserver.inodes {
            Inodes { total: 0, .. } => "inodes   no known limit".to_owned(),
            Inodes { total, used } => {
                format!("inodes   {} used, of {}", format_number(used), format_number(total))
            }
        },
        format!("git      {} processes", fileserver.processes),
        format!(
            "versions trued {}, git {}",
            fileserver.agent_version.as_deref().unwrap_or("-"),
            fileserver.git_version.as_deref().unwrap_or("-")
        ),
    ];
    if let Some(zone) = &row.zone {
        lines.insert(1, format!("zone     {zone}"));
    }
    if let Some(maintenance) = &row.maintenance {
        lines.push(format!("planned  maintenance {}", lease::describe(maintenance, now)));
    }
    if let Some(percent) = row.first_scan_percent {
        lines.push(format!("scan     {percent} % of its replicas checked since the agent started"));
    }
    if let Some(since) = fileserver.empty_since {
        let since = format_timestamp(since, now);
        lines.push(format!(
            "EMPTY    its storage root is not the one that held its replicas, since {since}"
        ));
    }
    lines.join("\n")
}

/// A fileserver to add. `url` is its agent's URL.
struct NewFileserver {
    name: String,
    rack: String,
    zone: Option<String>,
    url: String,
}

async fn add(
    global: &GlobalArgs,
    new: NewFileserver,
    database_url: Option<String>,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    // The key is generated here, so that the API receives only its public half.
    let (component, secret) = credentials::new_component(&new.name, Role::Agent)?;
    let request = AddFileserverRequest {
        name: new.name.clone(),
        rack: new.rack.clone(),
        zone: new.zone.clone(),
        url: new.url.clone(),
        public_key: component.public_key,
        reason: change.reason,
        dry_run: change.dry_run,
    };
    let membership = match settings::direct_database(global, database_url.as_deref()).await? {
        Some(db) => fileservers::add(&db, Operator::local(), request).await?,
        None => ApiClient::new(global)?.call_with(AddFileserver, &request).await?,
    };
    if change.dry_run {
        let message = format!("fileserver {} would be added to rack {}", new.name, new.rack);
        output::print_message(global.output, &message)?;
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

async fn set_intent(
    global: &GlobalArgs,
    name: &str,
    intent: Intent,
    change: ChangeArgs,
) -> anyhow::Result<Exit> {
    let request = SetIntentRequest { intent, reason: change.reason, dry_run: change.dry_run };
    let changed = ApiClient::new(global)?.call_with(SetIntent::new(name), &request).await?;
    output::print_change(global.output, &changed)
}
