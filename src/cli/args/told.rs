//! What to say of a command or a flag that there is not, where the nearest by its letters is not
//! what was meant.

use super::{Arguments, slips};
use trued_config::value;
use trued_goals::header::{KEYS, EXTRA_KEYS, is_valid_param_name};
use trued_goals::diagnostic::{nearest, shell_quote};
use trued_goals::value::unit_of_time;
use trued_model::goal::SubjectKind;
use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Verbs that goals have elsewhere, and what to do here.
const VERBS: &[(&[&str], &str)] = &[
    (&["create", "init"], "`trued goal new` writes a new goal"),
    (
        &["add", "apply", "load", "reload"],
        "a goal's file is read as soon as it is saved; `trued goal new` writes a new one",
    ),
    (
        &["change", "edit", "update"],
        "edit its file: it is read as soon as it is saved; `trued goal set` sets values over it",
    ),
    (
        &["enable", "start"],
        "`trued goal resume` ends a pause; `trued goal set NAME --mode repair` lets it repair",
    ),
    (&["unpause"], "`trued goal resume` ends a pause"),
    (&["reset", "unset"], "`trued goal set NAME --unset param.X --reason TEXT` takes a value back"),
    (
        &["disable", "stop"],
        "`trued goal pause` holds its repairs until a time, and `trued goal set NAME --mode observe` for good; to be \
         rid of the goal, delete its file and its fixture",
    ),
    (&["lint", "validate"], "`trued goal check` checks files"),
    (&["exec", "execute"], "`trued goal run` shows what a goal returns now"),
    (
        &["describe", "get", "info", "status", "view"],
        "`trued goal show NAME` shows a goal and how it stands, and `trued goal list` all",
    ),
];

/// Flags that are called otherwise here: of which verbs of `trued goal`, their names, and what to
/// write.
const FLAGS: &[(&[&str], &[&str], &str)] = &[
    (&["new"], &["condition", "query", "sql"], "the condition is said with --where"),
    (&["new"], &["desc", "description", "title"], "the statement is said with --summary"),
    (&["new"], &["because", "comment", "message", "reason"], "why it ought to be so is said with --why"),
    (&["check"], &["fix", "write"], "edit the file: `trued goal check` only tells what is wrong with it"),
    (&["check", "evaluate", "test"], &["all"], "leave it out: where none is named, all are meant"),
    (
        &["approve", "pause", "resume", "set"],
        &["because", "comment", "message", "why"],
        "why it is done is said with --reason",
    ),
    (&["approve", "pause", "resume"], &["m"], "why it is done is said with --reason"),
    (&["set"], &["m"], "why it is done is said with --reason, and the mode with --mode"),
    (
        &["approve", "pause", "resume", "set"],
        &["d"],
        "to only see what would be done is said with --dry-run, and the data directory with --data",
    ),
    // Those that read files may have been meant to read another directory of goals.
    (
        &["approve", "evaluate", "explain", "history", "list", "pause", "resume", "run", "set", "show"],
        &["d", "data-dir", "dir", "directory"],
        "the data directory of `trued up` is said with --data",
    ),
];

/// Flags whose value is a text, in which anything may stand.
const TEXTS: [&str; 4] = ["--reason", "--summary", "--where", "--why"];

/// The same error with a better tip, where there is one.
#[must_use]
pub fn told(mut error: clap::Error, line: &[String]) -> clap::Error {
    if error.kind() == ErrorKind::UnknownArgument
        && let Some(whole) = error.get(ContextKind::Usage).map(usage)
    {
        error.insert(ContextKind::Usage, whole);
    }
    if let Some(tip) = slips::tip(&error, line) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        return error;
    }
    let unknown = match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(word)) if error.kind() == ErrorKind::InvalidSubcommand => {
            command(line, word)
        }
        _ => None,
    };
    if let Some(tip) = unknown {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        return error;
    }
    if let Some(tip) = value_meant(&error) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        return error;
    }
    let flag = match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(flag)) if error.kind() == ErrorKind::UnknownArgument => flag.clone(),
        _ => return error,
    };
    let name = flag.trim_start_matches('-');
    // What clap offers need not be alike: whoever is a letter off a flag means that one, and others
    // a parameter.
    let is_slip = match error.get(ContextKind::SuggestedArg) {
        Some(ContextValue::String(near)) => nearest(name, [near.trim_start_matches('-')]).is_some(),
        _ => false,
    };
    let param = || param(line, name).filter(|_| !is_slip);
    if let Some(tip) =
        torn(line, &flag).or_else(|| behind_new(line, &flag)).or_else(|| tip(line, name)).or_else(param)
    {
        error.remove(ContextKind::SuggestedArg);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    } else if let Some(ContextValue::StyledStrs(mut tips)) = error.remove(ContextKind::Suggested) {
        // Nothing that is named here begins with a dash: whoever writes one means a flag.
        tips.retain(|tip| !tip.to_string().contains("as a value, use"));
        if !tips.is_empty() {
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
        }
    }
    error
}

/// A command's usage as its help has it. Clap has only what was typed in it, and the flag that it
/// takes an unknown one for, such as --version.
fn usage(said: &ContextValue) -> ContextValue {
    let mut all = Arguments::command();
    all.build();
    let said = said.to_string();
    // `Usage: trued goal new …`
    let words = said.split_whitespace().skip(2);
    let command = words.fold(&all, |command, word| command.find_subcommand(word).unwrap_or(command));
    ContextValue::StyledStr(command.clone().render_usage())
}

/// What to do instead of a command that there is not: `trued goal create`, or `trued pause` for
/// `trued goal pause`.
fn command(line: &[String], word: &str) -> Option<String> {
    let all = Arguments::command();
    let mut before = line.iter().skip(1).take_while(|one| *one != word);
    if let Some(parent) = before.find(|one| all.find_subcommand(one.as_str()).is_some()) {
        let (_, tip) = VERBS.iter().find(|(words, _)| parent == "goal" && words.contains(&word))?;
        return Some((*tip).to_owned());
    }
    // Whoever measures knows what it is called.
    let below = all.get_subcommands().filter(|one| one.get_name() != "bench");
    let below = below.filter(|one| one.find_subcommand(word).is_some());
    let found: Vec<_> = below.map(|one| format!("`trued {} {word}`", one.get_name())).collect();
    (!found.is_empty()).then(|| format!("write {}", found.join(" or ")))
}

/// What to write for a value that is none: `--param size:1GiB`, `--subject repo`.
fn value_meant(error: &clap::Error) -> Option<String> {
    let (Some(ContextValue::String(flag)), Some(ContextValue::String(value))) =
        (error.get(ContextKind::InvalidArg), error.get(ContextKind::InvalidValue))
    else {
        return None;
    };
    match flag.split(' ').next()? {
        "--param" => {
            let (name, given) = value.split_once(':').filter(|(_, given)| !given.trim().is_empty())?;
            let right = format!("{}={}", name.trim(), given.trim());
            is_valid_param_name(name.trim()).then(|| format!("write --param {}", shell_quote(&right)))
        }
        "--subject" => {
            let near = nearest(value, SubjectKind::ALL.iter().map(|one| one.as_str()))?;
            Some(format!("write --subject {near}"))
        }
        _ => None,
    }
}

/// `goal new big repos`, and `goal new big 'bytes > 5'`: a name in two words, or a condition
/// without its flag.
fn behind_new(line: &[String], word: &str) -> Option<String> {
    let behind = line.iter().skip_while(|one| *one != "new").skip(1).map(String::as_str);
    let words: Vec<_> = behind.take_while(|one| !one.starts_with('-')).collect();
    if verb(line) != Some("new") || words.len() < 2 || !words.contains(&word) {
        return None;
    }
    if word.contains(['<', '>', '=', ' ']) {
        return Some(format!("the condition is said with --where {}", shell_quote(word)));
    }
    Some(format!("a name has no spaces: write {}", words.join("-").to_lowercase()))
}

/// `--param size=1 GiB`, `--reason the disk is old`: a value that the shell took apart, or one
/// without its flag.
fn torn(line: &[String], word: &str) -> Option<String> {
    let at = line.iter().position(|one| one == word).filter(|_| !word.starts_with('-'))?;
    let value = line.get(at.checked_sub(1)?)?;
    let flag = at.checked_sub(2).and_then(|at| line.get(at)).filter(|flag| flag.starts_with("--"));
    let torn = match (value.split_once('='), flag) {
        (Some((flag, value)), _) if flag.starts_with("--") => Some((flag, value)),
        (_, Some(flag)) if !value.starts_with('-') => Some((flag.as_str(), value.as_str())),
        _ => None,
    };
    // A value with a space in it was in quotes, and is whole.
    let is_text = torn.is_some_and(|(flag, value)| TEXTS.contains(&flag) && !value.contains(' '));
    if !is_text && may_be_param(line, word) {
        return Some(slips::bare(line, at, word));
    }
    let (flag, value) = torn?;
    if flag == "--param" && !value.contains('=') {
        let given = Some(word.trim_start_matches('=')).filter(|given| !given.is_empty());
        return Some(format!("write --param {value}={}", given.unwrap_or("VALUE")));
    }
    if flag == "--for" {
        return length(line, at, value);
    }
    let whole = shell_quote(&whole(line, at, flag, value));
    Some(format!("a value with spaces stands in quotes: {flag} {whole}"))
}

/// All the words of a value that the shell took apart: up to the next flag, and of a parameter up
/// to the next one.
fn whole(line: &[String], at: usize, flag: &str, value: &str) -> String {
    let is_letter = |c: char| c == '-' || c.is_alphabetic();
    let is_flag = |word: &str| word.strip_prefix('-').is_some_and(|name| name.starts_with(is_letter));
    let ends = |word: &str| is_flag(word) || (flag == "--param" && word.contains('='));
    let rest = line.iter().skip(at).map(String::as_str).take_while(|word| !ends(word));
    std::iter::once(value).chain(rest).collect::<Vec<_>>().join(" ")
}

/// `size=1GiB`, where parameters may be given.
fn may_be_param(line: &[String], word: &str) -> bool {
    let is_named = word.split_once('=').is_some_and(|(name, value)| is_valid_param_name(name) && !value.is_empty());
    is_named && matches!(verb(line), Some("new" | "set"))
}

/// `--for 2 hours` for `--for 2h`, and `--for 2h night`, where a reason lacks its flag. `at`: where
/// the word behind the value stands.
fn length(line: &[String], at: usize, value: &str) -> Option<String> {
    let rest: Vec<_> =
        line.iter().skip(at).map(String::as_str).take_while(|word| !word.starts_with('-')).collect();
    let joined = format!("{value}{}", rest.concat());
    if value::duration(&joined).is_ok() {
        return Some(format!("write --for {joined}"));
    }
    if value::duration(value).is_ok() {
        let has_reason = line.iter().any(|word| word.starts_with("--reason"));
        let lacks_it = verb(line) == Some("pause") && !has_reason;
        return lacks_it.then(|| format!("why it is done is said with --reason {}", shell_quote(&rest.join(" "))));
    }
    let written = format!("{value}{}", unit_of_time(rest.first()?)?);
    value::duration(&written).is_ok().then(|| format!("write --for {written}"))
}

/// What is to be done with a goal.
fn verb(line: &[String]) -> Option<&str> {
    line.iter().skip_while(|word| *word != "goal").nth(1).map(String::as_str)
}

fn tip(line: &[String], flag: &str) -> Option<String> {
    let is_key = KEYS.iter().chain(&EXTRA_KEYS).any(|key| *key == flag);
    let is_set = matches!(flag, "mode" | "schedule" | "brake" | "param");
    let verb = verb(line)?;
    let known = FLAGS.iter().find(|(verbs, flags, _)| verbs.contains(&verb) && flags.contains(&flag));
    if let Some((_, _, tip)) = known {
        return Some((*tip).to_owned());
    }
    match verb {
        "new" if is_key => {
            Some(format!("`{flag}` is said in the goal's file: add it there once it is written"))
        }
        "set" if is_key => Some(format!(
            "`{flag}` is said in the goal's file alone; what is set over it are --mode, --schedule, --brake and --param"
        )),
        "check" | "diff" | "evaluate" | "explain" | "run" | "show" | "test" if is_set => {
            Some(format!("--{flag} is set by `trued goal set NAME`, over the goal's file; or edit the file"))
        }
        "check" | "diff" | "evaluate" | "explain" | "run" | "show" | "test" if is_key => {
            Some(format!("`{flag}` is said in the goal's file"))
        }
        _ => None,
    }
}

/// `--size 100B` for `--param size=100B`: a parameter's name that was taken for a flag's. A new
/// goal has those that its condition names.
fn param(line: &[String], name: &str) -> Option<String> {
    let dashed = format!("--{name}");
    let at = line.iter().position(|word| word.split('=').next() == Some(dashed.as_str()))?;
    let may_be = match verb(line)? {
        "new" => line.iter().any(|word| word.contains(&format!(":{name}"))),
        "set" => true,
        _ => false,
    };
    let next = || line.get(at + 1).map(String::as_str).filter(|next| !next.starts_with('-'));
    let given = line.get(at).and_then(|word| word.split_once('=')).map(|(_, value)| value);
    let value = given.or_else(next).unwrap_or("VALUE");
    may_be.then(|| format!("write --param {}", shell_quote(&format!("{name}={value}"))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser as _;

    #[test]
    fn a_key_of_the_file_that_is_no_flag_is_told_with_where_it_is_set() {
        for (line, tip) in [
            ("trued goal set x --severity high", "`severity` is said in the goal's file alone; what is set"),
            (
                "trued goal run x --param age=3d",
                "--param is set by `trued goal set NAME`, over the goal's file",
            ),
            ("trued goal run x --timeout 3s", "`timeout` is said in the goal's file"),
            ("trued goal new x --condition miscounted", "the condition is said with --where"),
            (
                "trued goal new x --where miscounted --severity high",
                "`severity` is said in the goal's file: add it",
            ),
            ("trued goal delete x", "delete its file NAME.sql and its fixture tests/NAME.toml"),
            ("trued goal remove x", "delete its file NAME.sql and its fixture tests/NAME.toml"),
        ] {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            let error = Arguments::try_parse_from(&words).unwrap_err();
            let said = told(error, &words).to_string();
            assert!(said.contains(tip) && !said.contains("similar argument"), "{said}");
        }
        let words = ["trued", "goal", "run", "x", "--limt", "3"].map(str::to_owned);
        let said = told(Arguments::try_parse_from(&words).unwrap_err(), &words).to_string();
        assert!(said.contains("--limit"), "{said}");
    }

    #[test]
    fn an_unknown_flag_is_told_with_what_the_command_takes() {
        for line in ["trued goal new x --verbose", "trued goal new x --where a --severity high"] {
            let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
            let said = told(Arguments::try_parse_from(&words).unwrap_err(), &words).to_string();
            assert!(said.contains("Usage: trued goal new [OPTIONS] --where <CONDITION> <NAME>\n"), "{said}");
        }
    }

    #[test]
    fn a_parameter_that_is_given_as_a_flag_is_told_with_param() {
        let said = |line: &str| {
            let words: Vec<String> = line.split(' ').map(|word| word.replace('_', " ")).collect();
            told(Arguments::try_parse_from(&words).unwrap_err(), &words).to_string()
        };
        for (line, tip) in [
            ("trued goal set x --size 100B --reason r", "write --param size=100B"),
            ("trued goal set x --reason r --size=100B", "write --param size=100B"),
            ("trued goal set x --size 1_GiB --reason r", "write --param 'size=1 GiB'"),
            ("trued goal set x --size --reason r", "write --param size=VALUE"),
            ("trued goal new x --where bytes>:size --size 1GiB", "write --param size=1GiB"),
        ] {
            let said = said(line);
            assert!(said.contains(tip) && !said.contains("similar argument"), "{said}");
        }
        for (line, flag) in [
            ("trued goal set x --mod observe --reason r", "--mode"),
            ("trued goal new x --were bytes>:size", "--where"),
        ] {
            let said = said(line);
            assert!(said.contains(flag) && !said.contains("write --param"), "{said}");
        }
    }

    #[test]
    fn a_value_that_the_shell_took_apart_is_told_with_its_quotes() {
        let said = |line: &str| {
            let words: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            told(Arguments::try_parse_from(&words).unwrap_err(), &words).to_string()
        };
        let size = said("trued goal new x --where a --param size=1 GiB");
        assert!(size.contains("stands in quotes: --param 'size=1 GiB'"), "{size}");
        let param = said("trued goal new x --where a --param size 1GiB");
        assert!(param.contains("write --param size=1GiB"), "{param}");
        let apart = said("trued goal new x --where a --param size = 1GiB");
        assert!(apart.contains("write --param size=VALUE"), "{apart}");
        let reason = said("trued repo remove x --reason=not needed");
        assert!(reason.contains("stands in quotes: --reason 'not needed'"), "{reason}");
        assert!(!said("trued goal show x y").contains("quotes"));
    }

    #[test]
    fn what_is_called_otherwise_here_is_told_with_its_name() {
        for (line, tip) in [
            ("goal create x", "tip: `trued goal new` writes a new goal"),
            ("goal reload", "tip: a goal's file is read as soon as it is saved"),
            ("goal edit x", "tip: edit its file"),
            ("goal unpause x", "tip: `trued goal resume` ends a pause"),
            ("goal unset x param.size", "tip: `trued goal set NAME --unset param.X --reason TEXT`"),
            ("goal stop x", "tip: `trued goal pause` holds its repairs"),
            ("--data d goal validate x", "tip: `trued goal check`"),
            ("goal exec x", "tip: `trued goal run`"),
            ("pause x", "tip: write `trued goal pause`\n"),
            ("test x", "tip: write `trued goal test`\n"),
            ("list", "`trued repo list` or "),
            ("goal new x --sql a", "tip: the condition is said with --where"),
            ("goal test --all", "tip: leave it out: where none is named, all are meant"),
            ("goal run x -d data", "said with --data\n"),
            ("goal run x --dir data", "said with --data\n"),
            ("goal set x --mode observe -m y", "said with --reason, and the mode with --mode"),
            ("goal set x --mode observe --because y", "tip: why it is done is said with --reason\n"),
            ("goal pause x --for 2 hours --reason y", "tip: write --for 2h\n"),
            ("goal pause x --for 30 min --reason y", "tip: write --for 30m\n"),
            ("goal pause x --for 1h night", "said with --reason night\n"),
            ("goal pause x --for 1h for the night", "said with --reason 'for the night'\n"),
            ("goal set x size=100B --reason y", "tip: write --param size=100B\n"),
            ("goal set x --param size=1B age=3d --reason y", "tip: write --param age=3d\n"),
            ("goal set x --mode observe --reason its size=1B", "--reason 'its size=1B'"),
            ("goal set x --reason lower the bar --mode observe", "--reason 'lower the bar'\n"),
            ("goal new x --where bytes > :size --param size=1B", "--where 'bytes > :size'\n"),
            ("goal new x --summary No repository is large.", "--summary 'No repository is large.'\n"),
            ("goal new x --where a --param size=1 GiB age=3d", "--param 'size=1 GiB'\n"),
            ("goal new x --where a --param size:1GiB", "tip: write --param size=1GiB\n"),
            ("goal new x --where a --subject repo", "tip: write --subject repository\n"),
            ("goal new x --where a --description b", "tip: the statement is said with --summary\n"),
            ("goal new Big repos --where a", "tip: a name has no spaces: write big-repos\n"),
            ("goal new x bytes>5", "tip: the condition is said with --where 'bytes>5'\n"),
            ("goal status x", "tip: `trued goal show NAME`"),
            ("goal check --fix", "tip: edit the file: "),
        ] {
            let words: Vec<_> = format!("trued {line}").split(' ').map(str::to_owned).collect();
            let said = told(Arguments::try_parse_from(&words).unwrap_err(), &words).to_string();
            assert!(said.contains(tip) && said.matches("tip: ").count() == 1, "{line}: {said}");
        }
        // Of another command it may be something else, and what is known of nothing gets no tip.
        for line in ["repo stop x", "goal run x --force", "zorkmid"] {
            let words: Vec<_> = format!("trued {line}").split(' ').map(str::to_owned).collect();
            let said = told(Arguments::try_parse_from(&words).unwrap_err(), &words).to_string();
            assert!(!said.contains("`trued") && !said.contains("as a value"), "{line}: {said}");
        }
    }

    #[test]
    fn all_that_a_pause_lacks_is_told_at_once() {
        let words = ["trued", "goal", "pause", "x"];
        let said = Arguments::try_parse_from(words).unwrap_err().to_string();
        assert!(said.contains("--reason") && said.contains("--for") && said.contains("--until"), "{said}");
    }
}
