//! Describes the mirror of a repository, for `trued repo show` and `trued mirror show`.

use crate::output::{self, format_optional_timestamp};
use trued_api_types::MirrorDetails;
use trued_model::humanize::format_duration;
use trued_runtime::clock;

pub fn render(mirror: &MirrorDetails) -> String {
    let note = |label: &str, text: Option<&String>| {
        text.map_or_else(String::new, |text| format!("{label}: {}\n", output::single_line(text)))
    };
    let staleness = mirror.max_staleness_ms.map_or_else(String::new, |limit| {
        format!(", and for a read after {}", format_duration(limit.to_duration()))
    });
    let protection = if mirror.protected { ", within its branch rules" } else { "" };
    format!(
        "mirror of {} ({}), pulled every {}{staleness}{protection}\n\
         lag {}; last successful pull: {}\n{}{}{}{}",
        mirror.url,
        mirror.refs.join(" "),
        format_duration(mirror.interval_ms.to_duration()),
        format_duration(mirror.lag_ms.to_duration()),
        format_optional_timestamp(mirror.pulled_at, clock::now()),
        note("the last pull failed", mirror.error.as_ref()),
        note("held", mirror.held.as_ref()),
        note("warning", mirror.lfs_warning.as_ref()),
        note("webhook secret", mirror.webhook_secret.as_ref()),
    )
}
