//! What a plan asks, and what its simulation found.

use std::collections::{BTreeMap, BTreeSet};
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::fleet::{Fileserver, Inodes, Intent};
use crate::humanize::{format_count, format_duration, format_list, format_number, format_size};
use crate::id::FileserverId;
use crate::labels::Labels;
use crate::{ByteSize, Millis, keyword_enum};

pub use timing::{Task, Timing};

mod timing;

/// Most subjects that a group lists by name.
pub const MAX_LISTED_SUBJECTS: usize = 1_000;
/// Subjects and disks that a line of the report names.
const EXAMPLES: usize = 5;
/// A change is costly above this fraction of what the fleet stores.
const COSTLY_DIVISOR: u64 = 10;
/// Moves leave the fleet no larger, and this much takes under a minute. Without such a floor, the
/// first rule on a small fleet would be costly.
const MIN_COSTLY_COPIES: ByteSize = ByteSize::gib(4);

/// Events to simulate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Scenario {
    /// Fileservers, racks or zones that fail and do not return.
    pub lose: Vec<String>,
    /// Fileservers, racks or zones to evacuate.
    pub evacuate: Vec<String>,
    /// Empty fileservers to add.
    pub add: Vec<NewFileserver>,
}

/// An empty fileserver that a scenario adds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewFileserver {
    /// An existing or a new rack.
    pub rack: String,
    /// The rack's zone. The default is the zone that the rack is already in, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The default is the median of the fleet.
    #[serde(default)]
    pub capacity: Option<ByteSize>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
}

impl NewFileserver {
    /// Checks the rack, the zone, the capacity and the labels.
    pub fn check(&self) -> Result<(), String> {
        let is_allowed = |c: char| c.is_ascii_graphic() && c != '=';
        let is_name = |name: &str| (1..=255).contains(&name.len()) && name.chars().all(is_allowed);
        if !is_name(&self.rack) {
            return Err("a new fileserver starts with its rack, as in rack-4,capacity=4TiB".into());
        }
        if let Some(zone) = self.zone.as_deref().filter(|zone| !is_name(zone)) {
            return Err(format!("{zone:?} is not a valid name for a zone"));
        }
        if self.capacity == Some(ByteSize::ZERO) {
            return Err("the capacity of a new fileserver must not be 0".into());
        }
        Labels(self.labels.clone()).check().map_err(|error| error.to_string())
    }
}

impl FromStr for NewFileserver {
    type Err = String;

    /// Parses `RACK[,zone=ZONE][,capacity=SIZE][,KEY=VALUE]...`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let mut new = Self { rack: parts.next().unwrap_or_default().to_owned(), ..Self::default() };
        for part in parts {
            let (key, value) =
                part.split_once('=').ok_or_else(|| format!("{part:?} is not KEY=VALUE"))?;
            let is_repeated = if key == "capacity" {
                let capacity = value.parse::<ByteSize>().map_err(|error| error.to_string())?;
                new.capacity.replace(capacity).is_some()
            } else if key == "zone" {
                new.zone.replace(value.to_owned()).is_some()
            } else {
                new.labels.insert(key.to_owned(), value.to_owned()).is_some()
            };
            if is_repeated {
                return Err(format!("{key:?} is given more than once"));
            }
        }
        new.check()?;
        Ok(new)
    }
}

/// The difference that a change or a scenario makes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SimulationReport {
    /// Standard faults that heal before the change, and not after it.
    pub regressions: Vec<Regression>,
    /// How long standard tasks take. Empty if the change cannot affect any of them.
    #[serde(default)]
    pub timings: Vec<Timing>,
    /// Repositories whose last current copies are on the lost fileservers.
    pub lost: AffectedRepositories,
    /// Repositories that keep a current copy after the loss, but no write quorum until repaired.
    pub read_only: AffectedRepositories,
    /// Repositories that end up with fewer replicas, or in fewer racks or zones.
    #[serde(default)]
    pub weakened: AffectedRepositories,
    #[serde(default)]
    pub cost: Cost,
    /// New replicas that are not moves.
    pub created: u64,
    pub moved: u64,
    /// Where the created and moved replicas go, largest share first.
    pub destinations: Vec<Destination>,
    /// Removed replicas, other than the old replicas of moves.
    pub removed: u64,
    /// The part of `removed` that first waits for a grace period.
    pub delayed_removals: u64,
    /// Repositories whose replicas or replication factor change.
    pub repositories: u64,
    /// Bytes transferred.
    pub bytes: ByteSize,
    /// Replication factors raised.
    pub raised: u64,
    /// Replication factors lowered.
    pub lowered: u64,
    /// Subjects for which a program runs.
    pub programs: u64,
    /// Findings about which webhooks are notified.
    pub notifications: u64,
    /// Time spent working, without grace periods and other delays.
    pub duration_ms: Millis,
    /// The same while clients saturate the fileservers. Null if the work does not yield to them.
    #[serde(default)]
    pub busy_duration_ms: Option<Millis>,
    /// The limit that determines the duration.
    pub binding_limit: Option<String>,
    /// Disks whose use changes, largest change first.
    pub disks: Vec<DiskChange>,
    /// Findings that cannot be repaired, other than those of `blocked_anyway`.
    pub blocked: Vec<SubjectGroup>,
    /// Findings that are also blocked without the change, or that wait for an outage to end.
    pub blocked_anyway: u64,
    /// Removed repositories, purges, expired backups, and programs that are not harmless.
    pub deleted: Vec<SubjectGroup>,
    /// Only those that the change adds.
    pub conflicts: Vec<GoalConflict>,
    /// Circuit breakers that will trip. The figures assume that they are approved.
    pub approvals: Vec<String>,
    /// Maintenance windows that the work waits for. The figures assume that they are open.
    #[serde(default)]
    pub windows: Vec<String>,
    /// Attempts that also happen without the change.
    pub pending_anyway: u64,
    /// Set if the figures are scaled from a sample.
    pub sample: Option<Sample>,
    /// Why something was not simulated.
    pub incomplete: Vec<String>,
    /// Assumptions and approximations that do not make the plan incomplete.
    pub notes: Vec<String>,
}

/// What a change adds to the fleet's load.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Cost {
    /// The size of all replicas without the change.
    pub fleet: ByteSize,
    /// Growth of that size.
    pub stored: ByteSize,
    /// Growth of the bytes that scrubs, repacks and trial restores read every day.
    pub read_daily: ByteSize,
    /// Repositories that are copied, grow or are read more often.
    pub repositories: u64,
}

keyword_enum!(
    /// A fault that every fleet must repair by itself.
    Fault, "fault" {
        StaleReplica = "stale-replica",
        MissingReplica = "missing-replica",
        LostFileserver = "lost-fileserver",
        LastReplica = "last-replica",
        ChangedOnDisk = "changed-on-disk",
        InDoubtPush = "in-doubt-push",
        MissingLfsObject = "missing-lfs-object",
        MissingLfsCopy = "missing-lfs-copy",
        OutdatedBackup = "outdated-backup",
    }
);

/// A fault that a change keeps from healing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Regression {
    pub fault: Fault,
    pub message: String,
}

impl From<Fault> for Regression {
    fn from(fault: Fault) -> Self {
        let loss = match fault {
            Fault::StaleReplica => "a stale replica is no longer updated",
            Fault::MissingReplica => "a missing replica is no longer created",
            Fault::LostFileserver => "the replicas of a lost fileserver are no longer replaced",
            Fault::LastReplica => "a last healthy replica is no longer copied",
            Fault::ChangedOnDisk => "a replica that changed on disk is no longer verified",
            Fault::InDoubtPush => "an in-doubt push is no longer recovered",
            Fault::MissingLfsObject => "a missing LFS object is no longer restored",
            Fault::MissingLfsCopy => "a replica that lacks an LFS object no longer gets a copy",
            Fault::OutdatedBackup => "a changed repository is no longer backed up",
        };
        let effect = if fault == Fault::OutdatedBackup { "backups stop" } else { "healing stops" };
        Self { fault, message: format!("{effect}: {loss} within a day") }
    }
}

/// A fileserver that receives replicas.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Destination {
    pub fileserver: String,
    pub replicas: u64,
}

/// Repositories on which a loss of fileservers has the same effect.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AffectedRepositories {
    pub count: u64,
    /// Up to 1,000 of them.
    pub names: Vec<String>,
}

/// Subjects of one goal that share a reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SubjectGroup {
    pub goal: String,
    pub reason: String,
    pub count: u64,
    /// Up to 1,000 subjects, by name.
    pub subjects: Vec<String>,
}

/// A fileserver's disk use before and after.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DiskChange {
    pub fileserver: String,
    pub capacity: ByteSize,
    pub before: ByteSize,
    pub after: ByteSize,
    #[serde(default)]
    pub inodes_before: Inodes,
    #[serde(default)]
    pub inodes_after: Inodes,
}

/// Two goals that undo or exclude each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct GoalConflict {
    #[schema(value_type = Vec<String>)]
    pub goals: [String; 2],
    pub repositories: u64,
    /// The name of one of the repositories.
    pub example: String,
}

/// The size of a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Sample {
    pub simulated: u64,
    /// Repositories in the fleet.
    pub repositories: u64,
    /// Repositories that a placement rule moves, and for whose zones the sample cannot speak.
    #[serde(default)]
    pub unexamined: u64,
}

/// A line of a printed plan. The closing sentence has an empty label.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReportLine {
    pub label: String,
    pub text: String,
}

/// Why there is no report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SimulationError {
    /// The scenario is wrong, for example because it names an unknown fileserver.
    #[error("{0}")]
    Invalid(String),
    #[error("the simulation failed: {0}")]
    Failed(String),
}

impl SimulationReport {
    pub fn count_deleted(&self) -> u64 {
        self.deleted.iter().map(|group| group.count).sum()
    }

    /// Describes each part of the cost that must be confirmed.
    pub fn excessive_costs(&self) -> Vec<String> {
        let Cost { fleet, stored, read_daily, .. } = self.cost;
        let ordinary = ByteSize::new(fleet.as_u64() / COSTLY_DIVISOR);
        let costs = [
            (stored, ordinary, "stores", " more"),
            (read_daily, ordinary, "reads", " more every day"),
            (self.bytes, ordinary.max(MIN_COSTLY_COPIES), "copies", ""),
        ];
        let fleet = format_size(fleet);
        let excessive = costs.into_iter().filter(|(bytes, limit, ..)| bytes > limit);
        excessive
            .map(|(bytes, _, verb, rest)| {
                format!("it {verb} {}{rest}, in a fleet of {fleet}", format_size(bytes))
            })
            .collect()
    }

    /// Returns the three numbers that gate a change. Returns none after a loss of fileservers,
    /// because they are about repairs, but would be read as "the data is safe".
    pub fn headline(&self) -> Vec<ReportLine> {
        if self.lost.count > 0 || self.read_only.count > 0 {
            return Vec::new();
        }
        let weakened = match self.weakened.count {
            0 => "0 repositories".to_owned(),
            count => format!(
                "{} with fewer replicas, racks or zones ({})",
                format_count(count, "repository"),
                format_examples(&self.weakened.names, count)
            ),
        };
        let cost = format!(
            "{} copied, {} more stored, {} more read every day",
            format_size(self.bytes),
            format_size(self.cost.stored),
            format_size(self.cost.read_daily)
        );
        let has_unexamined = self.sample.is_some_and(|sample| sample.unexamined > 0);
        let bound = if self.incomplete.is_empty() && !has_unexamined { "" } else { "at least " };
        let deleted = format_count(self.count_deleted(), "subject");
        let lines = [("Data deleted", deleted), ("Redundancy lost", weakened), ("Cost", cost)];
        let line = |(label, text): (&str, String)| ReportLine {
            label: label.to_owned(),
            text: format!("{bound}{text}"),
        };
        lines.map(line).into()
    }

    /// Returns the details, in the wording that the CLI and the web UI print.
    pub fn lines(&self) -> Vec<ReportLine> {
        let mut lines = Vec::new();
        let mut add = |label: &str, text: String| {
            lines.push(ReportLine { label: label.to_owned(), text });
        };
        for regression in &self.regressions {
            add("unhealed", regression.message.clone());
        }
        for timing in &self.timings {
            add("time", timing.to_string());
        }
        for (label, group, effect) in [
            ("lost", &self.lost, "every current copy"),
            ("read-only", &self.read_only, "the write quorum until repaired"),
        ] {
            if group.count > 0 {
                let repositories = format_count(group.count, "repository");
                let examples = format_examples(&group.names, group.count);
                add(label, format!("{repositories} would lose {effect} ({examples})"));
            }
        }
        for (label, count, noun) in [
            ("create", self.created, "replica"),
            ("move", self.moved, "replica"),
            ("remove", self.removed, "replica"),
            ("raise", self.raised, "replication factor"),
            ("lower", self.lowered, "replication factor"),
            ("run", self.programs, "program"),
            ("send", self.notifications, "notification"),
        ] {
            if count > 0 {
                add(label, format_count(count, noun));
            }
        }
        if !self.destinations.is_empty() {
            let describe = |to: &Destination| format!("{} ({})", to.fileserver, to.replicas);
            let destinations: Vec<_> = self.destinations.iter().map(describe).collect();
            add("copy to", format_list(&destinations, 2 * EXAMPLES));
        }
        if self.repositories > 0 {
            add("total", self.describe_total());
        }
        if let Some(duration) = self.busy_duration_ms {
            let duration = format_duration(duration.to_duration());
            add(
                "clients",
                format!("the copies yield to clients, which can extend this to {duration}"),
            );
        }
        if self.delayed_removals > 0 {
            let removals = format_count(self.delayed_removals, "removal");
            add("wait", format!("{removals} after a grace period, which the duration leaves out"));
        }
        for window in &self.windows {
            add("window", window.clone());
        }
        for (label, groups) in [("blocked", &self.blocked), ("delete", &self.deleted)] {
            for group in groups {
                add(label, group.describe());
            }
        }
        for GoalConflict { goals: [first, second], repositories, example } in &self.conflicts {
            let count = format_count(*repositories, "repository");
            add("conflict", format!("{first} and {second} disagree on {count}, such as {example}"));
        }
        if !self.disks.is_empty() {
            let disks: Vec<_> = self.disks.iter().map(DiskChange::describe).collect();
            add("disks", format_list(&disks, EXAMPLES));
        }
        for approval in &self.approvals {
            add("approval", format!("{approval}; the figures assume that it is approved"));
        }
        if self.pending_anyway > 0 {
            let attempts = format_count(self.pending_anyway, "attempt");
            add("pending", format!("{attempts} also without this change, not counted above"));
        }
        if self.blocked_anyway > 0 {
            let findings = format_count(self.blocked_anyway, "finding");
            add("pending", format!("{findings} blocked by something other than this change"));
        }
        if let Some(Sample { simulated, repositories, .. }) = self.sample {
            let simulated = format_number(simulated.cast_signed());
            let all = format_count(repositories, "repository");
            add("sample", format!("estimated from {simulated} of {all}"));
        }
        for note in &self.notes {
            add("note", note.clone());
        }
        for reason in &self.incomplete {
            add("incomplete", reason.clone());
        }
        let closing = self.reassurances().join(" ");
        if !closing.is_empty() {
            add("", closing);
        }
        lines
    }

    fn describe_total(&self) -> String {
        let limit = self.binding_limit.as_ref().map(|name| format!(" (limit: {name})"));
        format!(
            "{}, {}, about {}{}",
            format_count(self.repositories, "repository"),
            format_size(self.bytes),
            format_duration(self.duration_ms.to_duration()),
            limit.unwrap_or_default()
        )
    }

    /// States what does not happen, which an incomplete simulation cannot know.
    fn reassurances(&self) -> Vec<&'static str> {
        // The claims are about repairs, but would be read as "the data is safe".
        if self.lost.count > 0 || self.read_only.count > 0 || !self.regressions.is_empty() {
            return Vec::new();
        }
        let claims = [
            (self.repositories == 0 && self.deleted.is_empty(), "No replica changes."),
            (self.deleted.is_empty(), "Nothing is deleted."),
            // Two rules that chase each other through different repositories only appear blocked.
            (self.conflicts.is_empty() && self.blocked.is_empty(), "No goals conflict."),
        ];
        let known = claims.into_iter().filter(|(holds, _)| *holds && self.incomplete.is_empty());
        known.map(|(_, text)| text).collect()
    }
}

impl SubjectGroup {
    fn describe(&self) -> String {
        let Self { goal, reason, count, subjects } = self;
        let examples = format_examples(subjects, *count);
        format!("{} of {goal}: {reason} ({examples})", format_count(*count, "subject"))
    }
}

/// Lists the first names of a group that has `count` members.
fn format_examples(names: &[String], count: u64) -> String {
    let shown = &names[..names.len().min(EXAMPLES)];
    let more = if count > shown.len() as u64 { ", ..." } else { "" };
    format!("{}{more}", shown.join(", "))
}

impl DiskChange {
    fn describe(&self) -> String {
        let before = self.inodes_before.utilization(self.before, self.capacity);
        let after = self.inodes_after.utilization(self.after, self.capacity);
        if before == after {
            let before = format_size(self.before);
            let after = format_size(self.after);
            return format!("{} {before} -> {after}", self.fileserver);
        }
        let resource = if after > self.after.percent_of(self.capacity) { " of inodes" } else { "" };
        format!("{} {before}% -> {after}%{resource}", self.fileserver)
    }
}

/// Resolves names of fileservers, racks and zones, in that order of precedence.
///
/// # Errors
/// Fails if a name matches nothing.
pub fn resolve_places(
    names: &[String],
    fileservers: &[Fileserver],
) -> Result<BTreeSet<FileserverId>, SimulationError> {
    let mut ids = BTreeSet::new();
    for name in names {
        let active = || fileservers.iter().filter(|server| server.intent != Intent::Retire);
        let mut matching: Vec<_> = active().filter(|server| server.name == *name).collect();
        if matching.is_empty() {
            matching = active().filter(|server| server.rack == *name).collect();
        }
        if matching.is_empty() {
            matching = active().filter(|server| server.zone.as_ref() == Some(name)).collect();
        }
        if matching.is_empty() {
            let message = format!("no fileserver, rack or zone is named {name}");
            return Err(SimulationError::Invalid(message));
        }
        ids.extend(matching.iter().map(|server| server.id));
    }
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_fileserver_has_a_rack_a_capacity_and_labels() {
        let new: NewFileserver = "r4,capacity=2GiB,disk=hdd".parse().unwrap();
        assert_eq!((new.rack.as_str(), new.capacity), ("r4", Some(ByteSize::gib(2))));
        assert_eq!(new.labels["disk"], "hdd");
        for invalid in ["", "disk=hdd", "r,hdd", "r,capacity=0", "r,capacity=x", "r,a=b,a=c"] {
            assert!(invalid.parse::<NewFileserver>().is_err(), "{invalid}");
        }
    }

    fn printed(report: &SimulationReport) -> Vec<String> {
        report.lines().iter().map(|line| format!("{}: {}", line.label, line.text)).collect()
    }

    #[test]
    fn loss_is_reported_without_reassurance() {
        let lost = AffectedRepositories { count: 40, names: vec!["a".into(), "b".into()] };
        let report = SimulationReport { lost, ..SimulationReport::default() };
        let line = "lost: 40 repositories would lose every current copy (a, b, ...)";
        assert_eq!(printed(&report), [line]);

        let read_only = AffectedRepositories { count: 1, names: vec!["c".into()] };
        let report = SimulationReport { read_only, ..SimulationReport::default() };
        let line = "read-only: 1 repository would lose the write quorum until repaired (c)";
        assert_eq!(printed(&report), [line]);
    }

    #[test]
    fn growth_is_costly_on_any_fleet_but_moves_only_on_a_large_one() {
        let count = |fleet, stored, read_daily, bytes| {
            let [fleet, stored, read_daily, bytes] =
                [fleet, stored, read_daily, bytes].map(ByteSize::mib);
            let cost = Cost { fleet, stored, read_daily, repositories: 1 };
            SimulationReport { cost, bytes, ..SimulationReport::default() }.excessive_costs().len()
        };
        assert_eq!(count(100, 10, 10, 100), 0);
        assert_eq!(count(100, 11, 11, 100), 2);
        assert_eq!(count(100_000, 0, 0, 10_000), 0);
        assert_eq!(count(100_000, 0, 0, 10_001), 1);
    }

    #[test]
    fn delayed_removals_are_mentioned() {
        let report = SimulationReport { delayed_removals: 6, ..SimulationReport::default() };
        let line = "wait: 6 removals after a grace period, which the duration leaves out";
        assert_eq!(printed(&report)[0], line);
    }

    #[test]
    fn incomplete_report_does_not_claim_that_nothing_is_deleted() {
        let mut report = SimulationReport::default();
        assert!(report.lines()[0].text.contains("Nothing is deleted. No goals conflict."));
        let group = SubjectGroup {
            goal: "a".into(),
            reason: "stuck".into(),
            count: 1,
            subjects: Vec::new(),
        };
        let blocked = SimulationReport { blocked: vec![group], ..report.clone() };
        assert!(!blocked.reassurances().contains(&"No goals conflict."));
        report.incomplete.push("out of time".into());
        let labels: Vec<_> = report.lines().into_iter().map(|line| line.label).collect();
        assert_eq!(labels, ["incomplete"]);
    }
}
