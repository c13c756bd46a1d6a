//! `trued fileserver ok-to-stop`, and the formatting of maintenance leases.

use crate::args::{ChangeArgs, GlobalArgs};
use crate::client::ApiClient;
use crate::deadline::{Deadline, poll};
use crate::failure::Exit;
use crate::output::{self, counted, format_deadline, format_duration, format_number};
use clap::Args;
use std::fmt::Write as _;
use std::ops::ControlFlow;
use std::time::Duration;
use trued_api_types::{
    MaintenanceLease, MaintenanceLeaseRequest, MaintenanceLeaseResponse, ReleaseLeaseRequest,
    ReleaseMaintenanceLeases, TakeMaintenanceLease,
};
use trued_model::Timestamp;
use trued_model::humanize::format_list;
use trued_model::settings::value;
use trued_runtime::clock;

/// Most fileservers that a refusal lists as down.
const MAX_LISTED: usize = 5;

#[derive(Debug, Args)]
pub struct OkToStopArgs {
    /// Fileserver names or IDs.
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Duration of the maintenance lease. Other checks treat these fileservers as stopped until it
    /// expires.
    #[arg(long = "for", default_value = "30m", value_parser = value::duration)]
    #[arg(value_name = "DURATION")]
    pub duration: Duration,
    /// Wait until it is safe to stop them.
    #[arg(long)]
    pub wait: bool,
    /// Stop waiting after this time, with exit code 6.
    #[arg(long, requires = "wait", value_parser = value::duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
    /// Release the maintenance lease instead of taking one.
    #[arg(long, conflicts_with_all = ["wait", "dry_run"])]
    pub release: bool,
    #[command(flatten)]
    pub change: ChangeArgs,
}

pub async fn ok_to_stop(global: &GlobalArgs, args: OkToStopArgs) -> anyhow::Result<Exit> {
    let client = ApiClient::new(global)?;
    if args.release {
        let reason = args.change.reason;
        let body = ReleaseLeaseRequest { fileservers: args.names, holder: None, reason };
        let changed = client.call_with(ReleaseMaintenanceLeases, &body).await?;
        return output::print_change(global.output, &changed);
    }

    let body = MaintenanceLeaseRequest {
        fileservers: args.names,
        lease_ms: args.duration.into(),
        holder: None,
        reason: args.change.reason,
        dry_run: args.change.dry_run,
    };
    let mut response = client.call_with(TakeMaintenanceLease, &body).await?;
    if args.wait && !response.ok {
        let subject = body.fileservers.join(", ");
        let deadline = Deadline::after(args.timeout);
        response = poll(&subject, deadline, || try_lease(&client, &body)).await?;
    }
    output::print_value(global.output, &response, || {
        format_stop_check(&body.fileservers, &response, clock::now())
    })?;
    Ok(if response.ok { Exit::Done } else { Exit::Unsafe })
}

/// Requests a lease once, as a check for [`poll`].
pub(super) async fn try_lease(
    client: &ApiClient,
    request: &MaintenanceLeaseRequest,
) -> anyhow::Result<ControlFlow<MaintenanceLeaseResponse, String>> {
    let response = client.call_with(TakeMaintenanceLease, request).await?;
    if response.ok {
        return Ok(ControlFlow::Break(response));
    }
    Ok(ControlFlow::Continue(format_stop_check(&request.fileservers, &response, clock::now())))
}

pub(super) fn format_stop_check(
    names: &[String],
    response: &MaintenanceLeaseResponse,
    now: Timestamp,
) -> String {
    if !response.taken.is_empty() {
        let mut text = format!(
            "not ok to stop {}: someone else holds the maintenance lease of {}",
            names.join(", "),
            response.taken.join(", ")
        );
        if let Some(lease) = response.taken_by.iter().max_by_key(|lease| lease.until) {
            // A countdown would make a wait print a new line every second.
            let _ = write!(text, ", until {} by {}", output::format_utc(lease.until), lease.by);
            if let Some(reason) = &lease.reason {
                let _ = write!(text, ": {reason}");
            }
        }
        return output::single_line(&text);
    }
    let mut text = format!(
        "{} to stop {}: of {} there, {} would lose quorum, {} would with one more failure",
        if response.ok { "yes, ok" } else { "not ok" },
        names.join(", "),
        counted(response.repositories, "repository"),
        format_number(response.below_quorum),
        format_number(response.at_risk),
    );
    if !response.stopped_by_others.is_empty() {
        let _ = write!(
            text,
            " (counting {} as stopped by others)",
            response.stopped_by_others.join(", ")
        );
    }
    if response.lacking_lfs > 0 {
        let lacking = counted(response.lacking_lfs, "repository");
        let _ = write!(text, "; the other replicas of {lacking} lack LFS objects");
    }
    if let Some(example) = &response.example {
        let _ = write!(text, "; blocked by repository {example}");
        if !response.down.is_empty() {
            let _ = write!(text, "; down: {}", format_list(&response.down, MAX_LISTED));
        }
    }
    if let Some(expires_at) = response.until {
        let _ = write!(text, "; maintenance lease held until {}", format_deadline(expires_at, now));
    }
    text
}

/// Formats a lease, such as `for 10m00s by ann: kernel upgrade`.
pub fn describe(lease: &MaintenanceLease, now: Timestamp) -> String {
    let mut text = format!("for {} by {}", format_duration(lease.until.since(now)), lease.by);
    if let Some(reason) = &lease.reason {
        let _ = write!(text, ": {reason}");
    }
    output::single_line(&text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusal_names_its_cause() {
        let check = |response: &MaintenanceLeaseResponse| {
            format_stop_check(&["fs-1".to_owned()], response, Timestamp::EPOCH)
        };
        let mut response = MaintenanceLeaseResponse {
            example: Some("a/b".to_owned()),
            down: vec!["fs-2".to_owned()],
            ..MaintenanceLeaseResponse::default()
        };
        assert!(check(&response).ends_with("; blocked by repository a/b; down: fs-2"));
        response.lacking_lfs = 1;
        assert!(check(&response).contains("the other replicas of 1 repository lack LFS objects"));

        response.taken.push("fs-1".to_owned());
        response.taken_by.push(MaintenanceLease {
            until: Timestamp::from_secs(60),
            by: "ann".to_owned(),
            reason: Some("kernel".to_owned()),
        });
        assert!(check(&response).ends_with("of fs-1, until 1970-01-01 00:01:00Z by ann: kernel"));
    }

    #[test]
    fn stop_check_shows_the_time_left_on_the_lease() {
        let response = MaintenanceLeaseResponse {
            ok: true,
            repositories: 2,
            until: Some(Timestamp::from_secs(1_860)),
            ..MaintenanceLeaseResponse::default()
        };
        let text = format_stop_check(&["fs-07".to_owned()], &response, Timestamp::from_secs(60));
        assert!(text.ends_with("held until 1970-01-01 00:31:00Z (in 30m00s)"), "{text}");
    }
}
