//! `trued why`: the story of one subject, from what holds now back to what was done.

use super::args::{Global, Why as Ask};
use super::client::Client;
use super::failure::Exit;
use super::output::{self, age, flat, moment, moment_or_dash, yes_no};
use super::story::waits;
use crate::database::report::{AttemptRow, BacklogRow, ClosedRow};
use crate::http::shapes::{GoalSays, RepositoryShown, Why};
use crate::model::Millis;
use crate::model::amount::counted;
use crate::model::goal::GoalState;
use std::fmt::Write as _;

/// Runs it.
///
/// # Errors
/// When nothing is named so, or nobody answers.
pub async fn run(global: &Global, ask: &Ask) -> anyhow::Result<Exit> {
    let why: Why = Client::new(global)?.get(&["why"], &[("subject", ask.subject.clone())]).await?;
    output::answer(global.output, &why, || render(&why))?;
    Ok(Exit::Done)
}

fn render(why: &Why) -> String {
    let mut text = format!("{} ({})\n", why.subject, why.id);
    if let Some(one) = &why.repository {
        repository(&mut text, one, why);
    }
    if let Some(one) = &why.fileserver {
        let _ = writeln!(
            text,
            "  {} since {}, intent {}, counts: {}, {}",
            one.row.health,
            moment(one.health_since, why.now),
            one.row.intent,
            yes_no(one.row.counts),
            counted(one.row.replicas, "copy")
        );
    }
    goals(&mut text, why);
    attempts(&mut text, why);
    if !why.closed.is_empty() {
        text.push_str("\nCLOSED FINDINGS\n");
        for one in &why.closed {
            let _ = writeln!(text, "  {}", flat(&closed(one, why)));
        }
    }
    text
}

fn repository(text: &mut String, one: &RepositoryShown, why: &Why) {
    let checksum = one.checksum.as_deref().unwrap_or("-");
    let _ = writeln!(
        text,
        "  {} wanted, {}, version {}, checksum {checksum}",
        counted(one.wanted, "copy"),
        counted(one.seats, "seat"),
        one.version
    );
    let good = one.replicas.iter().filter(|replica| replica.is_good()).count();
    if one.removed_at.is_none() && u32::try_from(good).is_ok_and(|good| good < one.wanted) {
        let _ = writeln!(text, "  good copies now: {good} of {}", one.wanted);
    }
    if let Some(wait) = &one.pushes_wait {
        let _ = writeln!(text, "  pushes wait: {wait}");
    }
    for replica in &one.replicas {
        let left_out = replica.left_out.as_ref().map_or(String::new(), |why| format!(", {why}"));
        let _ = writeln!(
            text,
            "  {} ({}{left_out}): {}, {}, verified {}",
            replica.fileserver,
            replica.rack,
            replica.state,
            if replica.in_sync { "in sync" } else { "NOT in sync" },
            moment_or_dash(replica.verified_at, why.now)
        );
    }
    if one.replicas.iter().any(|replica| replica.left_out.as_deref() == Some("offline")) {
        text.push_str(
            "  a copy that is offline is shown as it was last seen; it is replaced once its fileserver\n",
        );
        text.push_str("  was away for longer than fleet.grace, and sooner where one good copy is left\n");
    }
    for flag in &why.flags {
        let since = moment(flag.since, why.now);
        let _ = writeln!(text, "  inventory of {}: {} since {since}", flag.fileserver, flag.found);
    }
}

/// Those that do not hold come first; those that were not asked yet, of a new repository most, share a line.
fn goals(text: &mut String, why: &Why) {
    text.push_str("\nGOALS\n");
    if why.goals.is_empty() {
        text.push_str("  none was evaluated yet\n");
    }
    let is_unasked = |says: &GoalSays| {
        says.unasked && says.state != GoalState::Unknown && says.findings.is_empty() && says.paused.is_none()
    };
    let (unasked, asked): (Vec<&GoalSays>, Vec<&GoalSays>) =
        why.goals.iter().partition(|says| is_unasked(says));
    let (holding, failing): (Vec<&GoalSays>, Vec<&GoalSays>) =
        asked.into_iter().partition(|says| says.findings.is_empty());
    for says in failing.into_iter().chain(holding) {
        goal(text, says, why);
    }
    match unasked.as_slice() {
        [] => {}
        [one] => goal(text, one, why),
        many => {
            let next = many.iter().filter_map(|says| says.due_at).min();
            let due = next.map(|at| format!(": the next is due in about {}", age(at - why.now)));
            let (count, due) = (counted(many.len(), "goal"), due.unwrap_or_default());
            let _ = writeln!(text, "  {count} were not asked since this repository came{due}");
        }
    }
}

fn goal(text: &mut String, says: &GoalSays, why: &Why) {
    if let Some(pause) = says.paused.as_ref().filter(|pause| !pause.holds_nothing) {
        let until = pause.until.map_or(String::new(), |until| format!(" for {}", age(until - why.now)));
        let _ = writeln!(text, "  {} is PAUSED{until} by {}: {}", says.goal, pause.by, flat(&pause.reason));
    }
    let seen = says.evaluated_at.map_or("never".to_owned(), |at| format!("{} ago", age(why.now - at)));
    let _ = writeln!(text, "  {}: {} (evaluated {seen})", says.goal, verdict(says, why.now));
    for finding in &says.findings {
        let _ = writeln!(text, "    {}", flat(&found(finding, why)));
    }
}

/// An unknown goal says nothing of this subject: what it last found stands, and what it would find now is not known. One
/// that was not asked yet is no trouble: a new repository has many, for a night where they are evaluated nightly.
fn verdict(says: &GoalSays, now: Millis) -> String {
    let words = match (says.state, says.findings.is_empty()) {
        (GoalState::Unknown, true) => "UNKNOWN, it found nothing here when it could last be evaluated",
        (GoalState::Unknown, false) => "UNKNOWN, it did NOT hold when it could last be evaluated",
        (GoalState::Met | GoalState::Unmet, true) if says.unasked => {
            let due = says.due_at.map(|at| format!(", due by its schedule in about {}", age(at - now)));
            return format!("not asked since this repository came{}", due.unwrap_or_default());
        }
        (GoalState::Met | GoalState::Unmet, true) => match &says.unsure {
            Some(why) => return format!("NOT KNOWN here: {why}"),
            None => "holds here",
        },
        (GoalState::Met | GoalState::Unmet, false) => "does NOT hold",
    };
    words.to_owned()
}

fn found(finding: &BacklogRow, why: &Why) -> String {
    let mut line = format!(
        "finding {} about {}, open since {}: {}",
        finding.id,
        finding.about(),
        moment(finding.opened_at, why.now),
        if finding.repair.is_some() { finding.state.as_str() } else { "only listed" }
    );
    if let Some(reason) = &finding.reason {
        let _ = write!(line, "; {reason}");
    }
    if let Some(repair) = &finding.repair {
        let _ = write!(line, "; repair {repair}");
    }
    if let Some(waits) = waits(finding, why.now) {
        let _ = write!(line, ": {waits}");
    }
    if finding.tries > 0 {
        let _ = write!(line, "; {}", counted(finding.tries, "failed attempt"));
    }
    if finding.ineffective > 0 {
        let _ = write!(line, "; {} without effect", counted(finding.ineffective, "attempt"));
    }
    line
}

fn attempts(text: &mut String, why: &Why) {
    if why.attempts.is_empty() {
        return;
    }
    text.push_str("\nATTEMPTS, latest first\n");
    for one in &why.attempts {
        let _ = writeln!(text, "  {}", flat(&attempt(one, why)));
    }
}

fn attempt(one: &AttemptRow, why: &Why) -> String {
    let at = one.finished_at.or(one.started_at).unwrap_or(one.queued_at);
    let mut line = format!("{}  {} {}", moment(at, why.now), one.repair, one.state);
    if let Some(destination) = &one.destination {
        let _ = write!(line, " on {destination}");
    }
    if let Some(source) = &one.source {
        let _ = write!(line, " from {source}");
    }
    let _ = write!(line, " (attempt {}, try {}, for {})", one.id, one.number, one.goal);
    if let Some(message) = one.message.as_deref().filter(|message| !message.is_empty()) {
        let _ = write!(line, ": {message}");
    }
    line
}

fn closed(one: &ClosedRow, why: &Why) -> String {
    let place = one.fileserver.as_deref().map_or(String::new(), |name| format!(" on {name}"));
    let reason = one.reason.as_deref().map_or(String::new(), |reason| format!(": {reason}"));
    format!(
        "{}  {}{place}, open for {}{reason}",
        moment(one.closed_at, why.now),
        one.goal,
        age(one.closed_at - one.opened_at)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::finding::FindingState;

    #[test]
    fn a_finding_that_backs_off_says_until_when() {
        let finding = BacklogRow {
            id: 7,
            goal: "replicas-match".into(),
            subject: "replica:1:2".into(),
            repository: Some("a/b".into()),
            fileserver: Some("fs-2".into()),
            repair: Some("resync".into()),
            state: FindingState::Waiting,
            priority: 100,
            reason: None,
            waits: Some("backing off after an attempt".into()),
            opened_at: 0,
            tries: 3,
            ineffective: 0,
            next_at: 300_000,
            progress: None,
        };
        let why = |now| Why {
            subject: "repository a/b".into(),
            id: "repository:1".into(),
            now,
            repository: None,
            fileserver: None,
            goals: Vec::new(),
            flags: Vec::new(),
            attempts: Vec::new(),
            closed: Vec::new(),
        };
        let said = found(&finding, &why(60_000));
        let until = ": backing off after an attempt (looked at again in 4m00s); 3 failed";
        assert!(said.contains(until), "{said}");
        let said = found(&finding, &why(300_000));
        assert!(said.contains(": backing off after an attempt; 3 failed"), "{said}");
    }

    #[test]
    fn a_finding_without_a_repair_is_listed_and_waits_for_nothing() {
        let why = serde_json::json!({
            "subject": "small", "id": "repository:1", "now": 1_000, "goals": [], "flags": [], "attempts": [],
            "closed": []
        });
        let mut finding = serde_json::json!({
            "id": 7, "goal": "repositories-are-small", "subject": "repository:1", "repository": "small",
            "state": "waiting", "priority": 100, "reason": "bytes 818200", "opened_at": 0, "tries": 0,
            "ineffective": 0, "next_at": 0
        });
        let why: Why = serde_json::from_value(why).unwrap();
        let told = |finding: &serde_json::Value| {
            let line = found(&serde_json::from_value(finding.clone()).unwrap(), &why);
            line.split_once(" ago): ").unwrap().1.to_owned()
        };
        assert_eq!(told(&finding), "only listed; bytes 818200");
        finding["repair"] = "repack".into();
        assert_eq!(told(&finding), "waiting; bytes 818200; repair repack");
    }

    #[test]
    fn what_does_not_hold_comes_first_and_what_was_not_asked_yet_has_one_line() {
        let says = |goal: &str, due_at: Option<Millis>| {
            serde_json::json!({
                "goal": goal, "state": "met", "evaluated_at": 0, "findings": [], "unasked": due_at.is_some(),
                "due_at": due_at
            })
        };
        let mut fails = says("d", None);
        fails["findings"] = serde_json::json!([{
            "id": 7, "goal": "d", "subject": "repository:1", "repository": "small", "state": "waiting",
            "priority": 100, "reason": "bytes 818200", "opened_at": 0, "tries": 0, "ineffective": 0, "next_at": 0
        }]);
        let told = |all: &[serde_json::Value]| {
            let why = serde_json::json!({
                "subject": "small", "id": "repository:1", "now": 1_000, "goals": all, "flags": [], "attempts": [],
                "closed": []
            });
            let text = render(&serde_json::from_value(why).unwrap());
            let lines = text.lines().skip(3).filter(|line| !line.starts_with("    "));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        let all = [says("a", Some(61_000)), says("b", None), says("c", Some(21_000)), fails];
        assert_eq!(
            told(&all),
            [
                "  d: does NOT hold (evaluated 1s ago)",
                "  b: holds here (evaluated 1s ago)",
                "  2 goals were not asked since this repository came: the next is due in about 20s",
            ]
        );
        assert!(told(&all[..1])[0].starts_with("  a: not asked since"), "a single one is named");
    }

    #[test]
    fn an_unknown_goal_is_never_said_to_hold() {
        let says = |state| GoalSays {
            goal: "replicas-match".into(),
            state,
            evaluated_at: Some(1),
            findings: Vec::new(),
            unsure: None,
            unasked: false,
            due_at: None,
            paused: None,
        };
        let verdict = |says: &GoalSays| verdict(says, 1_000);
        assert_eq!(verdict(&says(GoalState::Met)), "holds here");
        assert_eq!(verdict(&says(GoalState::Unmet)), "holds here", "it falls short elsewhere");
        let unasked = GoalSays { unasked: true, ..says(GoalState::Met) };
        assert_eq!(verdict(&unasked), "not asked since this repository came");
        let nightly = GoalSays { due_at: Some(7_201_000), ..unasked };
        assert!(verdict(&nightly).ends_with(" came, due by its schedule in about 2h00m"));
        let unsure = GoalSays { unsure: Some("too many".into()), ..says(GoalState::Unmet) };
        assert_eq!(verdict(&unsure), "NOT KNOWN here: too many");
        let unknown = verdict(&says(GoalState::Unknown));
        assert_eq!(unknown, "UNKNOWN, it found nothing here when it could last be evaluated");
    }
}
