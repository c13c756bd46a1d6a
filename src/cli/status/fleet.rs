//! What `trued status` says of fileservers, of those that are being emptied, and of the other parts.

use super::super::output::{age, band, counted, cut, wrapped};
use super::WIDTH;
use crate::http::shapes::{DrainShown, FileserverRow, PartRow, Status};
use crate::model::Millis;
use crate::model::amount::listed;
use crate::model::fleet::Health;
use crate::model::grant::Role;
use std::fmt::Write as _;

/// Silent parts that are named.
const NAMED: usize = 5;

/// How many do what.
pub(super) fn fileservers(status: &Status) -> String {
    let of = |health| status.fileservers.iter().filter(|server| server.health == health).count();
    let mut line = format!("FILESERVERS {} online", of(Health::Online));
    for health in [Health::Suspect, Health::Offline] {
        if of(health) > 0 {
            let _ = write!(line, "   {} {health}", of(health));
        }
    }
    for drain in &status.drains {
        let what = if drain.lost { "lost" } else { "evacuating" };
        let _ = write!(line, "   {what} {} ({}", drain.name, drained(drain));
    }
    line
}

/// One that does not answer; none: it does.
pub(super) fn away(server: &FileserverRow) -> Option<String> {
    let counts = if server.counts { "still counts" } else { "does not count" };
    let copies = counted(server.replicas.unsigned_abs(), "copy");
    (server.health != Health::Online)
        .then(|| format!("  {} is {}, {copies}, {counts}", server.name, server.health))
}

/// Which controller answers, how many parts there are, and who is silent. Nothing where there is one of each, as on one
/// machine, and all are heard.
pub(super) fn parts(status: &Status, now: Millis) -> Vec<String> {
    let of = |role| status.parts.iter().filter(|part| part.role == role).map(|_| 1).sum::<u64>();
    let roles = [Role::Controller, Role::Worker, Role::Router];
    let silent: Vec<_> = status.parts.iter().filter(|part| part.silent).collect();
    if silent.is_empty() && roles.iter().all(|role| of(*role) < 2) {
        return Vec::new();
    }
    let answers = status.parts.iter().find(|part| part.answers).map(|part| format!("{} answers", part.name));
    let counts = roles.iter().map(|role| counted(of(*role), role.as_str()));
    let line = answers.into_iter().chain(counts).collect::<Vec<_>>().join("   ");
    let mut lines = vec![cut(&format!("PARTS       {line}"), WIDTH)];
    if !silent.is_empty() {
        let told: Vec<_> = silent.into_iter().map(|part| unheard(part, now)).collect();
        lines.push(wrapped(&format!("  silent: {}", listed(&told, NAMED)), WIDTH, "    "));
    }
    lines
}

/// `worker w-2 for 12m00s`
fn unheard(part: &PartRow, now: Millis) -> String {
    let since =
        part.seen_at.map_or_else(|| "since it was added".to_owned(), |at| format!("for {}", age(now - at)));
    format!("{} {} {since}", part.role, part.name)
}

/// `61 %, ~40m)`, `1 process)`, `empty)`
fn drained(drain: &DrainShown) -> String {
    if drain.left == 0 {
        return match drain.processes {
            0 => "empty)".to_owned(),
            1 => "1 process)".to_owned(),
            more => format!("{more} processes)"),
        };
    }
    let ahead = drain.seconds_left.map_or_else(String::new, |seconds| format!(", ~{}", age(seconds * 1_000)));
    format!("{} %{ahead})", drain.percent)
}

/// When one will be empty, with its band; none: nobody can tell, or it is.
pub(super) fn emptied(drain: &DrainShown) -> Option<String> {
    let likely = drain.seconds_left.filter(|_| drain.left > 0)?;
    let when = band(likely, drain.least_seconds_left, drain.most_seconds_left);
    Some(format!("  {} is empty in {when}", drain.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_says_when_it_will_be_over_and_how_sure_that_is() {
        let drain = DrainShown {
            name: "fs-07".into(),
            percent: 61,
            left: 120,
            seconds_left: Some(2_400),
            least_seconds_left: Some(1_500),
            most_seconds_left: Some(6_000),
            processes: 0,
            lost: false,
        };
        assert_eq!(drained(&drain), "61 %, ~40m00s)");
        assert_eq!(emptied(&drain).as_deref(), Some("  fs-07 is empty in ~40m00s (25m00s to 1h40m)"));
        assert_eq!(emptied(&DrainShown { seconds_left: None, ..drain.clone() }), None, "nothing went yet");
        assert_eq!(emptied(&DrainShown { left: 0, ..drain }), None);
    }
}
