//! The fileservers page: a map by zone and rack, a table, and the other components.

use super::components::roles;
use super::filters;
use super::layout::{PageLayout, PageResult, page};
use crate::auth::UiUser;
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use trued_admin::Admin;
use trued_admin::fleet::fileservers;
use trued_admin::monitoring::status;
use trued_api_types::{CapacitySummary, FileserverDetails, FleetStatus};
use trued_model::fleet::{Health, Intent};
use trued_model::humanize::{format_count, format_number};
use trued_model::units::percent;
use trued_model::{ByteSize, Timestamp};

/// A load average of 1.0, in thousandths.
const UNIT_LOAD: i64 = 1_000;
/// The utilizations, in percent, at which a tile changes its colour.
const FILL_THRESHOLDS: [i64; 3] = [50, 75, 90];
/// The percentages of the highest number of findings at which a tile changes its colour.
const BACKLOG_THRESHOLDS: [i64; 3] = [1, 33, 67];

/// The attribute that colours the map.
#[derive(Debug, Clone, Copy)]
enum Colouring {
    Health,
    Fill,
    Backlog,
}

impl Colouring {
    fn parse(by: &str) -> Self {
        match by {
            "fill" => Self::Fill,
            "backlog" => Self::Backlog,
            _ => Self::Health,
        }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Health => "health",
            Self::Fill => "fill",
            Self::Backlog => "backlog",
        }
    }
}

/// Selects the attribute that colours the map.
#[derive(Debug, Deserialize)]
pub struct FleetMapParams {
    #[serde(default)]
    by: String,
}

/// One rack of the fleet map.
struct RackTiles {
    /// The rack's name, after its zone if it has one.
    name: String,
    /// Disk utilization, in percent.
    utilization: i64,
    tiles: Vec<Tile>,
}

/// One fileserver of the fleet map. `tone` is its CSS class.
struct Tile {
    name: String,
    tone: &'static str,
    label: String,
    /// Disk utilization, in percent.
    utilization: i64,
}

#[derive(Template)]
#[template(path = "fileservers.html")]
struct FileserversPage {
    layout: PageLayout,
    summary: String,
    now: Timestamp,
    status: FleetStatus,
    by: String,
    legend: &'static [(&'static str, &'static str)],
    map: Vec<RackTiles>,
    racks: Vec<RackGroup>,
    /// Load that fills a bar, in thousandths. Uses the highest load because machine capacity is
    /// unknown.
    busiest: i64,
}

impl FileserversPage {
    /// Returns the load as a percentage of the busiest fileserver's.
    fn load(&self, server: &FileserverDetails) -> i64 {
        percent(server.load, self.busiest)
    }
}

/// The fileservers of a rack, sorted by name.
struct RackGroup {
    /// The rack's name, after its zone if it has one.
    name: String,
    servers: Vec<FileserverDetails>,
}

/// `GET /fileservers?by=`
pub async fn list(
    State(admin): State<Admin>,
    user: UiUser,
    Query(params): Query<FleetMapParams>,
) -> PageResult {
    let all = fileservers::all(&admin).await?;
    let colouring = Colouring::parse(&params.by);
    let most_findings = all.iter().map(|server| server.findings).max().unwrap_or(0);

    let mut status = status::read(&admin).await?;
    let lost = status.drains.iter().filter(|drain| drain.lost);
    let lost: BTreeSet<_> = lost.map(|drain| drain.name.clone()).collect();

    let racks = group_by_rack(&all);
    let mut map = Vec::new();
    for RackGroup { name, servers } in &racks {
        let tiles = servers.iter().map(|server| tile(server, colouring, most_findings, &lost));
        let utilization = utilization(servers);
        map.push(RackTiles { name: name.clone(), utilization, tiles: tiles.collect() });
    }

    // The components that are down come first, because `false` sorts first.
    status.components.sort_by_key(|component| !component.down);
    let now = admin.db.now().await?;
    page(&FileserversPage {
        layout: PageLayout::new("/fileservers", &user),
        summary: fleet_summary(&all, &lost, &status.capacity),
        now,
        status,
        by: colouring.as_str().to_owned(),
        legend: legend(colouring),
        map,
        racks,
        busiest: highest_load(&all),
    })
}

/// Ignores offline fileservers, whose load is out of date. Returns at least 1.0, so that an idle
/// fleet shows no full bar.
fn highest_load(all: &[FileserverDetails]) -> i64 {
    let reachable = all.iter().filter(|server| server.row.health != Health::Offline);
    reachable.map(|server| server.load).fold(UNIT_LOAD, i64::max)
}

fn group_by_rack(all: &[FileserverDetails]) -> Vec<RackGroup> {
    let mut racks: BTreeMap<String, Vec<FileserverDetails>> = BTreeMap::new();
    for server in all {
        let name = match &server.row.zone {
            Some(zone) => format!("{zone} / {}", server.row.rack),
            None => server.row.rack.clone(),
        };
        racks.entry(name).or_default().push(server.clone());
    }
    racks.into_iter().map(|(name, servers)| RackGroup { name, servers }).collect()
}

fn fleet_summary(
    all: &[FileserverDetails],
    lost: &BTreeSet<String>,
    capacity: &CapacitySummary,
) -> String {
    let rows = all.iter().map(|server| &server.row);
    let expected: Vec<_> =
        rows.filter(|row| row.intent != Intent::Retire && !lost.contains(&row.name)).collect();
    let online = expected.iter().filter(|row| row.health == Health::Online).count();
    let gone = match all.len() - expected.len() {
        0 => String::new(),
        count => format!(", and {count} lost or retired"),
    };
    let mut domains = format_count(group_by_rack(all).len(), "rack");
    let zones: BTreeSet<_> = all.iter().filter_map(|server| server.row.zone.as_deref()).collect();
    if !zones.is_empty() {
        domains = format!("{domains} and {}", format_count(zones.len(), "zone"));
    }
    format!(
        "{online} of {} online{gone}, in {domains}, {} % full.",
        format_count(expected.len(), "fileserver"),
        capacity.utilization()
    )
}

/// Returns the combined disk utilization in percent.
fn utilization(all: &[FileserverDetails]) -> i64 {
    let used: ByteSize = all.iter().map(|server| server.row.disk_used).sum();
    let capacity: ByteSize = all.iter().map(|server| server.capacity).sum();
    used.percent_of(capacity)
}

/// Returns the CSS class and label of each legend entry.
fn legend(colouring: Colouring) -> &'static [(&'static str, &'static str)] {
    match colouring {
        Colouring::Fill => &[
            ("fill-0", "below 50 %"),
            ("fill-1", "below 75 %"),
            ("fill-2", "below 90 %"),
            ("fill-3", "90 % or more"),
        ],
        Colouring::Backlog => {
            &[("fill-0", "no findings"), ("fill-1", "few"), ("fill-2", "many"), ("fill-3", "most")]
        }
        Colouring::Health => {
            &[("good", "online"), ("warn", "suspect, draining, maintenance"), ("bad", "offline")]
        }
    }
}

fn tile(
    server: &FileserverDetails,
    colouring: Colouring,
    most_findings: i64,
    lost: &BTreeSet<String>,
) -> Tile {
    let utilization = server.utilization();
    let intent = if server.row.intent == Intent::Serve {
        String::new()
    } else if server.row.intent == Intent::Evacuate && lost.contains(&server.row.name) {
        ", lost".to_owned()
    } else {
        format!(", {}", server.row.intent)
    };

    let (tone, label) = match colouring {
        Colouring::Fill => {
            (colour_class(utilization, FILL_THRESHOLDS), format!("{utilization} % full"))
        }
        Colouring::Backlog => {
            let findings = server.findings;
            // A share that rounds down to zero must not get the colour for no findings.
            let share = if findings == 0 { 0 } else { percent(findings, most_findings).max(1) };
            let label = format!("{} findings", format_number(findings));
            (colour_class(share, BACKLOG_THRESHOLDS), label)
        }
        Colouring::Health => match (server.row.health, server.row.intent) {
            _ if server.row.is_stopped_as_planned() => ("warn", "! maintenance".to_owned()),
            (Health::Offline, _) => ("bad", format!("✕ offline{intent}")),
            (Health::Suspect, _) => ("warn", format!("! suspect{intent}")),
            (Health::Online, Intent::Serve) => ("good", "✓ online".to_owned()),
            (Health::Online, _) => ("warn", format!("! online{intent}")),
        },
    };
    Tile { name: server.row.name.clone(), tone, label, utilization }
}

/// Picks one of four colour classes by threshold.
fn colour_class(value: i64, thresholds: [i64; 3]) -> &'static str {
    const CLASSES: [&str; 4] = ["fill-0", "fill-1", "fill-2", "fill-3"];
    let reached = thresholds.iter().filter(|threshold| value >= **threshold).count();
    CLASSES[reached]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn picks_tile_colour_by_threshold() {
        assert_eq!(
            [0, 50, 89, 90].map(|value| colour_class(value, [50, 75, 90])),
            ["fill-0", "fill-1", "fill-2", "fill-3"]
        );
        assert_eq!([percent(1, 0), percent(i64::MAX, i64::MAX), percent(1, 3)], [100, 100, 33]);
    }
}
