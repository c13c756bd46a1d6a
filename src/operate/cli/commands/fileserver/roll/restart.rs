//! The steps that take leased fileservers out of service, restart them and bring them back.

use super::{PENDING_LABEL, Roll, Target, names_of, template};
use crate::commands::fileserver::lease::try_lease;
use crate::deadline::poll;
use crate::failure::{CliError, Exit};
use crate::output::{counted, escape_control_chars, format_duration};
use anyhow::Context as _;
use futures::future::{join_all, try_join_all};
use std::ops::ControlFlow;
use std::process::Stdio;
use tokio::process::Command;
use trued_api_types::{FileserverDetails, GetFileserver, SetIntent, SetIntentRequest};
use trued_model::fleet::{Health, Intent};

/// Marks a fileserver that a roll quiesced, as opposed to an operator. It outlives a failed roll.
const QUIESCED_LABEL: &str = "roll-quiesced";

/// The exit code of `ssh` when it loses its connection, as it may in a reboot.
const CONNECTION_LOST: i32 = 255;

/// Returns the first failure, once every command that was started has been followed to its end.
pub(super) async fn restart_group(roll: &Roll, group: &[Target]) -> anyhow::Result<()> {
    try_join_all(group.iter().map(|target| quiesce(roll, &target.name))).await?;

    // Another fileserver may have failed while the reads finished.
    let recheck = roll.lease_request(group, true);
    let subject = names_of(group).join(", ");
    poll(&subject, roll.deadline(), || try_lease(&roll.client, &recheck)).await?;

    join_all(group.iter().map(|target| restart(roll, target))).await.into_iter().collect()
}

async fn quiesce(roll: &Roll, name: &str) -> anyhow::Result<()> {
    if wait(roll, name, |_| None).await?.row.intent == Intent::Serve {
        roll.set_label(vec![name.to_owned()], QUIESCED_LABEL, "").await?;
        set_intent(roll, name, Intent::Quiesce).await?;
    }
    let quiesced = wait(roll, name, |_| None).await?;
    wait(roll, name, |now| running_reads(&quiesced, now)).await?;
    Ok(())
}

async fn restart(roll: &Roll, target: &Target) -> anyhow::Result<()> {
    let name = target.name.as_str();
    let before = wait(roll, name, |_| None).await?;
    run_command(roll, target).await?;

    let back = wait(roll, name, |now| not_restarted(&before, now)).await?;
    if back.row.labels.0.contains_key(QUIESCED_LABEL) {
        // An operator may have started an evacuation meanwhile.
        if back.row.intent == Intent::Quiesce {
            set_intent(roll, name, Intent::Serve).await?;
        }
        roll.remove_label(name, QUIESCED_LABEL).await?;
    }

    let caught_up = wait(roll, name, |now| not_caught_up(&before, now)).await?;
    if roll.is_pending(&caught_up.row) {
        roll.remove_label(name, PENDING_LABEL).await?;
    }
    eprintln!("{name}: restarted and caught up");
    Ok(())
}

async fn run_command(roll: &Roll, target: &Target) -> anyhow::Result<()> {
    let name = &target.name;
    let (program, arguments) = target.command.split_first().context("the command is empty")?;
    eprintln!("{name}: running {}", escape_control_chars(&template::display(&target.command)));
    // Standard output is reserved for the result.
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(std::io::stderr())
        .spawn()
        .with_context(|| format!("{name}: cannot run {program}"))?;

    let Ok(status) = tokio::time::timeout(roll.timeout, child.wait()).await else {
        child.kill().await?;
        let limit = format_duration(roll.timeout);
        let message = format!("{name}: the command was killed after {limit}");
        return Err(CliError::new(Exit::TimedOut, message).into());
    };
    let status = status?;
    if status.code() == Some(CONNECTION_LOST) {
        eprintln!("{name}: exit code {CONNECTION_LOST}; assuming that a reboot cut the connection");
    } else if !status.success() {
        anyhow::bail!("{name}: the command failed with {status}");
    }
    Ok(())
}

async fn set_intent(roll: &Roll, name: &str, intent: Intent) -> anyhow::Result<()> {
    let request = SetIntentRequest { intent, reason: Some(roll.reason.clone()), dry_run: false };
    roll.change(|| SetIntent::new(name), &request).await
}

/// Returns the fileserver once `obstacle` finds none.
async fn wait(
    roll: &Roll,
    name: &str,
    obstacle: impl Fn(&FileserverDetails) -> Option<String>,
) -> anyhow::Result<FileserverDetails> {
    let obstacle = &obstacle;
    let check = move || async move {
        let server = roll.client.call(GetFileserver::new(name)).await?;
        anyhow::Ok(match obstacle(&server) {
            Some(text) => ControlFlow::Continue(text),
            None => ControlFlow::Break(server),
        })
    };
    poll(name, roll.deadline(), check).await
}

fn running_reads(quiesced: &FileserverDetails, now: &FileserverDetails) -> Option<String> {
    // A resumed roll may find the agent stopped.
    if now.row.health == Health::Offline {
        None
    } else if now.seen_at <= quiesced.seen_at {
        Some("no heartbeat since it was quiesced".to_owned())
    } else {
        (now.long_reads > 0).then(|| counted(now.long_reads, "long-running read"))
    }
}

/// Being online proves nothing, because a command may return before the reboot begins.
fn not_restarted(before: &FileserverDetails, now: &FileserverDetails) -> Option<String> {
    if now.row.health == Health::Online {
        (now.start_id == before.start_id).then(|| "the agent has not restarted".to_owned())
    } else {
        Some(format!("the fileserver is {}", now.row.health))
    }
}

/// Allows as many stale replicas as a running fileserver had before, so that one which cannot be
/// repaired does not stop the roll. The next lease still requires every quorum.
fn not_caught_up(before: &FileserverDetails, now: &FileserverDetails) -> Option<String> {
    if now.empty_since.is_some() {
        return Some("its storage root is not the one that held its replicas".to_owned());
    }
    let allowed = before.stale_replicas.filter(|_| before.row.health == Health::Online);
    not_restarted(before, now).or_else(|| match now.stale_replicas {
        None => Some("its inventory has not been compared".to_owned()),
        Some(stale) => (stale > allowed.unwrap_or(0)).then(|| counted(stale, "stale replica")),
    })
}
