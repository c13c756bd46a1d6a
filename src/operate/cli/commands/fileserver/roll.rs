//! `trued fileserver roll`: restarts every fileserver with a command, rack by rack.
//!
//! Maintenance leases keep a roll safe, also from other rolls. Labels record which fileservers are
//! left, so that it can resume from any machine. They never decide what is safe.

mod restart;
mod template;

use super::lease::{format_stop_check, try_lease};
use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::deadline::{Deadline, poll};
use crate::failure::{CliError, Exit, exit_code_of, format_chain};
use crate::output::{self, counted, escape_control_chars};
use clap::Args;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::ControlFlow;
use std::time::Duration;
use template::CommandTemplate;
use trued_api_types::operation::{Operation, encoding};
use trued_api_types::{
    ChangeResponse, FileserverSummary, GetFileserver, LabelFileservers, LabelRequest,
    ListFileservers, MaintenanceLeaseRequest, ReleaseLeaseRequest, ReleaseMaintenanceLeases,
    TakeMaintenanceLease,
};
use trued_model::fleet::{Health, Intent};
use trued_model::labels::Labels;
use trued_model::settings::value;
use trued_runtime::clock;

/// Marks a fileserver that is still to do. The value identifies the command.
const PENDING_LABEL: &str = "roll";

/// Short, so that an interrupted roll soon stops hiding an outage and blocking its successor.
const LEASE_DURATION: Duration = Duration::from_mins(1);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct RollArgs {
    /// Longest time for the command and for each wait. The roll then stops with exit code 6.
    #[arg(long, default_value = "30m", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Duration,
    #[command(flatten)]
    pub change: ChangeArgs,
    /// Command that restarts one fileserver's agent. `{name}`, `{host}` and `{rack}` are replaced.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// A fileserver to restart.
struct Target {
    name: String,
    command: Vec<String>,
}

/// The fileservers that are left, by rack.
type Racks = BTreeMap<String, Vec<Target>>;

struct Roll {
    client: ApiClient,
    /// Identifies this process as the holder of leases.
    holder: String,
    /// The value of [`PENDING_LABEL`].
    digest: String,
    reason: String,
    timeout: Duration,
}

pub async fn run(global: &GlobalArgs, args: RollArgs) -> anyhow::Result<Exit> {
    let template = CommandTemplate(args.command);
    let roll = Roll {
        client: ApiClient::new(global)?,
        holder: format!("{:016x}", RandomState::new().hash_one(std::process::id())),
        digest: template.digest(),
        reason: args.change.reason.unwrap_or_else(|| "fileserver roll".to_owned()),
        timeout: args.timeout,
    };
    let racks = roll.plan(&template).await?;
    let response = if args.change.dry_run {
        ChangeResponse { message: roll.preview(&racks).await?, changed: false }
    } else {
        let count = roll.restart_all(&racks).await.map_err(|error| {
            CliError::new(exit_code_of(&error), format_chain(&error))
                .hint("fix the cause, then run the same command to resume")
        })?;
        let message = format!("rolled {}", counted(count, "fileserver"));
        ChangeResponse { message, changed: count > 0 }
    };
    output::print_change(global.output, &response)
}

fn names_of(targets: &[Target]) -> Vec<String> {
    targets.iter().map(|target| target.name.clone()).collect()
}

impl Roll {
    fn is_pending(&self, server: &FileserverSummary) -> bool {
        server.labels.0.get(PENDING_LABEL) == Some(&self.digest)
    }

    /// Selects what an earlier roll with this command has left, or else the whole fleet.
    async fn plan(&self, template: &CommandTemplate) -> anyhow::Result<Racks> {
        let mut servers = self.client.call(ListFileservers).await?.fileservers;
        // These are written off, and would never come back.
        servers.retain(|row| row.intent != Intent::Evacuate || row.health != Health::Offline);
        if servers.iter().any(|row| self.is_pending(row)) {
            servers.retain(|row| self.is_pending(row));
            eprintln!("resuming with {} left", counted(servers.len(), "fileserver"));
        }

        let mut racks = Racks::new();
        for FileserverSummary { name, rack, .. } in servers {
            let url = self.client.call(GetFileserver::new(&name)).await?.url;
            let command = template.expand(&name, &rack, &url)?;
            racks.entry(rack).or_default().push(Target { name, command });
        }
        Ok(racks)
    }

    async fn preview(&self, racks: &Racks) -> anyhow::Result<String> {
        let mut lines = Vec::new();
        for (rack, targets) in racks {
            let request = self.lease_request(targets, true);
            let response = self.client.call_with(TakeMaintenanceLease, &request).await?;
            let check = format_stop_check(&request.fileservers, &response, clock::now());
            lines.push(format!("{rack}: {check}"));
            for target in targets {
                lines.push(format!("  would run {}", template::display(&target.command)));
            }
        }
        Ok(lines.join("\n"))
    }

    /// Returns the number of fileservers.
    async fn restart_all(&self, racks: &Racks) -> anyhow::Result<usize> {
        let names: Vec<String> = racks.values().flat_map(|targets| names_of(targets)).collect();
        let total = names.len();
        if total > 0 {
            self.set_label(names, PENDING_LABEL, &self.digest).await?;
        }

        let mut done = 0;
        for (rack, targets) in racks {
            let mut left = targets.as_slice();
            while !left.is_empty() {
                let count = poll(rack, self.deadline(), || self.try_lease_some(left)).await?;
                let (group, rest) = left.split_at(count);
                eprintln!("{rack}: starting {}", names_of(group).join(", "));
                self.restart_group(group).await?;
                done += count;
                eprintln!("{done} of {total} fileservers done");
                left = rest;
            }
        }
        Ok(total)
    }

    /// Leases all of `targets`, or else the first: a rack may hold most replicas of a repository.
    /// Breaks with the number leased.
    async fn try_lease_some(
        &self,
        targets: &[Target],
    ) -> anyhow::Result<ControlFlow<usize, String>> {
        let all = try_lease(&self.client, &self.lease_request(targets, false)).await?;
        if all.is_break() || targets.len() == 1 {
            return Ok(all.map_break(|_| targets.len()));
        }
        let first = try_lease(&self.client, &self.lease_request(&targets[..1], false)).await?;
        Ok(first.map_break(|_| 1))
    }

    /// Restarts leased fileservers in parallel. A failure leaves the lease to expire, because the
    /// fleet may not have noticed yet that an agent has stopped.
    async fn restart_group(&self, group: &[Target]) -> anyhow::Result<()> {
        tokio::select! {
            result = Box::pin(restart::restart_group(self, group)) => result?,
            error = Box::pin(self.keep_lease(group)) => return Err(error),
        }
        let holder = Some(self.holder.clone());
        let release = ReleaseLeaseRequest { fileservers: names_of(group), holder };
        self.change(|| ReleaseMaintenanceLeases, &release).await
    }

    /// Renews the lease until it is lost.
    async fn keep_lease(&self, group: &[Target]) -> anyhow::Error {
        let request = self.lease_request(group, false);
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            match try_lease(&self.client, &request).await {
                Ok(ControlFlow::Break(_)) => {}
                Ok(ControlFlow::Continue(refusal)) => {
                    let message = format!("the maintenance lease has ended: {refusal}");
                    return CliError::new(Exit::Unsafe, message).into();
                }
                Err(error) => {
                    let cause = format_chain(&error);
                    eprintln!("cannot renew the lease: {}", escape_control_chars(&cause));
                }
            }
        }
    }

    fn lease_request(&self, targets: &[Target], dry_run: bool) -> MaintenanceLeaseRequest {
        MaintenanceLeaseRequest {
            fileservers: names_of(targets),
            lease_ms: LEASE_DURATION.into(),
            holder: Some(self.holder.clone()),
            reason: Some(self.reason.clone()),
            dry_run,
        }
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(Some(self.timeout))
    }

    async fn set_label(&self, names: Vec<String>, key: &str, value: &str) -> anyhow::Result<()> {
        let set = Labels(BTreeMap::from([(key.to_owned(), value.to_owned())]));
        self.change(|| LabelFileservers, &LabelRequest { set, ..self.label_request(names) }).await
    }

    async fn remove_label(&self, name: &str, key: &str) -> anyhow::Result<()> {
        let remove = BTreeSet::from([key.to_owned()]);
        let request = LabelRequest { remove, ..self.label_request(vec![name.to_owned()]) };
        self.change(|| LabelFileservers, &request).await
    }

    fn label_request(&self, names: Vec<String>) -> LabelRequest {
        LabelRequest {
            names,
            set: Labels::default(),
            remove: BTreeSet::new(),
            reason: Some(self.reason.clone()),
            dry_run: false,
        }
    }

    /// Makes an idempotent change, and repeats it while the API is unreachable.
    async fn change<O>(&self, operation: impl Fn() -> O, request: &O::Request) -> anyhow::Result<()>
    where
        O: Operation<Encoding = encoding::Json>,
        O::Request: Serialize,
    {
        let attempt = || {
            let call = self.client.call_with(operation(), request);
            async move { call.await.map(|_| ControlFlow::Break(())) }
        };
        poll("roll", self.deadline(), attempt).await
    }
}
