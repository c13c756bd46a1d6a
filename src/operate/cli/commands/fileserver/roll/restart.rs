//! The steps that take leased fileservers out of service, restart them and bring them back.

use super::{Roll, Target, command, names_of};
use crate::commands::fileserver::lease::try_lease;
use crate::deadline::poll;
use crate::failure::{Exit, exit_code_of};
use crate::output::counted;
use futures::future::{join_all, try_join_all};
use std::ops::ControlFlow;
use trued_api_types::{
    FileserverDetails, GetFileserver, ROLL_PENDING_LABEL, ROLL_QUIESCED_LABEL, SetIntent,
    SetIntentRequest,
};
use trued_model::fleet::{Health, Intent};

/// Returns the first failure, once every command that was started has been followed to its end.
pub(super) async fn restart_group(roll: &Roll, group: &[Target]) -> anyhow::Result<()> {
    try_join_all(group.iter().map(|target| quiesce(roll, &target.name))).await?;

    // Another fileserver may have failed while the reads finished.
    let recheck = roll.lease_request(group, true);
    let subject = names_of(group).join(", ");
    poll(&subject, roll.deadline(), || try_lease(&roll.client, &recheck)).await?;

    let before =
        try_join_all(group.iter().map(|target| wait(roll, &target.name, |_| None))).await?;

    // The lease may have expired while the API was unreachable, and a check reserves nothing. No
    // other request may come between this one and the commands.
    let renewal = roll.lease_request(group, false);
    poll(&subject, roll.deadline(), || try_lease(&roll.client, &renewal)).await?;

    let restarts = group.iter().zip(before).map(|(target, before)| restart(roll, target, before));
    join_all(restarts).await.into_iter().collect()
}

async fn quiesce(roll: &Roll, name: &str) -> anyhow::Result<()> {
    if wait(roll, name, |_| None).await?.row.intent == Intent::Serve {
        // In this order, because setting an intent removes the label.
        set_intent(roll, name, Intent::Quiesce).await?;
        roll.set_label(vec![name.to_owned()], ROLL_QUIESCED_LABEL, "").await?;
    }
    let quiesced = wait(roll, name, |_| None).await?;
    wait(roll, name, |now| running_reads(&quiesced, now)).await?;
    Ok(())
}

async fn restart(roll: &Roll, target: &Target, before: FileserverDetails) -> anyhow::Result<()> {
    let name = target.name.as_str();
    command::run(roll, target).await?;

    let back = wait(roll, name, |now| not_restarted(&before, now)).await?;
    if back.row.labels.0.contains_key(ROLL_QUIESCED_LABEL) {
        // An operator may have started an evacuation meanwhile.
        if back.row.intent == Intent::Quiesce {
            set_intent(roll, name, Intent::Serve).await?;
        }
        roll.remove_label(name, ROLL_QUIESCED_LABEL).await?;
    }

    let caught_up = wait(roll, name, |now| not_caught_up(&before, now)).await?;
    if roll.is_pending(&caught_up.row) {
        roll.remove_label(name, ROLL_PENDING_LABEL).await?;
    }
    eprintln!("{name}: restarted and caught up");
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
    let mut scanned = None;
    loop {
        let result = poll(name, roll.deadline(), check).await;
        let timed_out = result.as_ref().is_err_and(|error| exit_code_of(error) == Exit::TimedOut);
        if !timed_out || !roll.has_scan_advanced(name, &mut scanned).await {
            return result;
        }
    }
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
    if let Some(percent) = now.row.first_scan_percent {
        return Some(format!("the agent is scanning its disk: {percent} %"));
    }
    let allowed = before.stale_replicas.filter(|_| before.row.health == Health::Online);
    not_restarted(before, now).or_else(|| match now.stale_replicas {
        None => Some("its inventory has not been compared".to_owned()),
        Some(stale) => (stale > allowed.unwrap_or(0)).then(|| counted(stale, "stale replica")),
    })
}
