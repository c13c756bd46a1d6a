//! Slips of whoever types a command: what is no command, or lacks something, is answered with a
//! line that can be typed.

use super::Arguments;
use trued_goals::header;
use trued_api::health_checks::{ALL, muted};
use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use std::path::{Path, PathBuf};

const MUTE: &str = "`trued health mute WARNING --for 2h --reason 'why'` quiets its warning for a while";
const UNMUTE: &str = "`trued health unmute WARNING` has it told again";
const EVACUATE: &str = "write `trued fileserver evacuate NAME`";
const MUTING: &[&str] = &["ack", "ignore", "mute", "silence", "snooze"];
const DELETING: &[&str] = &["delete", "drop", "remove", "rm"];

/// Verbs that there are not, each behind its command, and what to do. `WARNING` and `NAME` are as
/// they were named.
const VERBS: &[(&str, &[&str], &str)] = &[
    (
        "",
        &["down", "kill", "quit", "shutdown", "stop"],
        "`trued up` ends with Ctrl-C; one in the background with `kill PID`, its `pid` being in up.json of its data \
         directory",
    ),
    ("", MUTING, MUTE),
    ("", &["unmute"], UNMUTE),
    ("", &["drain"], EVACUATE),
    ("fileserver", &["drain"], EVACUATE),
    ("goal", MUTING, MUTE),
    ("goal", &["unmute"], UNMUTE),
    ("goal", &["revert", "undo"], "`trued goal set NAME --unset param.X --reason 'why'` takes a value back"),
    (
        "goal",
        &["restore", "undelete"],
        "put its file back: within ten minutes of its going all is as it was, with what was set and muted",
    ),
    (
        "goal",
        DELETING,
        "delete its file NAME.sql and its fixture tests/NAME.toml: the goal goes ten minutes later",
    ),
    (
        "health",
        &["get", "list", "ls", "show", "status"],
        "`trued status` shows what is raised, and what is muted",
    ),
    ("health", MUTING, MUTE),
    (
        "repair",
        &["pause"],
        "repairs are paused by their goal: write `trued goal pause NAME --for 2h --reason 'why'`",
    ),
    (
        "repo",
        &["add"],
        "`trued repo import PATH` takes one from a disk, and `trued repo create NAME` makes an empty one",
    ),
    ("repo", DELETING, "`trued repo remove NAME --reason 'why'`"),
];

/// What people call a parameter that bounds something, whatever its name.
const BOUNDS: [&str; 5] = ["limit", "max", "min", "threshold", "value"];

/// What to write instead, where that is known.
pub(super) fn tip(error: &clap::Error, line: &[String]) -> Option<String> {
    match (error.kind(), error.get(ContextKind::InvalidSubcommand), error.get(ContextKind::InvalidArg)) {
        (ErrorKind::InvalidSubcommand, Some(ContextValue::String(word)), _) => verb(line, word),
        (ErrorKind::UnknownArgument, _, Some(ContextValue::String(word))) => {
            let at = line.iter().position(|one| one.split('=').next() == Some(word.as_str()))?;
            match word.strip_prefix("--") {
                Some(flag) => bound(line, at, flag),
                None if word.starts_with('-') => None,
                None => apart(line, at),
            }
        }
        (ErrorKind::MissingRequiredArgument, _, Some(ContextValue::Strings(missing))) => {
            let mut added = missing.iter().map(|one| usual(one)).collect::<Option<Vec<_>>>()?;
            added.sort_unstable();
            Some(format!("write: {}", with(line, &added)))
        }
        _ => None,
    }
}

/// What a flag that is missing may be given; none: only whoever types knows.
fn usual(missing: &str) -> Option<&'static str> {
    if missing.starts_with("--reason ") {
        return Some("--reason 'why'");
    }
    missing.contains("--for ").then_some("--for 2h")
}

/// The line as it was typed, with a reason: one that says nothing was none, and a second one is
/// refused.
#[must_use]
pub fn with_reason(mut line: Vec<String>) -> String {
    if let Some(at) = line.iter().position(|word| word == "--reason") {
        line.drain(at..line.len().min(at + 2));
    }
    line.retain(|word| !word.starts_with("--reason="));
    with(&line, &["--reason 'why'"])
}

/// The line as it was typed, and this behind it.
fn with(line: &[String], added: &[&str]) -> String {
    let typed = line.iter().zip(line.iter().skip(1)).map(|(before, word)| {
        let is_muted = before == "mute" && !word.starts_with('-');
        shell(&if is_muted { warning(word) } else { word.clone() })
    });
    let added = added.iter().map(|one| (*one).to_owned());
    let words: Vec<_> = std::iter::once("trued".to_owned()).chain(typed).chain(added).collect();
    words.join(" ")
}

/// As a shell takes it for one word.
#[must_use]
pub fn shell(word: &str) -> String {
    let is_plain = |c: char| c.is_alphanumeric() || "-_./:=,@%+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

/// What a goal's warning is muted as; a code is one already, and so is what has no small letter.
fn warning(name: &str) -> String {
    let is_code = ALL.iter().any(|code| code.eq_ignore_ascii_case(name));
    if name == muted::UNMET {
        return muted::goal_mute_name("NAME");
    }
    if is_code || name.contains(':') || !name.contains(|c: char| c.is_ascii_lowercase()) {
        return name.to_owned();
    }
    muted::goal_mute_name(name)
}

/// `trued goal delete NAME`, and `trued delete goal NAME`.
fn verb(line: &[String], word: &str) -> Option<String> {
    let all = Arguments::command();
    let at = line.iter().position(|one| one == word)?;
    let is_command = |one: &&String| all.find_subcommand(one.as_str()).is_some();
    let parent = line.iter().take(at).skip(1).find(is_command);
    let mut rest = line.iter().skip(at + 1).filter(|one| !one.starts_with('-')).peekable();
    // The other way round.
    let behind = if parent.is_none() { rest.next_if(is_command) } else { None };
    let name = rest.next().map(String::as_str);
    let named = name.map_or_else(String::new, |name| format!(" {}", shell(name)));
    if let Some(command) =
        behind.filter(|one| all.find_subcommand(one).is_some_and(|one| one.find_subcommand(word).is_some()))
    {
        return Some(format!("write `trued {command} {word}{named}`"));
    }
    let parent = parent.or(behind).map_or("", String::as_str);
    if parent == "goal"
        && DELETING.contains(&word)
        && let Some(files) = name.and_then(|name| files(line, name))
    {
        return Some(format!("write `rm {files}`: the goal goes ten minutes later"));
    }
    let (_, _, tip) = VERBS.iter().find(|(of, words, _)| *of == parent && words.contains(&word))?;
    Some(tip.replace("WARNING", &warning(name.unwrap_or(muted::UNMET))))
}

/// The data directory that a line names.
fn data(line: &[String]) -> PathBuf {
    let next = line.iter().skip_while(|word| *word != "--data").nth(1);
    let joined = line.iter().find_map(|word| word.strip_prefix("--data="));
    next.map(String::as_str).or(joined).unwrap_or("trued-data").into()
}

/// A goal's file and its fixture, as `rm` takes them.
fn files(line: &[String], goal: &str) -> Option<String> {
    let goals = data(line).join("goals");
    let ends = ["sql", "sqlite.sql", "postgres.sql"].map(|end| goals.join(format!("{goal}.{end}")));
    let fixture = goals.join("tests").join(format!("{goal}.toml"));
    let there = ends.iter().chain([&fixture]).filter(|path| path.is_file());
    let there: Vec<_> = there.map(|path| shell(&path.display().to_string())).collect();
    (!there.is_empty()).then(|| there.join(" "))
}

/// The goal whose values are to be set, and where its name stands.
fn set(line: &[String]) -> Option<(usize, &str)> {
    let at = line.windows(2).position(|pair| pair == ["goal", "set"])? + 2;
    Some((at, line.get(at)?.as_str()))
}

/// The parameter of a goal that has only one.
fn only_param(file: &Path) -> Option<String> {
    let text = std::fs::read_to_string(file).ok()?;
    let lines = header::read(&text).ok()?.lines;
    let mut params =
        lines.iter().filter(|line| line.key == "param").filter_map(|line| line.value.split_once('='));
    let only = params.next().filter(|_| params.next().is_none())?;
    Some(only.0.trim().to_owned())
}

/// `--threshold 100B` and `--set size=100B`, for `--param size=100B`.
fn bound(line: &[String], at: usize, flag: &str) -> Option<String> {
    set(line)?;
    let given = line.get(at)?.split_once('=').map(|(_, value)| value);
    let next = line.get(at + 1).map(String::as_str).filter(|next| !next.starts_with('-'));
    let value = given.or(next).unwrap_or("VALUE");
    if flag == "set" && value.contains('=') {
        return Some(format!("write --param {}", shell(value)));
    }
    let param = bounded(line, flag)?;
    Some(format!("write --param {}", shell(&format!("{param}={value}"))))
}

/// The only parameter of the goal that is set, where a bound is given under a name that people use.
fn bounded(line: &[String], name: &str) -> Option<String> {
    let (_, goal) = set(line).filter(|_| BOUNDS.contains(&name))?;
    only_param(&data(line).join("goals").join(format!("{goal}.sql")))
}

/// `size=100B` and `mode=observe`, which lack their flags. It is the whole command where a reason
/// would be asked for next.
pub(super) fn bare(line: &[String], at: usize, word: &str) -> String {
    let is_set = set(line).is_some();
    let (name, value) = word.split_once('=').unwrap_or((word, ""));
    let is_flag = if is_set {
        matches!(name, "mode" | "schedule" | "brake" | "reason" | "unset")
    } else {
        matches!(name, "where" | "subject" | "summary" | "why")
    };
    let flagged = if is_flag {
        vec![format!("--{word}")]
    } else {
        let meant = bounded(line, name).map(|param| format!("{param}={value}"));
        vec!["--param".to_owned(), meant.unwrap_or_else(|| word.to_owned())]
    };
    let is_last = line.get(at + 1).is_none_or(|next| next.starts_with('-'));
    let has_reason = name == "reason" || line.iter().any(|one| one.starts_with("--reason"));
    if is_set && is_last && !has_reason {
        let (before, behind) = (line.iter().take(at), line.iter().skip(at + 1));
        let whole: Vec<String> = before.chain(&flagged).chain(behind).cloned().collect();
        return format!("write: {}", with_reason(whole));
    }
    let flagged: Vec<_> = flagged.iter().map(|one| shell(one)).collect();
    format!("write {}", flagged.join(" "))
}

/// `GOAL_UNMET: NAME`, `goal set NAME size 100B` and `goal set NAME.size 100B`: what belongs
/// together and stands apart.
fn apart(line: &[String], at: usize) -> Option<String> {
    let (before, word) = (line.get(at.checked_sub(1)?)?, line.get(at)?);
    if before.trim_end_matches([':', '=']).eq_ignore_ascii_case(muted::UNMET) {
        return Some(format!("write {}", muted::goal_mute_name(word.trim_start_matches([':', '=']))));
    }
    let (named, name) = set(line).filter(|(named, _)| named + 1 == at)?;
    if let Some((goal, param)) = name.split_once('.') {
        let param = shell(&format!("{param}={word}"));
        return Some(format!("write `trued goal set {goal} --param {param} --reason 'why'`"));
    }
    let value = line.get(named + 2).filter(|next| !next.starts_with('-') && !word.contains('='))?;
    if matches!(word.as_str(), "brake" | "mode" | "param" | "reason" | "schedule" | "unset") {
        return Some(format!("write --{word} {}", shell(value)));
    }
    let param = word.strip_prefix("param.").unwrap_or(word);
    Some(format!("write --param {}", shell(&format!("{param}={value}"))))
}

#[cfg(test)]
mod tests {
    use super::super::told::told;
    use super::*;
    use clap::Parser as _;

    fn said(line: &str) -> String {
        let words: Vec<_> = format!("trued {line}").split(' ').map(str::to_owned).collect();
        told(Arguments::try_parse_from(&words).unwrap_err(), &words).to_string()
    }

    #[test]
    fn a_slip_is_told_with_what_to_write() {
        for (line, tip) in [
            ("stop", "`trued up` ends with Ctrl-C"),
            ("mute x", "`trued health mute GOAL_UNMET:x --for 2h --reason 'why'`"),
            ("mute redis_away", "`trued health mute redis_away --for 2h"),
            ("goal silence x", "`trued health mute GOAL_UNMET:x --for 2h"),
            ("health silence", "`trued health mute GOAL_UNMET:NAME --for 2h"),
            ("health list", "`trued status`"),
            ("goal undo x", "--unset param.X"),
            ("goal undelete x", "put its file back"),
            ("goal drop x", "delete its file NAME.sql"),
            ("delete goal x", "delete its file NAME.sql"),
            ("show goal x", "write `trued goal show x`"),
            ("repo add x", "`trued repo import PATH`"),
            ("drain x", "write `trued fileserver evacuate NAME`\n"),
            ("fileserver drain x", "write `trued fileserver evacuate NAME`\n"),
            ("repair pause x", "write `trued goal pause NAME --for 2h"),
            ("health mute x", "write: trued health mute GOAL_UNMET:x --for 2h --reason 'why'\n"),
            ("health mute x --for 4h", "write: trued health mute GOAL_UNMET:x --for 4h --reason 'why'\n"),
            ("health mute GOAL_UNMET: x", "write GOAL_UNMET:x\n"),
            ("health mute GOAL_UNMET x", "write GOAL_UNMET:x\n"),
            ("goal set x --unset mode", "write: trued goal set x --unset mode --reason 'why'\n"),
            ("goal set x size 1B", "write --param size=1B\n"),
            ("goal set x mode observe", "write --mode observe\n"),
            ("goal set x param size=1B", "write --param size=1B\n"),
            ("goal set x.size 1B", "write `trued goal set x --param size=1B --reason 'why'`\n"),
            ("goal set x --set size=1B", "write --param size=1B\n"),
            ("goal set x limit=1", "write: trued goal set x --param limit=1 --reason 'why'\n"),
            ("goal set x mode=observe", "write: trued goal set x --mode=observe --reason 'why'\n"),
        ] {
            let said = said(line);
            assert!(said.contains(tip) && said.matches("tip: ").count() == 1, "{line}: {said}");
        }
        for line in ["fileserver stop x", "goal set x --reason y", "health mute"] {
            assert!(!said(line).contains("`trued"), "{line}: {}", said(line));
        }
    }

    #[test]
    fn a_reason_that_says_nothing_does_not_stand_beside_the_one_to_write() {
        for typed in [&["--reason", ""][..], &["--reason= "], &["--reason"], &[]] {
            let line = ["trued", "repo", "remove", "x"].iter().chain(typed).map(|word| (*word).to_owned());
            assert_eq!(with_reason(line.collect()), "trued repo remove x --reason 'why'", "{typed:?}");
        }
    }

    #[test]
    fn what_a_goals_files_say_is_in_the_tip() {
        let data = tempfile::tempdir().unwrap();
        let goals = data.path().join("goals");
        std::fs::create_dir_all(&goals).unwrap();
        let file = goals.join("x.sql");
        std::fs::write(&file, "-- goal: x\n-- param: size = 1GiB\n--\nSELECT 1\n").unwrap();
        let data = data.path().display();
        let delete = said(&format!("--data {data} goal delete x"));
        assert!(delete.contains(&format!("write `rm {}`", file.display())), "{delete}");
        let fixture = goals.join("tests/x.toml");
        std::fs::create_dir(goals.join("tests")).unwrap();
        std::fs::write(&fixture, "").unwrap();
        let both = said(&format!("--data {data} goal delete x"));
        assert!(both.contains(&format!("write `rm {} {}`", file.display(), fixture.display())), "{both}");
        let limit = said(&format!("goal set x --threshold 1B --data={data}"));
        assert!(limit.contains("write --param size=1B\n"), "{limit}");
        let bare = said(&format!("--data {data} goal set x limit=1"));
        let write = format!("trued --data {data} goal set x --param size=1 --reason 'why'");
        assert!(bare.contains(&format!("write: {write}\n")), "{bare}");
        assert!(Arguments::try_parse_from(write.split(' ')).is_ok(), "{write}");
    }
}
