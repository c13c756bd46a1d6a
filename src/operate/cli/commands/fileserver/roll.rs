//! `trued fileserver roll`: restarts every fileserver with a command, rack by rack.
//!
//! Maintenance leases keep a roll safe, also from other rolls. Labels record which fileservers are
//! left, so that it can resume from any machine. They never decide what is safe.

mod command;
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
use tokio::sync::Mutex;
use tokio_util::task::TaskTracker;
use trued_api_types::operation::{Operation, encoding};
use trued_api_types::{
    ChangeResponse, FileserverSummary, GetFileserver, LabelFileservers, LabelRequest,
    ListFileservers, MaintenanceLeaseRequest, ROLL_PENDING_LABEL, ROLL_SKIP_LABEL,
    ReleaseLeaseRequest, ReleaseMaintenanceLeases, TakeMaintenanceLease,
};
use trued_model::fleet::{Health, Intent};
use trued_model::labels::Labels;
use trued_model::settings::value;
use trued_runtime::clock;

/// Short, so that an interrupted roll soon stops hiding an outage and blocking its successor.
const LEASE_DURATION: Duration = Duration::from_mins(1);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub struct RollArgs {
    /// Longest time for the command and for each wait, unless the agent's first disk scan is
    /// advancing. The roll then stops with exit code 6.
    #[arg(long, default_value = "30m", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Duration,
    #[command(flatten)]
    pub change: ChangeArgs,
    /// Command that restarts one fileserver's agent. `{name}` and `{rack}` stand for the
    /// fileserver's name and rack, and `{host}` for the host in its agent's URL.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// A fileserver to restart.
#[derive(Clone)]
struct Target {
    name: String,
    command: Vec<String>,
}

/// The fileservers that are left, by rack.
type Racks = BTreeMap<String, Vec<Target>>;

struct Plan {
    /// Every selected fileserver, including those to skip.
    names: Vec<String>,
    racks: Racks,
}

struct Roll {
    client: ApiClient,
    /// Identifies this process as the holder of leases.
    holder: String,
    /// The value of [`ROLL_PENDING_LABEL`].
    digest: String,
    reason: String,
    timeout: Duration,
    /// Leased fileservers whose command has not started.
    unused_leases: Mutex<Vec<String>>,
    /// Kills the commands that did not succeed.
    reaper: TaskTracker,
}

pub async fn run(global: &GlobalArgs, args: RollArgs) -> anyhow::Result<Exit> {
    let template = CommandTemplate(args.command);
    let roll = Roll {
        client: ApiClient::new(global)?,
        holder: format!("{:016x}", RandomState::new().hash_one(std::process::id())),
        digest: template.digest(),
        reason: args.change.reason.unwrap_or_else(|| "fileserver roll".to_owned()),
        timeout: args.timeout,
        unused_leases: Mutex::default(),
        reaper: TaskTracker::new(),
    };
    let plan = roll.plan(&template).await?;
    if args.change.dry_run {
        let (message, exit) = roll.preview(&plan.racks).await?;
        output::print_change(global.output, &ChangeResponse { message, changed: false })?;
        return Ok(exit);
    }

    let interrupted = command::interruption()?;
    let result = tokio::select! {
        result = roll.restart_all(&plan) => result,
        () = interrupted => Err(anyhow::anyhow!("the roll was interrupted")),
    };
    roll.clean_up().await;
    let response = result.map_err(|error| {
        CliError::new(exit_code_of(&error), format_chain(&error)).hint(
            "fix the cause or give the fileserver the label roll-skip, then run the same command \
             to resume",
        )
    })?;
    output::print_change(global.output, &response)
}

/// A fileserver that is evacuating and offline is written off, and would never come back.
fn is_skipped(server: &FileserverSummary) -> bool {
    server.labels.0.contains_key(ROLL_SKIP_LABEL)
        || (server.intent == Intent::Evacuate && server.health == Health::Offline)
}

fn names_of(targets: &[Target]) -> Vec<String> {
    targets.iter().map(|target| target.name.clone()).collect()
}

impl Roll {
    fn is_pending(&self, server: &FileserverSummary) -> bool {
        server.labels.0.get(ROLL_PENDING_LABEL) == Some(&self.digest)
    }

    /// Selects what an earlier roll with this command has left, or else the whole fleet.
    async fn plan(&self, template: &CommandTemplate) -> anyhow::Result<Plan> {
        let mut servers = self.client.call(ListFileservers).await?.fileservers;
        if servers.iter().any(|row| self.is_pending(row)) {
            servers.retain(|row| self.is_pending(row));
            let left = servers.iter().filter(|row| !is_skipped(row)).count();
            eprintln!("resuming with {} left", counted(left, "fileserver"));
        }
        let names = servers.iter().map(|row| row.name.clone()).collect();
        servers.retain(|row| !is_skipped(row));

        let mut racks = Racks::new();
        for FileserverSummary { name, rack, .. } in servers {
            let url = self.client.call(GetFileserver::new(&name)).await?.url;
            let command = template.expand(&name, &rack, &url)?;
            racks.entry(rack).or_default().push(Target { name, command });
        }
        Ok(Plan { names, racks })
    }

    /// Describes the roll. The exit code tells whether it would have to wait.
    async fn preview(&self, racks: &Racks) -> anyhow::Result<(String, Exit)> {
        let mut lines = Vec::new();
        let mut exit = Exit::Done;
        for (rack, targets) in racks {
            let request = self.lease_request(targets, true);
            let together = self.client.call_with(TakeMaintenanceLease, &request).await?.ok;
            for group in targets.chunks(if together { targets.len() } else { 1 }) {
                let request = self.lease_request(group, true);
                let response = self.client.call_with(TakeMaintenanceLease, &request).await?;
                if !response.ok {
                    exit = Exit::Unsafe;
                }
                let check = format_stop_check(&request.fileservers, &response, clock::now());
                lines.push(format!("{rack}: {check}"));
                for target in group {
                    lines.push(format!("  would run {}", template::display(&target.command)));
                }
            }
        }
        if lines.is_empty() {
            lines.push("no fileserver is left to roll".to_owned());
        }
        Ok((lines.join("\n"), exit))
    }

    async fn restart_all(&self, plan: &Plan) -> anyhow::Result<ChangeResponse> {
        if !plan.names.is_empty() {
            self.set_label(plan.names.clone(), ROLL_PENDING_LABEL, &self.digest).await?;
        }

        let total: usize = plan.racks.values().map(Vec::len).sum();
        let mut done = Vec::new();
        for (rack, targets) in &plan.racks {
            let mut left = targets.clone();
            loop {
                let group = poll(rack, self.deadline(), || self.try_lease_some(&left)).await?;
                if group.is_empty() {
                    break;
                }
                let names = names_of(&group);
                *self.unused_leases.lock().await = names_of(&group);
                // The labels may have changed during the request, which can be slow.
                if self.still_to_do(&group).await?.len() == group.len() {
                    eprintln!("{rack}: starting {}", names.join(", "));
                    self.restart_group(&group).await?;
                    left.retain(|target| !names.contains(&target.name));
                    done.extend(names_of(&group));
                    eprintln!("{} of {total} fileservers done", done.len());
                }
                self.change(|| ReleaseMaintenanceLeases, &self.release_request(names)).await?;
            }
        }
        self.finish(plan, &done).await
    }

    /// Removes the labels of skipped fileservers, and reports them.
    async fn finish(&self, plan: &Plan, done: &[String]) -> anyhow::Result<ChangeResponse> {
        let mut lines = vec![format!("rolled {}", counted(done.len(), "fileserver"))];
        let mut skipped = Vec::new();
        for server in self.list().await? {
            let name = &server.name;
            if plan.names.contains(name) && !done.contains(name) {
                lines.push(if server.intent == Intent::Quiesce {
                    format!("skipped {name}, which stays quiesced: `trued fileserver serve {name}`")
                } else {
                    format!("skipped {name}")
                });
            }
            if is_skipped(&server) {
                skipped.push(server.name);
            }
        }
        if !skipped.is_empty() {
            let remove = BTreeSet::from([ROLL_PENDING_LABEL, ROLL_SKIP_LABEL].map(str::to_owned));
            let request = LabelRequest { remove, ..self.label_request(skipped) };
            self.change(|| LabelFileservers, &request).await?;
        }
        Ok(ChangeResponse { message: lines.join("\n"), changed: !done.is_empty() })
    }

    /// Ends the commands, and releases the leases that none has used. The others must expire,
    /// because the fleet may not have noticed yet that an agent has stopped.
    async fn clean_up(&self) {
        self.reaper.close();
        self.reaper.wait().await;
        let unused = std::mem::take(&mut *self.unused_leases.lock().await);
        if !unused.is_empty() {
            let request = self.release_request(unused);
            // If this fails, they expire too.
            let _ = self.client.call_with(ReleaseMaintenanceLeases, &request).await;
        }
    }

    async fn list(&self) -> anyhow::Result<Vec<FileserverSummary>> {
        let attempt = move || async move {
            let list = self.client.call(ListFileservers).await?;
            anyhow::Ok(ControlFlow::Break(list.fileservers))
        };
        poll("roll", self.deadline(), attempt).await
    }

    /// Returns the targets that are pending and not skipped, by their current labels.
    async fn still_to_do(&self, targets: &[Target]) -> anyhow::Result<Vec<Target>> {
        let servers = self.list().await?;
        let mut left = Vec::new();
        for target in targets {
            let Some(server) = servers.iter().find(|row| row.name == target.name) else { continue };
            if is_skipped(server) || !server.labels.0.contains_key(ROLL_PENDING_LABEL) {
                continue;
            }
            anyhow::ensure!(
                self.is_pending(server),
                "{}: a roll with a different command has taken over",
                target.name
            );
            left.push(target.clone());
        }
        Ok(left)
    }

    /// Leases all targets that are still to do, or else the first: a rack may hold most replicas
    /// of a repository. Breaks with those leased, which are none if nothing is left.
    async fn try_lease_some(
        &self,
        targets: &[Target],
    ) -> anyhow::Result<ControlFlow<Vec<Target>, String>> {
        let mut group = self.still_to_do(targets).await?;
        if group.is_empty() {
            return Ok(ControlFlow::Break(group));
        }
        let mut lease = try_lease(&self.client, &self.lease_request(&group, false)).await?;
        if lease.is_continue() && group.len() > 1 {
            group.truncate(1);
            lease = try_lease(&self.client, &self.lease_request(&group, false)).await?;
        }
        Ok(lease.map_break(|_| group))
    }

    /// Restarts leased fileservers in parallel.
    async fn restart_group(&self, group: &[Target]) -> anyhow::Result<()> {
        tokio::select! {
            result = restart::restart_group(self, group) => result,
            error = self.keep_lease(group) => Err(error),
        }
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

    fn release_request(&self, fileservers: Vec<String>) -> ReleaseLeaseRequest {
        let holder = Some(self.holder.clone());
        ReleaseLeaseRequest { fileservers, holder, reason: Some(self.reason.clone()) }
    }

    fn deadline(&self) -> Deadline {
        Deadline::after(Some(self.timeout))
    }

    /// Whether the agent's first scan has advanced beyond `last`, which is then updated. A large
    /// disk can take longer than any timeout that suits the other steps.
    async fn has_scan_advanced(&self, name: &str, last: &mut Option<i64>) -> bool {
        let Ok(server) = self.client.call(GetFileserver::new(name)).await else { return false };
        record_scan_progress(last, server.row.first_scan_percent)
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
            confirm: None,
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

/// Updates `last`, and returns whether the scan has advanced. A scan starts at 0 %.
fn record_scan_progress(last: &mut Option<i64>, reported: Option<i64>) -> bool {
    // After the scan, the agent still needs time to catch up.
    let percent = reported.or(last.and(Some(100)));
    std::mem::replace(last, percent).unwrap_or(0) < percent.unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::record_scan_progress;

    #[test]
    fn only_an_advancing_scan_extends_the_timeout() {
        for (mut last, reported, expected) in [
            (None, None, false),
            (None, Some(0), false),
            (None, Some(5), true),
            (Some(5), Some(5), false),
            (Some(5), None, true),
            (Some(100), None, false),
        ] {
            assert_eq!(record_scan_progress(&mut last, reported), expected, "{reported:?}");
        }
    }
}
