//! Fileservers by rack: as a map that is read from afar, and as a table.

use super::super::access::Visitor;
use super::super::fileservers;
use super::super::shapes::FileserverShown;
use super::super::state::Api;
use super::filters;
use super::frame::{Frame, Shown, page};
use crate::model::amount::{counted, number, percent};
use crate::model::fleet::{Health, Intent};
use askama::Template;
use axum::extract::{Query, State};
use serde::Deserialize;
use std::collections::BTreeMap;

/// What the map is coloured by.
#[derive(Debug, Deserialize)]
pub struct Asked {
    #[serde(default)]
    by: String,
}

#[derive(Template)]
#[template(path = "fleet.html")]
struct Map {
    frame: Frame,
    summary: String,
    by: String,
    legend: &'static [(&'static str, &'static str)],
    racks: Vec<Painted>,
}

struct Painted {
    name: String,
    fill: i64,
    tiles: Vec<Tile>,
}

struct Tile {
    name: String,
    tone: &'static str,
    words: String,
    fill: i64,
}

#[derive(Template)]
#[template(path = "fileservers.html")]
struct Table {
    frame: Frame,
    summary: String,
    racks: Vec<Rack>,
    /// The load that fills a bar, in thousandths: the highest, since nobody knows here how much a machine bears.
    busiest: i64,
}

impl Table {
    /// In percent of the busiest.
    fn load(&self, one: &FileserverShown) -> i64 {
        percent(one.load, self.busiest)
    }
}

/// The fileservers of a rack, by name.
struct Rack {
    name: String,
    servers: Vec<FileserverShown>,
}

/// `GET /fleet?by=`
///
/// # Errors
/// When the engine fails.
pub async fn map(State(api): State<Api>, visitor: Visitor, Query(asked): Query<Asked>) -> Shown {
    let all = fileservers::all(&api).await?;
    let by = if matches!(asked.by.as_str(), "fill" | "backlog") { asked.by } else { "health".to_owned() };
    let busiest = all.iter().map(|one| one.findings).max().unwrap_or(0);
    let racks = racks(&all).into_iter().map(|rack| Painted {
        fill: fill(&rack.servers),
        tiles: rack.servers.iter().map(|one| tile(one, &by, busiest)).collect(),
        name: rack.name,
    });
    let racks = racks.collect();
    page(&Map {
        frame: Frame::new("/fleet", &visitor),
        summary: summary(&all),
        legend: legend(&by),
        by,
        racks,
    })
}

/// `GET /fileservers`
///
/// # Errors
/// When the engine fails.
pub async fn list(State(api): State<Api>, visitor: Visitor) -> Shown {
    let all = fileservers::all(&api).await?;
    // In a quiet fleet no bar is full.
    let busiest = all.iter().map(|one| one.load).fold(1_000, i64::max);
    page(&Table {
        busiest,
        frame: Frame::new("/fileservers", &visitor),
        summary: summary(&all),
        racks: racks(&all),
    })
}

fn racks(all: &[FileserverShown]) -> Vec<Rack> {
    let mut racks: BTreeMap<&str, Vec<FileserverShown>> = BTreeMap::new();
    for one in all {
        racks.entry(&one.row.rack).or_default().push(one.clone());
    }
    racks.into_iter().map(|(name, servers)| Rack { name: name.to_owned(), servers }).collect()
}

fn summary(all: &[FileserverShown]) -> String {
    let online = all.iter().filter(|one| one.row.health == Health::Online).count();
    let racks = racks(all).len();
    format!(
        "{online} of {} online, in {}, {} % full.",
        counted(all.len(), "fileserver"),
        counted(racks, "rack"),
        fill(all)
    )
}

fn fill(all: &[FileserverShown]) -> i64 {
    let sum =
        |of: fn(&FileserverShown) -> i64| all.iter().fold(0_i64, |sum, one| sum.saturating_add(of(one)));
    percent(sum(|one| one.row.disk_used), sum(|one| one.capacity))
}

fn legend(by: &str) -> &'static [(&'static str, &'static str)] {
    match by {
        "fill" => &[
            ("fill-0", "below 50 %"),
            ("fill-1", "below 75 %"),
            ("fill-2", "below 90 %"),
            ("fill-3", "90 % or more"),
        ],
        "backlog" => {
            &[("fill-0", "no finding"), ("fill-1", "few"), ("fill-2", "more"), ("fill-3", "the most")]
        }
        _ => &[("good", "online"), ("warn", "suspect, or it leaves"), ("bad", "offline")],
    }
}

fn tile(one: &FileserverShown, by: &str, busiest: i64) -> Tile {
    let fill = one.fill();
    let intent =
        if one.row.intent == Intent::Serve { String::new() } else { format!(", {}", one.row.intent) };
    let (tone, words) = match by {
        "fill" => (step(fill, [50, 75, 90]), format!("{fill} % full")),
        "backlog" => {
            let share = if one.findings == 0 { 0 } else { percent(one.findings, busiest).max(1) };
            (step(share, [1, 33, 67]), format!("{} findings", number(one.findings)))
        }
        _ => match (one.row.health, one.row.intent) {
            (Health::Offline, _) => ("bad", format!("✕ offline{intent}")),
            (Health::Suspect, _) => ("warn", format!("! suspect{intent}")),
            (Health::Online, Intent::Serve) => ("good", "✓ online".to_owned()),
            (Health::Online, _) => ("warn", format!("! online{intent}")),
        },
    };
    Tile { name: one.row.name.clone(), tone, words, fill }
}

/// One of four colours, by the bounds between them.
fn step(value: i64, bounds: [i64; 3]) -> &'static str {
    ["fill-0", "fill-1", "fill-2", "fill-3"][bounds.iter().filter(|bound| value >= **bound).count()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tile_has_one_of_four_colours() {
        assert_eq!(
            [0, 50, 89, 90].map(|value| step(value, [50, 75, 90])),
            ["fill-0", "fill-1", "fill-2", "fill-3"]
        );
        assert_eq!([percent(1, 0), percent(i64::MAX, i64::MAX), percent(1, 3)], [100, 100, 33]);
    }
}
